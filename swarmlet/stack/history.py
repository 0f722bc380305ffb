"""What the revisions of a stack's services tell of its deployments, and plans that need no files."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from hashlib import sha256

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.api.jobs import schedule_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.compose.convert import Stack
from swarmlet.control.changes.difference import Difference
from swarmlet.control.changes.revision_changes import HistoryEntry, history_of
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.references import versions_of
from swarmlet.stack.state import Cluster, State, read_state


@dataclass(frozen=True)
class ServiceHistory:
    service: pb.Service
    entries: list[HistoryEntry]

    @property
    def role(self) -> pb.Deployment:
        """The service's latest deployment record, with the dependencies of all its records.

        All count because `up --no-deps` records none.
        """
        known = [entry.revision.deployment for entry in self.entries if entry.revision.deployment.key]
        role = deepcopy(known[-1]) if known else pb.Deployment()
        role.needs[:] = {need for record in known for need in record.needs}
        return role

    @property
    def deployments(self) -> list[pb.ServiceRevision]:
        """The revisions that deployments have made, the last first, without those that were rolled back."""
        found, restored = [], math.inf
        for revision in (entry.revision for entry in reversed(self.entries)):
            if revision.number > restored:
                continue
            if revision.is_rollback:
                restored = revision.restores
            elif revision.deployment.id:
                found.append(revision)
        return found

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
        mode = self.service.spec.mode
        return self.role.must_complete or (is_job(mode) and not schedule_of(mode))


Histories = Mapping[str, ServiceHistory]


def deployment_id(specs: Iterable[pb.ServiceSpec]) -> str:
    """Hashes the specs, ignoring replicas, credentials and restarts, so that a retry gets the same id.

    Clears those fields in the specs.
    """
    digest = sha256()
    for spec in sorted(specs, key=lambda spec: spec.name):
        spec.task_template.force_update = 0
        spec.task_template.container_spec.ClearField("pull_auth")
        if spec.mode.HasField("replicated"):
            spec.mode.replicated.replicas = 0
        digest.update(spec.SerializeToString(deterministic=True))
    return digest.hexdigest()[:16]


async def read_histories(cluster: Cluster, stack: str) -> Histories:
    """Reads, by name, the histories of the stack's services and of those sharing their secrets or configs.

    Raises SwarmletError.
    """
    services = (await cluster("list_services", status=True)).services
    own = {service.id: service for service in services if service.spec.labels.get(STACK_LABEL) == stack}
    if not own:
        raise NotFound(f"nothing found in stack: {stack}")
    used = {key for service in own.values() for key in versions_of(service.spec)}
    found = [
        service for service in services if service.id in own or used.intersection(versions_of(service.spec))
    ]
    revisions = {service.id: await cluster("list_revisions", reference=service.id) for service in found}
    return {
        service.spec.name: ServiceHistory(service, [*history_of(revisions[service.id])]) for service in found
    }


async def plan_specs(
    cluster: Cluster, name: str, histories: Histories, specs: Iterable[pb.ServiceSpec], reverse: bool = False
) -> tuple[DeploymentPlan, State]:
    """Plans to give services these specs, in the order of their dependencies. Raises SwarmletError."""
    roles = {service: history.role for service, history in histories.items() if history.role.stack == name}
    by_key = {roles[s.name].key if s.name in roles else histories[s.name].service.id: s for s in specs}
    needs = _all_needs(roles.values())
    order = {(key, need) for key in by_key for need in needs.get(key, ()) if need in by_key.keys() - {key}}
    order = {(need, key) for key, need in order} if reverse else order
    stack = replace(
        Stack(name, (), (), (), (), by_key, {key: sorted(n for k, n in order if k == key) for key in by_key}),
        completing={role.key for role in roles.values() if role.must_complete},
        inactive=histories.keys() - {spec.name for spec in by_key.values()},
        is_project=any(role.is_project for role in roles.values()),
    )
    state = replace(
        await read_state(cluster, stack), services={n: history.service for n, history in histories.items()}
    )
    plan = make_plan(stack, state)
    exact = [replace(c, spec=by_key[c.key], kept_versions=versions_of(by_key[c.key])) for c in plan.services]
    return replace(plan, services=exact, warnings=(), is_deployment=False, is_partial=True), state


def needed_services(histories: Histories, stack: str) -> dict[str, set[str]]:
    """By name, the services of the stack that each one depends on, directly or not."""
    roles = {name: history.role for name, history in histories.items() if history.role.stack == stack}
    names = {role.key: name for name, role in roles.items()}
    needs = _all_needs(roles.values())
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


def _all_needs(roles: Iterable[pb.Deployment]) -> dict[str, set[str]]:
    """Returns the transitive dependencies of each service, by key."""
    needs = {role.key: set(role.needs) for role in roles}
    for between, further in needs.items():
        # A service that stays as it is still orders those before and after it.
        for direct in needs.values():
            direct |= further if between in direct else set()
    return needs


def is_by_hand(entry: HistoryEntry) -> bool:
    """Whether something else than a deployment has changed settings that a rollback would undo."""
    return matters(entry.changes) and not (entry.revision.is_rollback or entry.revision.deployment.id)


def matters(changes: Iterable[Difference]) -> bool:
    """Whether a rollback would undo any of the changes. Restarts, backups and the budget do not count."""
    kept = ("TaskTemplate.ForceUpdate", "Backup", "DisruptionBudget")
    return not all(change.path.startswith(kept) for change in changes)
