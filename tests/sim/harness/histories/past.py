"""The plain lists of a user's changes and deployments, which say where a rollback has to go."""

from dataclasses import dataclass, field, replace

from tests.sim.harness.histories.records import Record, Service
from tests.sim.harness.histories.settings import MIGRATION, Settings

_KEPT_FIELDS = ("replicas", "label", "has_port", "secret")


@dataclass
class ServicePast:
    good: Settings
    """The newest settings that have been rolled out and have run, or else the first."""
    settled: Settings
    """The newest settings that have been rolled out, even to 0 replicas, or else the first."""
    good_restarts: int = 0
    """How often the service had been restarted when `good` last ran."""
    started_release: object = None
    """The release that the service had when it last had replicas."""
    good_constraints: set[tuple[str, ...]] = field(default_factory=set)
    """Those that `good` may have after the changes during an unfinished release; empty without changes."""
    previous: list[Settings] = field(default_factory=list)
    """Where `service rollback` may go. There are several where the manual leaves a choice."""
    revisions: dict[int, Settings] = field(default_factory=dict)
    kept: set[tuple[str, object]] = field(default_factory=set)
    """The fields and values that were set before a release was good. A rollback may keep them."""
    needs: set[str] = field(default_factory=set)
    needs_by_release: dict[object, set[str]] = field(default_factory=dict)
    """What a rollback to each release restores."""
    stopped_replicas: int = 0
    """What `compose start` brings back."""
    previous_stopped_replicas: int = 0
    """The same before the last change. A rollback that undoes a start stops the service again."""
    restored: Settings | None = None
    """Where the last rollback went, unless a deployment has changed the service since."""

    def restored_before(self, targets: list[Settings]) -> list[Settings]:
        """Returns what a rollback has restored, if that is older than a target. None goes forward again."""
        history = [replace(settings, replicas=0) for settings in self.revisions.values()]
        if self.restored is None or (restored := replace(self.restored, replicas=0)) not in history:
            return []
        later = history[history.index(restored) + 1 :]
        return [restored] if any(replace(target, replicas=0) in later for target in targets) else []

    def origins(self, service: Service, good: list[Settings] | None = None) -> list[Settings]:
        """Returns where a rollback of the next change goes: it skips what has never been rolled out."""
        is_rolled_out = service.is_settled or service.state.startswith("rollback")
        return [service.settings] * is_rolled_out + (good or [self.good])

    def fallbacks(self) -> list[Settings]:
        """Returns where `service rollback` takes an unfinished release."""
        return [replace(self.good, constraints=rules) for rules in sorted(self.good_constraints)] or [
            self.good
        ]

    def has_unproven_release(self, service: Service) -> bool:
        return service.release != (self.good.release, self.good_restarts)

    def keep_constraints(self, old: Settings, new: Settings) -> None:
        """Adds and removes the same rules in the good revision, unless one replaces the release's."""
        added, removed = {*new.constraints} - {*old.constraints}, {*old.constraints} - {*new.constraints}
        self.good_constraints = {
            tuple(sorted({*rules, *added} - removed)) if removed <= {*rules} else rules
            for rules in self.good_constraints or {self.good.constraints}
        }
        self.kept |= {("constraints", rules) for rules in self.good_constraints}


