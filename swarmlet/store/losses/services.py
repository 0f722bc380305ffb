"""What is lost when services are created, changed or removed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.pushed_images import is_pushed
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.revision import Revision
from swarmlet.rules.storage import Storage, storages
from swarmlet.rules.volumes import describe_volumes, inherits_unnamed, written_names
from swarmlet.rules.writers import allows_writers, second_writer_warning
from swarmlet.store.losses.nodes import (
    NO_DATA,
    can_move,
    is_found_again,
    is_replica,
    leaving,
    left_behind,
    unnamed_left,
)
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claimed_keys, data_storages, ignores_claims, is_pinned, unnamed_data

_INTENDED = "say with --single-writer=false (single_writer: false below x-swarmlet) that this is intended"


def of_services(view: Tables, change: pb.PreviewLossesRequest) -> Iterator[pb.Loss]:
    plan = _Plan(view, change)
    for service in plan.removed.values():
        yield from _of_removed(plan, service)
    for spec in change.specs:
        current = view.services.by_name(spec.name)
        yield from _second_writers(plan, spec, current)
        if current is not None:
            yield from _of_update(plan, current, spec)
        elif (former := plan.renamed.get(spec.name)) is not None:
            yield from _of_rename(plan, former, spec)


class _Plan:
    """The services before and after the change."""

    def __init__(self, view: Tables, change: pb.PreviewLossesRequest) -> None:
        self.view = view
        self.specs = {spec.name: spec for spec in change.specs}
        known = self.specs.keys() - change.foreign_service_names | {*change.other_service_names}
        self.project = known if change.is_project else set()
        self.removed = {s.spec.name: s for s in map(view.services.get, change.removed_service_ids) if s}
        self.is_rollback = change.is_rollback
        stack = change.stack
        self.orphans = {
            service.spec.name: service
            for service in (view.services if stack else ())
            if service.spec.labels.get(STACK_LABEL) == stack and service.spec.name not in known
        }
        """Services of the stack that its files no longer have, whether they are removed or not."""
        by_image = {key: service for service in self.orphans.values() for key in _image_keys(service.spec)}
        self.renamed = {
            spec.name: by_image[key]
            for spec in change.specs
            for key in _image_keys(spec)
            if key in by_image and view.services.by_name(spec.name) is None
        }
        """By the name of a new service, the orphan whose place it takes."""
        self._users: dict[tuple[int, str], list[pb.ServiceSpec]] | None = None

    def writers_of(self, storage: Storage) -> Sequence[pb.ServiceSpec]:
        """The services that may write there after the change."""
        if self._users is None:
            self._users = {}
            stored = {s.spec.name: s.spec for s in self.view.services if s.spec.name not in self.removed}
            for spec in (stored | self.specs).values():
                for place in {each.place for each in data_storages(self.view, spec.task_template)}:
                    self._users.setdefault(place, []).append(spec)
        return self._users.get(storage.place, ())

    def tasks_of(self, service: pb.Service) -> list[pb.Task]:
        return list(filter(is_replica, self.view.tasks.find("service", service.id)))

    def is_filled(self, service: pb.Service, storage: Storage) -> bool:
        """Whether a task has had the storage. One that never started has left nothing there."""
        if not storage.is_path and self.view.nodes.count("volume", storage.source):
            return True
        return any(
            (task.HasField("running_since") or task.status.state == pb.TASK_STATE_RUNNING)
            and storage in storages(task.spec)
            for task in self.view.tasks.find("service", service.id)
        )


def _of_update(plan: _Plan, current: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    view, placement = plan.view, spec.task_template.placement
    yield from _ended_backup(current.spec, spec)
    if (warning := second_writer_warning(spec, current.spec)) and _has_data(plan, current):
        yield pb.Loss(kind=pb.LOSS_KIND_SECOND_WRITER, service=spec.name, text=warning)
    elif warning:
        yield pb.Loss(kind=pb.LOSS_KIND_RISK, service=spec.name, text=warning)
    yield from _replaced(plan, current, spec)
    yield from _released(plan, current, spec)
    if _is_stopped(spec):
        # `compose stop` promises that `start` finds the data again.
        kind = pb.LOSS_KIND_LEFT_BEHIND if spec.mode.replicated.stopped_replicas else pb.LOSS_KIND_RISK
        yield from _forgotten(plan, current, placement, kind)
        return
    order = (spec.rollback_config if plan.is_rollback else spec.update_config).order
    if not plan.is_rollback and order == pb.UPDATE_ORDER_START_FIRST != current.spec.update_config.order:
        yield from _overlapping_writers(plan, current, spec)
    revision = Revision(pb.Service(spec=spec), view.nodes.get)
    mounted = {Storage.of(mount).target for mount in spec.task_template.container_spec.mounts if mount.source}
    for task in plan.tasks_of(current) if spec.task_template != current.spec.task_template else ():
        node = view.nodes.get(task.node_id)
        if node is not None and not node_matches(placement.constraints, node):
            yield from leaving(view, task, placement, view.nodes)
        elif revision.is_outdated(task) and {each.target for each in unnamed_data(view, task)} - mounted:
            yield from unnamed_left(view, task, placement)
        if order == pb.UPDATE_ORDER_START_FIRST and revision.is_outdated(task):
            yield from _started_elsewhere(view, task, placement)


def _released(plan: _Plan, current: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """The data to which constraints have held the service, and no longer do."""
    before, after = current.spec.task_template.placement, spec.task_template.placement
    if before.constraints == after.constraints or ignores_claims(after):
        return
    for each in storages(spec.task_template):
        is_freed = is_found_again(plan.view, each, before) and not is_found_again(plan.view, each, after)
        if is_freed and plan.is_filled(current, each):
            text = f"nothing holds service {spec.name} to its data in {each} any more, if its node is lost"
            yield pb.Loss(kind=pb.LOSS_KIND_RISK, service=spec.name, text=text)


def _overlapping_writers(plan: _Plan, current: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """With start-first, the scheduler keeps two tasks from one volume, but not from one path."""
    for each in () if allows_writers(spec) else storages(spec.task_template):
        if each.is_path and plan.is_filled(current, each):
            yield pb.Loss(
                kind=pb.LOSS_KIND_SECOND_WRITER,
                service=spec.name,
                text=f"with start-first, two tasks of service {spec.name} write to {each} during an update, "
                "which can destroy a database",
                remedy=f"use stop-first, or {_INTENDED}",
            )


def _started_elsewhere(view: Tables, task: pb.Task, placement: pb.Placement) -> Iterator[pb.Loss]:
    """A successor that starts first cannot have the same local volume, so it looks for another node."""
    is_held = is_pinned(view, placement) or placement.sticky_volumes or claimed_keys(view, task)
    volumes = written_names(task)
    if (
        volumes
        and not is_held
        and not ignores_claims(placement)
        and can_move(view, task, placement, view.nodes)
    ):
        remedy = (
            "start-first does that; use stop-first, or --pin-volumes (pin_volumes: true below x-swarmlet)"
        )
        yield left_behind(task.service_name, describe_volumes(volumes), view.hostname(task.node_id), remedy)


def _of_rename(plan: _Plan, former: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """A new service has no earlier task that leads it to the data, and inherits no volume without a name."""
    name, placement = former.spec.name, spec.task_template.placement
    yield from _replaced(plan, former, spec)
    if ignores_claims(placement) or not plan.tasks_of(former):
        return
    kept = {each.place for each in storages(former.spec.task_template)}
    for each in storages(spec.task_template):
        if each.place in kept and not is_found_again(plan.view, each, placement):
            host = plan.view.hostname(plan.tasks_of(former)[0].node_id)
            yield pb.Loss(
                kind=pb.LOSS_KIND_LEFT_BEHIND,
                service=spec.name,
                text=f"service {spec.name} may start on another node than {name}, without the data in {each}",
                remedy=f"the constraint node.hostname=={host} keeps it with that data; {NO_DATA}",
            )


def _of_removed(plan: _Plan, service: pb.Service) -> Iterator[pb.Loss]:
    successors = [plan.specs[name] for name, former in plan.renamed.items() if former.id == service.id]
    yield from _ended_backup(service.spec, successors[0] if successors else None)
    if not successors:
        yield from _forgotten(plan, service, service.spec.task_template.placement, pb.LOSS_KIND_RISK)


def _ended_backup(before: pb.ServiceSpec, after: pb.ServiceSpec | None) -> Iterator[pb.Loss]:
    if before.HasField("backup") and (after is None or not after.HasField("backup")):
        text = f"the backups of service {before.name} end"
        yield pb.Loss(kind=pb.LOSS_KIND_BACKUP_ENDS, service=before.name, text=text)


def _forgotten(
    plan: _Plan, service: pb.Service, placement: pb.Placement, kind: pb.LossKind.ValueType
) -> Iterator[pb.Loss]:
    """Data that stays when all tasks of a service end, but to which nothing leads a later task."""
    for task in () if ignores_claims(placement) else plan.tasks_of(service):
        unnamed = [] if inherits_unnamed(task, placement) else unnamed_data(plan.view, task)
        lost = [each for each in storages(task.spec) if not is_found_again(plan.view, each, placement)]
        host = plan.view.hostname(task.node_id)
        for each in (*lost, *unnamed):
            yield pb.Loss(
                kind=kind,
                service=task.service_name,
                text=f"the data of service {task.service_name} at {each.target} stays in {each} on "
                f"{host}, but a later task may start without it",
                remedy=f"the constraint node.hostname=={host} leads it there" if each.source else "",
            )


def _replaced(plan: _Plan, service: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """The data of `service` that tasks with the new spec do not have where its tasks have it."""
    before, container = service.spec.task_template, spec.task_template.container_spec
    is_renamed = spec.name != service.spec.name
    mounts = {each.target: each for each in map(Storage.of, container.mounts)}
    if not is_renamed and container.mounts == before.container_spec.mounts:
        return

    def loss(old: object, target: str, remedy: str) -> pb.Loss:
        new = f"would get {mounts[target]} at" if target in mounts else "would have no mount at"
        whose = f" of service {service.spec.name}" if is_renamed else ""
        text = f"service {spec.name} {new} {target}, without the data in {old}{whose}"
        return pb.Loss(kind=pb.LOSS_KIND_EMPTY_VOLUME, service=spec.name, text=text, remedy=remedy)

    files = {config.file.name for config in before.container_spec.configs}
    for target in sorted(target for target in files & mounts.keys() if mounts[target].is_path):
        yield loss("the files that were sent to the nodes", target, '"swarmlet compose up" sends those')
    if ignores_claims(before.placement) and ignores_claims(spec.task_template.placement):
        return
    for old in data_storages(plan.view, before):
        if plan.is_filled(service, old) and not _is_kept(plan, old, mounts, is_renamed=is_renamed):
            remedy = (
                "that data stays there" if plan.is_rollback else "keep that mount, or copy the data first"
            )
            yield loss(old, old.target, remedy)
    for old in sorted({each for task in plan.tasks_of(service) for each in unnamed_data(plan.view, task)}):
        if is_renamed or mounts.get(old.target, old).place != old.place:
            remedy = (
                'that volume stays: afterwards "swarmlet volume ls" names it, and "volume export" saves it'
            )
            yield loss(old, old.target, remedy)


def _is_kept(plan: _Plan, old: Storage, mounts: Mapping[str, Storage], *, is_renamed: bool) -> bool:
    if old.target in mounts:
        return mounts[old.target].place == old.place and not (is_renamed and ".Service" in old.source)
    targets = [PurePosixPath(each.target) for each in mounts.values() if each.place == old.place]
    if not targets:
        # The data is another service's, with which this one only stops sharing it.
        return any(spec.name not in plan.orphans for spec in plan.writers_of(old))
    # A level up or down, the program finds other files at its path. Elsewhere it must have a new path.
    path = PurePosixPath(old.target)
    return not any(target in path.parents or path in target.parents for target in targets)


def _second_writers(plan: _Plan, spec: pb.ServiceSpec, current: pb.Service | None) -> Iterator[pb.Loss]:
    """The services with which this one begins to write to the same data, unless that is intended."""
    is_running = current is not None and not _is_stopped(current.spec)
    before = data_storages(plan.view, current.spec.task_template) if current and is_running else ()
    known = {each.place for each in before}
    for storage in () if _is_stopped(spec) else data_storages(plan.view, spec.task_template):
        if storage.place in known or ".Service" in storage.source:
            continue
        for other in plan.writers_of(storage):
            if other.name != spec.name and not _is_stopped(other) and _excludes(plan, spec, other, storage):
                stored = plan.view.services.by_name(other.name)
                is_filled = stored is not None and plan.is_filled(stored, storage)
                first, second = sorted((spec.name, other.name))
                yield pb.Loss(
                    kind=pb.LOSS_KIND_SECOND_WRITER if is_filled else pb.LOSS_KIND_RISK,
                    service=spec.name,
                    text=f"services {first} and {second} would both write to {storage}, which can destroy "
                    "a database",
                    remedy=_one_writer(plan, other),
                )


def _excludes(plan: _Plan, spec: pb.ServiceSpec, other: pb.ServiceSpec, storage: Storage) -> bool:
    """Whether two services that write to one place must not run at the same time."""
    if allows_writers(spec) or allows_writers(other):
        return False
    if other.name in plan.orphans:
        return True
    if storage not in storages(spec.task_template):
        # A project's folder, which is meant to be shared.
        return False
    # The services of a project are single writers unasked, and share their volumes on purpose.
    if {spec.name, other.name} <= plan.project and not _is_same_program(spec, other):
        return False
    return not storage.is_path and any(s.task_template.placement.single_writer for s in (spec, other))


def _one_writer(plan: _Plan, other: pb.ServiceSpec) -> str:
    if other.name in plan.orphans:
        flag = "--remove-orphans" if plan.project else "--prune"
        return f"the files no longer have {other.name}, and {flag} removes it first"
    return f"mount it read-only in one of them, or {_INTENDED}"


def _has_data(plan: _Plan, service: pb.Service) -> bool:
    return any(plan.is_filled(service, each) for each in storages(service.spec.task_template))


def _is_stopped(spec: pb.ServiceSpec) -> bool:
    return spec.mode.replicated.HasField("replicas") and not spec.mode.replicated.replicas


def _is_same_program(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    first, second = (spec.task_template.container_spec for spec in (one, other))
    has_same_image = not set(_image_keys(one)).isdisjoint(_image_keys(other))
    return has_same_image and (first.command, first.args) == (second.command, second.args)


def _image_keys(spec: pb.ServiceSpec) -> list[str]:
    """The image's repository; and the hash of a built image, whose repository is named after its service."""
    image = spec.task_template.container_spec.image
    folder, _, last = image.partition("@")[0].rpartition("/")
    name, _, tag = last.partition(":")
    return [f"{folder}/{name}", *([tag] if is_pushed(image) else [])]
