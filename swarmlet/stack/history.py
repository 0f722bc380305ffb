"""What the revisions of a stack's services tell of its deployments, and plans that need no files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.convert import Stack
from swarmlet.control.revision_changes import HistoryEntry, history_of
from swarmlet.stack.plan import Plan, make_plan
from swarmlet.stack.references import versions_of
from swarmlet.stack.state import Cluster, State, read_state


@dataclass(frozen=True)
class ServiceHistory:
    service: pb.Service
    entries: list[HistoryEntry]

    @property
    def role(self) -> pb.Deployment:
        """What the files said of the service when they last changed it."""
        known = (each.revision.deployment for each in reversed(self.entries) if each.revision.deployment.key)
        return next(known, pb.Deployment(key=self.service.id))


def deployment_id(specs: Iterable[pb.ServiceSpec]) -> str:
    """The same for the same files, so that a deployment that is tried again stays one. Changes the specs."""
    digest = sha256()
    for spec in sorted(specs, key=lambda spec: spec.name):
        spec.task_template.force_update = 0
        spec.task_template.container_spec.ClearField("pull_auth")
        if spec.mode.HasField("replicated"):
            spec.mode.replicated.replicas = 0
        digest.update(spec.SerializeToString(deterministic=True))
    return digest.hexdigest()[:16]


async def read_histories(cluster: Cluster, stack: str) -> dict[str, ServiceHistory]:
    """By name, the stack's services and those that share its secrets and configs. Raises SwarmletError."""
    services = (await cluster("list_services")).services
    own = {each.id: each for each in services if each.spec.labels.get(STACK_LABEL) == stack}
    if not own:
        raise NotFound(f"nothing found in stack: {stack}")
    used = {key for each in own.values() for key in versions_of(each.spec)}
    return {
        each.spec.name: ServiceHistory(
            each, [*history_of(await cluster("list_revisions", reference=each.id))]
        )
        for each in services
        if each.id in own or used.intersection(versions_of(each.spec))
    }


async def plan_specs(
    cluster: Cluster,
    name: str,
    histories: Mapping[str, ServiceHistory],
    specs: Iterable[pb.ServiceSpec],
    *,
    dependents_first: bool = False,
) -> tuple[Plan, State]:
    """Plans to give services these specs, in the order of their dependencies. Raises SwarmletError."""
    roles = {each: h.role for each, h in histories.items() if h.role.stack == name}
    by_key = {roles[s.name].key if s.name in roles else histories[s.name].service.id: s for s in specs}
    needs = {role.key: set(role.needs) for role in roles.values()}
    for between, further in needs.items():
        # A service that stays as it is still orders those before and after it.
        for direct in needs.values():
            direct |= further if between in direct else set()
    order = {(key, need) for key in by_key for need in needs.get(key, ()) if need in by_key.keys() - {key}}
    order = {(need, key) for key, need in order} if dependents_first else order
    stack = Stack(
        name,
        networks=(),
        external_networks=(),
        secrets=(),
        configs=(),
        services=by_key,
        needs={key: sorted(need for each, need in order if each == key) for key in by_key},
        completing={role.key for role in roles.values() if role.must_complete},
        inactive=histories.keys() - {spec.name for spec in by_key.values()},
        is_project=any(role.is_project for role in roles.values()),
    )
    state = replace(await read_state(cluster, stack), services={n: h.service for n, h in histories.items()})
    plan = make_plan(stack, state)
    changes = [
        replace(c, spec=by_key[c.key], kept_versions=versions_of(by_key[c.key])) for c in plan.services
    ]
    return replace(plan, services=changes, warnings=(), is_deployment=False), state
