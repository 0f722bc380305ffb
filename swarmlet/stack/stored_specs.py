"""Plans changes to a stack from specs that the swarm has stored, without Compose files."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.compose.convert import Stack
from swarmlet.stack.history import Histories, all_needs
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.references import versions_of
from swarmlet.stack.state import Cluster, State, read_state


async def plan_specs(
    cluster: Cluster,
    name: str,
    histories: Histories,
    specs: Iterable[pb.ServiceSpec],
    reverse: bool = False,
    revisions: Mapping[str, int] | None = None,
) -> tuple[DeploymentPlan, State]:
    """Plans to give services these specs, in the order of their dependencies. Raises SwarmletError.

    `revisions` are, by name, those that services are rolled back to. Their dependencies count too.
    """
    revisions = revisions or {}
    roles = {service: history.role for service, history in histories.items() if history.role.stack == name}
    by_key = {roles[s.name].key if s.name in roles else histories[s.name].service.id: s for s in specs}
    earlier = [
        histories[service].role_at(number) for service, number in revisions.items() if service in roles
    ]
    needs = all_needs([*roles.values(), *earlier])
    order = {(key, need) for key in by_key for need in needs.get(key, ()) if need in by_key.keys() - {key}}
    order = {(need, key) for key, need in order} if reverse else order
    stack = replace(
        Stack(name, (), (), (), (), by_key, {key: sorted(n for k, n in order if k == key) for key in by_key}),
        completing={role.key for role in roles.values() if role.must_complete},
        inactive=histories.keys() - {spec.name for spec in by_key.values()},
        is_project=any(histories[service].is_of_project for service in roles),
    )
    state = replace(
        await read_state(cluster, stack), services={n: history.service for n, history in histories.items()}
    )
    plan = make_plan(stack, state)
    exact = [
        replace(
            c,
            spec=by_key[c.key],
            kept_versions=versions_of(by_key[c.key]),
            revision=revisions.get(c.spec.name, 0),
        )
        for c in plan.services
    ]
    return replace(plan, services=exact, warnings=(), is_deployment=False, is_partial=True), state