class Past:
    def __init__(self) -> None:
        self.services: dict[str, ServicePast] = {}
        self.deployments: list[dict[str, list[Settings]]] = []
        """For each, the earlier settings of the services that it has changed; none for those it has added."""
        self.revisions_max = 10
        """How many revisions a service's history shows."""
        self._files: dict[str, object] = {}
        """What the last deployment began with, by service.

        Empty after a change by hand, and after a rollback that went further back than to before it.
        """
        self._has_manual_changes = False
        self._has_lost_services = False

    def add(self, record: Record) -> None:
        if record.kind == "deploy":
            self._add_deployment(record)
        for key, old, new in record.lasting():
            if key in record.aims:
                self._add_change(record, self.services[key], old, new)
                if record.may_be_undone:
                    # `service rollback` undoes the deployment's own rollback, if there was one.
                    past = self.services[key]
                    past.previous += record.aims[key]
                    if new.settings.is_job and old.settings.replicas and not new.settings.replicas:
                        # That rollback has scaled failed work to 0, during its unfinished update.
                        past.previous += [replace(good, replicas=0) for good in past.fallbacks()]
        if MIGRATION in self.services.keys() - record.after.services.keys():
            self.deployments = [changes for changes in self.deployments if changes.keys() != {MIGRATION}]
        for key in self.services.keys() - record.after.services.keys():
            del self.services[key]
            self._has_lost_services = True
            for deployment in self.deployments:
                deployment.pop(key, None)
        for key, service in record.after.services.items():
            past = self.services.setdefault(key, ServicePast(service.settings, service.settings))
            if service.is_settled:
                past.settled = service.settings
            past.revisions.setdefault(service.revision, service.settings)
            has_passed = record.may_pass(key, service.settings) and any(
                container.image == service.settings.image for container in service.containers
            )
            is_proven = has_passed or service.serving or service.settings.release == past.good.release
            if service.is_settled and (is_proven or (service.settings.is_job and not service.is_stopped)):
                past.good, past.good_constraints = service.settings, set()
                if not service.is_stopped:
                    past.good_restarts = service.restarts
            if not service.is_stopped:
                past.started_release = service.release
            if past.good_constraints and not service.is_settled and _may_lack_node(record, service):
                # A rollback drops the new rules if a task has found no node.
                past.good_constraints.add(past.good.constraints)
                past.previous += past.fallbacks()
            # A canary that crashes late is rolled back after its deployment has ended.
            deployed = record.at_exit.services[key] if record.has_succeeded else service
            is_skipped = record.status and record.lacks_dependency(key) and not _is_revised(record, key)
            if record.kind == "deploy" and deployed.settings in record.aims.get(key, ()) and not is_skipped:
                past.needs = record.needs[key]
            elif record.is_rollback and key in record.aims:
                past.needs = past.needs_by_release.get(service.settings.release, past.needs)
            past.needs_by_release[service.settings.release] = past.needs
            restored_replicas = past.previous_stopped_replicas * (record.kind == "rollback")
            if key in record.aims:
                past.previous_stopped_replicas = past.stopped_replicas
                past.stopped_replicas = past.stopped_replicas or restored_replicas
            if service.settings.replicas:
                past.stopped_replicas = 0

    def dependencies(self, key: str) -> set[str]:
        return self.services[key].needs

    def origins_of_deployment(self, record: Record) -> dict[str, list[Settings]]:
        """Returns where the services go if a deployment is undone, which may continue the last one."""
        last = self.deployments[-1] if self.deployments else {}
        return {
            key: [*self.services[key].origins(old), *last.get(key, ())]
            for key, old in record.before.services.items()
            if record.aims.get(key)
        }

    def may_refuse_rollback(self, aims: dict[str, list[Settings]], *, force: bool, skipping=()) -> bool:
        """Whether one of the manual's reasons to refuse a project's rollback may apply. In doubt, it does.

        The services in `skipping` get one more revision first, and then go back past a failed release.
        """
        is_truncated = any(
            max(past.revisions) + (key in skipping) > self.revisions_max
            for key, past in self.services.items()
        )
        references = (
            {(settings.secret, settings.networks) for settings in self.services[key].revisions.values()}
            for key in aims
        )
        may_lack_reference = any(len(versions) > 1 for versions in references)
        needs_force = self._has_manual_changes and not force
        return not aims or is_truncated or may_lack_reference or needs_force or self._has_lost_services

    def _add_change(self, record: Record, past: ServicePast, old: Service, new: Service) -> None:
        if old.revision != new.revision and (record.is_rollback or record.kind == "deploy"):
            # A failed deployment may have returned to those settings by itself.
            is_restored = record.is_rollback or new.settings == past.restored
            past.restored = new.settings if is_restored else None
            if record.steps > 1:
                self._files = {}
        amends_release = (
            past.has_unproven_release(old) and old.release == new.release and not record.is_rollback
        )
        if amends_release and old.settings.constraints != new.settings.constraints:
            past.keep_constraints(old.settings, new.settings)
            past.previous = []
        origins = past.origins(old, past.fallbacks()) + [old.settings] * record.is_rollback
        is_untried = old.is_settled and old.is_stopped and old.release != past.started_release
        if amends_release and is_untried and not new.is_stopped:
            # The update of a stopped service begins when it is started, so a rollback keeps that scaling.
            started = [replace(good, replicas=new.settings.replicas) for good in past.fallbacks()]
            origins = started + origins * _may_lack_node(record, new)
        only_starts = replace(old.settings, replicas=new.settings.replicas) == new.settings
        if record.kind == "deploy" and past.stopped_replicas and not only_starts:
            origins = [replace(origin, replicas=new.settings.replicas) for origin in origins]
            past.good = replace(past.good, replicas=new.settings.replicas)
        if old.settings == new.settings or not old.is_settled:
            past.previous += origins
        else:
            past.previous = origins
        if not old.is_settled or old.settings != past.good or past.has_unproven_release(old):
            values = {name: getattr(new.settings, name) for name in _KEPT_FIELDS}
            past.kept |= {
                (name, value) for name, value in values.items() if value != getattr(old.settings, name)
            }
        if record.kind in ("update", "rotate") and old.settings != new.settings:
            self._files, self._has_manual_changes = {}, True

    def _add_deployment(self, record: Record) -> None:
        changed = {
            key: self.services[key].origins(old)
            for key, old, new in record.lasting()
            if old.revision != new.revision
        }
        changed |= {key: [] for key in record.after.services if key not in record.before.services}
        if not changed:
            return
        # The same files continue a deployment, unless they undo a change by hand.
        wanted = {key: replace(aims[0], replicas=0) for key, aims in record.aims.items() if aims}
        files = {key: (settings, record.needs[key]) for key, settings in wanted.items()}
        is_repeated = files == self._files
        if record.is_partial:
            present = {key: replace(old.settings, replicas=0) for key, old in record.before.services.items()}
            is_recreation = wanted.items() <= present.items()
            is_repeated = is_recreation or all(self._files.get(key) == files[key] for key in files)
        unchanged = {key for key, old, _ in record.lasting() if record.aims.get(key) == [old.settings]}
        if not is_repeated and changed.keys() <= unchanged:
            # It has only restarted services, or retried a migration that holds its other changes back.
            self._files = {}
        elif not is_repeated:
            self.deployments.append({})
            self._files = files
        self.deployments[-1] = changed | self.deployments[-1]


def _is_revised(record: Record, key: str) -> bool:
    old = record.before.services.get(key)
    return old is None or old.revision != record.after.services[key].revision


def _may_lack_node(record: Record, service: Service) -> bool:
    return not (record.before.has_room(service.settings) and record.after.has_room(service.settings))
