"""Derives a stack's deployments from its services' revisions, and the order in which they end."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from hashlib import sha256

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.changes.difference import Difference
from swarmlet.control.changes.revision_changes import HistoryEntry, changes_between, history_of
from swarmlet.control.resources.revisions import is_of_project, last_deployed_before
from swarmlet.rules.data.writers import SINGLE_WRITER_LABEL, clear_default_writer, has_default_writer
from swarmlet.rules.services.dependencies import dependencies_of, runs_once
from swarmlet.stack.references import versions_of
from swarmlet.stack.state import Cluster
from swarmlet.store.lineage import dependencies_at, lineage, number_before

_SPEC_DIGESTS_MAX = 250
"""Limits the size of the record, which every revision of a deployment stores."""


@dataclass(frozen=True)
class ServiceHistory:
    service: pb.Service
    entries: list[HistoryEntry]
    base: pb.ServiceRevision | None
    """The revision before the entries, if there was one. The service cannot go back to it."""

    @property
    def revisions(self) -> list[pb.ServiceRevision]:
        """All known revisions, the oldest first."""
        return [*([] if self.base is None else [self.base]), *(entry.revision for entry in self.entries)]

    @property
    def role(self) -> pb.Dependencies:
        """The service's key and dependencies in the files that were deployed last; empty if none were."""
        if self.service.HasField("dependencies"):
            return self.service.dependencies
        # Older releases have recorded them only in revisions.
        roles = (dependencies_of(revision.deployment) for revision in reversed(self.revisions))
        return next(filter(None, roles), pb.Dependencies())

    def role_at(self, number: int) -> pb.Dependencies:
        """Returns the service's key and dependencies in the files from which a revision stems."""
        return dependencies_at(self.revisions, number) or pb.Dependencies()

    @property
    def is_of_project(self) -> bool:
        """Whether `compose up` has made the last known deployment of the service's files."""
        return is_of_project(self.revisions)

    @property
    def deployments(self) -> list[pb.ServiceRevision]:
        """The revisions that deployments have made, the last first, without those that were rolled back."""
        return [revision for revision in lineage(self.revisions) if revision.deployment.id]

    @property
    def files_deployed_ns(self) -> int:
        """When the service got its present secrets and configs, by the leader's clock; 0 if unknown."""
        return self.unchanged_since_ns(versions_of)

    def unchanged_since_ns(self, part_of: Callable[[pb.ServiceSpec], object]) -> int:
        """When a part of the spec got its present value, as far as the history goes back; 0 if unknown."""
        present = part_of(self.service.spec)
        since_ns = 0
        for entry in reversed(self.entries):
            if part_of(entry.revision.spec) != present:
                break
            since_ns = entry.revision.created_at.ToNanoseconds()
        return since_ns

    @property
    def runs_once(self) -> bool:
        """Whether the service is an unscheduled job, or others wait for its completion."""
        return self.role.must_complete or runs_once(self.service)


type Histories = Mapping[str, ServiceHistory]
type PastDeployment = list[tuple[str, pb.ServiceRevision]]
"""The revisions that one deployment has made, with the names of their services; the oldest first."""


def past_deployments(stack: str, histories: Histories) -> list[PastDeployment]:
    """Returns the stack's deployments of which revisions are left, the oldest first.

    The same files continue a deployment, also for only some of its services, unless they overwrite a change
    by hand, or follow a rollback that went further back than to before it. So do mere restarts. The list may
    have gaps: see `truncated_histories`.
    """
    every = [(name, entry) for name, history in histories.items() for entry in history.entries]
    every += [(name, HistoryEntry(history.base, [])) for name, history in histories.items() if history.base]
    deployments: list[PastDeployment] = []
    edited: set[str] = set()
    for name, entry in sorted(every, key=lambda pair: pair[1].revision.created_at.ToNanoseconds()):
        revision = entry.revision
        if revision.deployment.stack == stack:
            if (
                not deployments
                or not repeats(revision.deployment, deployments[-1][0][1].deployment)
                or name in edited
            ):
                deployments.append([])
                edited.clear()
            deployments[-1].append((name, revision))
        elif is_by_hand(entry):
            edited.add(name)
        elif (
            deployments and revision.is_rollback and _goes_beyond(deployments[-1], histories[name], revision)
        ):
            edited.update(histories)
    # The changes of a service's oldest revision are unknown.
    restarts = {
        (name, entry.revision.number)
        for name, entry in every
        if _is_restart(entry) and entry.revision.number > histories[name].revisions[0].number
    }
    for index in range(len(deployments) - 1, 0, -1):
        if all((name, revision.number) in restarts for name, revision in deployments[index]):
            deployments[index - 1] += deployments.pop(index)
    return deployments


def truncated_histories(stack: str, histories: Histories, since: PastDeployment) -> list[str]:
    """Returns the stack's services whose histories may have dropped a part of this or a later deployment."""
    first = since[0][1]
    began_ns = first.created_at.ToNanoseconds()
    revisions = (revision for history in histories.values() for revision in history.revisions)
    times_ns = (r.created_at.ToNanoseconds() for r in revisions if r.deployment.stack == stack)
    previous_ns = max((time_ns for time_ns in times_ns if time_ns < began_ns), default=0)
    truncated = set()
    for name, history in histories.items():
        if history.service.spec.labels.get(STACK_LABEL) != stack:
            continue
        oldest = history.revisions[0]
        # A dropped revision of this very deployment may be older than all that are left of it.
        limit_ns = previous_ns if oldest.last_deployment_id == first.deployment.id else began_ns
        if last_deployed_before(oldest).ToNanoseconds() > limit_ns:
            truncated.add(name)
        if history.service.lost_deployment_at.ToNanoseconds() > began_ns:
            truncated.add("a removed service")
    return sorted(truncated)


def identify_deployment(specs: Iterable[pb.ServiceSpec]) -> pb.Deployment:
    """Returns a record with the `id` and `spec_digests` of a deployment of these specs.

    Replicas, credentials and restarts do not count, so that a retry gets the same. Clears them in the specs.
    """
    contents, digests = [], []
    for spec in sorted(specs, key=lambda spec: spec.name):
        spec.task_template.force_update = 0
        spec.task_template.container_spec.ClearField("pull_auth")
        if spec.mode.HasField("replicated"):
            spec.mode.replicated.replicas = 0
        undecided = deepcopy(spec)
        clear_default_writer(undecided)
        digests.append(int.from_bytes(sha256(undecided.SerializeToString(deterministic=True)).digest()[:8]))
        if has_default_writer(spec):
            # The id stays that of version 0.10, which recorded no digests, and set no label.
            del spec.labels[SINGLE_WRITER_LABEL]
        contents.append(spec.SerializeToString(deterministic=True))
    record = pb.Deployment(id=sha256(b"".join(contents)).hexdigest()[:16])
    if len(contents) <= _SPEC_DIGESTS_MAX:
        record.spec_digests.extend(digests)
    return record


async def read_histories(cluster: Cluster, stack: str) -> Histories:
    """Reads, by name, the histories of the stack's services and of those sharing their secrets or configs.

    Raises SwarmletError.
    """
    services = (await cluster("list_services", status=True)).services
    stack_services = {
        service.id: service for service in services if service.spec.labels.get(STACK_LABEL) == stack
    }
    if not stack_services:
        raise NotFound(f"nothing found in stack: {stack}")
    used = {key for service in stack_services.values() for key in versions_of(service.spec)}
    related_services = [
        service
        for service in services
        if service.id in stack_services or used.intersection(versions_of(service.spec))
    ]
    histories = {}
    for service in related_services:
        response = await cluster("list_revisions", reference=service.id)
        base = response.base if response.HasField("base") else None
        histories[service.spec.name] = ServiceHistory(service, [*history_of(response)], base)
    return histories


def needed_services(histories: Histories, stack: str) -> dict[str, set[str]]:
    """By name, the services of the stack that each one depends on, directly or not."""
    roles = {name: history.role for name, history in histories.items() if history.role.stack == stack}
    names = {role.key: name for name, role in roles.items()}
    needs = all_needs(roles.values())
    return {
        name: {names[need] for need in needs[key] if need in names} - {name} for key, name in names.items()
    }


async def removal_order(
    cluster: Cluster, stack: str, services: Sequence[pb.Service]
) -> list[list[pb.Service]]:
    """Sorts the stack's services into at least one group. Each has to end before the next is removed."""
    needs: Mapping[str, set[str]] = {}
    if len(services) > 1:
        # Managers without a history know no dependencies.
        with suppress(SwarmletError):
            needs = needed_services(await read_histories(cluster, stack), stack)
    groups: list[list[pb.Service]] = []
    rest = list(services)
    while True:
        needed = {need for service in rest for need in needs.get(service.spec.name, ())}
        first = [service for service in rest if service.spec.name not in needed]
        if len(first) in (0, len(rest)):
            return [*groups, rest]
        groups.append(first)
        rest = [service for service in rest if service.spec.name in needed]


def repeats(later: pb.Deployment, earlier: pb.Deployment) -> bool:
    """Whether the later deployment has only specs that the earlier one had, too."""
    is_part = bool(later.spec_digests) and set(later.spec_digests) <= set(earlier.spec_digests)
    return is_part or later.id == earlier.id


def _is_restart(entry: HistoryEntry) -> bool:
    """Whether the revision at most replaces the tasks.

    A leader of version 0.10 also makes a revision if only the default single writer changes.
    """
    return all(change.path == "TaskTemplate.ForceUpdate" for change in entry.changes)


def _goes_beyond(deployment: PastDeployment, history: ServiceHistory, rollback: pb.ServiceRevision) -> bool:
    """Whether a rollback gave a service settings that it had neither just before the deployment nor since."""
    began_ns = deployment[0][1].created_at.ToNanoseconds()
    since = (revision for revision in history.revisions if revision.created_at.ToNanoseconds() >= began_ns)
    first_number = number_before(next(since))
    between = (
        revision for revision in history.revisions if first_number <= revision.number < rollback.number
    )
    return all(matters(changes_between(revision, rollback)) for revision in between)


def all_needs(roles: Iterable[pb.Dependencies]) -> dict[str, set[str]]:
    """Returns the transitive dependencies of each service, by key."""
    needs: dict[str, set[str]] = {}
    for role in roles:
        needs.setdefault(role.key, set()).update(role.needs)
    for between, further in needs.items():
        # A service that stays as it is still orders those before and after it.
        for direct in needs.values():
            direct |= further if between in direct else set()
    return needs


def is_by_hand(entry: HistoryEntry) -> bool:
    """Whether the revision is a manual change, not a deployment, of settings that a rollback would undo."""
    return matters(entry.changes) and not (entry.revision.is_rollback or entry.revision.deployment.id)


def matters(changes: Iterable[Difference]) -> bool:
    """Whether a rollback would undo any of the changes. Restarts, backups and the budget do not count."""
    ignored_paths = ("TaskTemplate.ForceUpdate", "Backup", "DisruptionBudget")
    return not all(change.path.startswith(ignored_paths) for change in changes)
