"""Which services of a deployment have to wait for which others. Pure."""

from collections.abc import Container, Hashable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed
from swarmlet.registry.reference import with_tag
from swarmlet.rules.data.data_directories import is_known_database
from swarmlet.rules.routes.spec import route_name
from swarmlet.rules.services.revision import has_steps_due, revision_digest
from swarmlet.stack.plan import DeploymentPlan, ServiceChange, is_paused, published
from swarmlet.stack.route_moves import Handover


class Order(NamedTuple):
    needs: Mapping[str, Sequence[str]]
    """For the key of each service that has to wait, the services that must be up first."""
    steps: Mapping[str, Sequence[str]]
    """For some of these keys, the services whose pre_start steps must have succeeded first."""


def deployment_order(plan: DeploymentPlan) -> Order:
    """Returns what the plan's services wait for. Call it once the images are pinned."""
    steps = _steps_with_same_image(plan)
    # A service that waits for nothing holds no other back, so each dropped wait may change the order.
    while (possible_steps := _without_cycles(plan, needs := _postponed(plan, steps), steps)) != steps:
        steps = possible_steps
    return Order(needs | {change.key: change.needs for change in plan.other_users if change.needs}, steps)


def optional_needs(plan: DeploymentPlan, key: str) -> set[str]:
    """Returns the services that this one depends on only by way of `required: false`, directly or not."""
    stack = plan.stack
    if not any(stack.optional_needs.values()):
        return set()
    every, required = [key], [key]
    for user in every:
        every += [need for need in stack.needs.get(user, ()) if need not in every]
    for user in required:
        skipped = {*required, *stack.optional_needs.get(user, ())}
        required += [need for need in stack.needs.get(user, ()) if need not in skipped]
    # A route is never given up for a service that has failed.
    return set(every) - {*required, *(move.target for move in plan.moves)}


def _steps_with_same_image(plan: DeploymentPlan) -> dict[str, list[str]]:
    """Maps each service that can await its migration to the services that run a step with its image."""
    owners = [
        change
        for change in plan.services
        if plan.is_deployment and change.spec.pre_start.steps
        if _is_release(change) or has_steps_due(change.current or pb.Service())
    ]
    steps = {}
    for change in plan.services if owners else ():
        # A service with steps is left to its own. A step with a database's image runs that database's client.
        if change.current is None or change.spec.pre_start.steps or is_known_database(change.spec):
            continue
        if _is_release(change) and (keys := [owner.key for owner in owners if _migrates(owner, change)]):
            steps[change.key] = keys
    return steps


def _migrates(owner: ServiceChange, change: ServiceChange) -> bool:
    """Whether a step of `owner` has the other service's image, and can run before that service changes."""
    image, owner_image = _image_of(change), _image_of(owner)
    if not any(_is_same_image(image, step.image or owner_image) for step in owner.spec.pre_start.steps):
        return False
    # A step that borrows another service's image may be its client, and fail while that service is down.
    return _is_same_image(image, owner_image) or not _may_be_down(change.current or pb.Service())


def _may_be_down(service: pb.Service) -> bool:
    """Whether the service is stopped, or all its rollouts have had trouble."""
    is_stopped = service.spec.mode.HasField("replicated") and not service.spec.mode.replicated.replicas
    return is_stopped or (bool(service.rollouts) and all(rollout.reason for rollout in service.rollouts))


def _without_cycles(
    plan: DeploymentPlan, needs: Mapping[str, Sequence[str]], steps: Mapping[str, Sequence[str]]
) -> dict[str, list[str]]:
    """Returns `steps` without the waits for a step whose own service has to wait for the waiting one."""
    awaited = {change.key: {*change.needs, *needs.get(change.key, ())} for change in plan.services}
    possible_steps = {}
    for key, owners in steps.items():
        if possible_owners := [owner for owner in owners if key not in _reachable(awaited, owner)]:
            possible_steps[key] = possible_owners
            awaited[key].update(possible_owners)
    return possible_steps


def _image_of(change: ServiceChange) -> str:
    return change.spec.task_template.container_spec.image


def _is_same_image(one: str, other: str) -> bool:
    """Whether two images have the same content, by their digests, or else by their names and tags."""
    if is_pushed(one) and is_pushed(other):
        return one.rpartition(":")[2] == other.rpartition(":")[2]
    (name, _, digest), (other_name, _, other_digest) = one.partition("@"), other.partition("@")
    return digest == other_digest if digest and other_digest else with_tag(name) == with_tag(other_name)


def _is_release(change: ServiceChange) -> bool:
    """Whether the change creates the service, gives its tasks other settings, or resumes its update."""
    current = change.current
    return (
        current is None
        or is_paused(current)
        or revision_digest(change.requested) != revision_digest(current.spec)
    )


def _reachable(graph: Mapping[str, set[str]], start: str) -> set[str]:
    """Returns the keys to which the graph leads from `start`, directly or not."""
    reached: set[str] = set()
    frontier = {start}
    while frontier := set[str]().union(*(graph.get(key, ()) for key in frontier)) - reached:
        reached |= frontier
    return reached


def _postponed(plan: DeploymentPlan, awaiting_steps: Container[str]) -> dict[str, Sequence[str]]:
    """Maps the key of each service that has to wait, if only for a step, to those that must be up first."""
    services, moves, completing = plan.services, plan.moves, plan.stack.completing
    postponed: dict[str, Sequence[str]] = {}
    holders: dict[Hashable, list[str]] = {}
    moving = {route_name(move.route) for move in moves}
    keys = {change.spec.name: change.key for change in services}
    rerouted = {
        change.spec.name
        for change in services
        if change.current
        and change.requested.endpoint_spec.routes != change.current.spec.endpoint_spec.routes
    }
    unchanged = {change.key: change.needs for change in services if not change.starts_rollout}
    for change in services:
        needs = list(change.needs)
        for need in needs:
            # An unchanged service is up at once, so dependents wait for the rollouts and jobs behind it.
            needs += [further for further in unchanged.get(need, ()) if further not in needs]
        needs = [
            need for need in needs if need in change.needs or need not in unchanged or need in completing
        ]
        # It must also wait for services that have its port now, and will give it up.
        needs += (key for port in published(change.spec) for key in holders.get(port, ()))
        # And for its login services, which must have their routes first.
        logins = {route.options.forward_auth.service for route in change.spec.endpoint_spec.routes}
        needs += [
            keys[name]
            for name in sorted(logins)
            if keys.get(name) in postponed and (postponed[keys[name]] or name in rerouted)
        ]
        needs += (m.target for m in moves if m.handover is Handover.WAITS and m.source == change.current)
        if (needs or change.key in awaiting_steps) and change.key not in unchanged:
            postponed[change.key] = [*dict.fromkeys(needs)]
            for port in () if change.current is None else published(change.current.spec):
                if port not in moving:
                    holders.setdefault(port, []).append(change.key)
    _break_cycles(postponed)
    return postponed


def _break_cycles(postponed: dict[str, Sequence[str]]) -> None:
    """Breaks cycles, so that no service waits for one that takes over its port, directly or not.

    In `postponed`, a service that releases a port precedes the one that takes it. So the first service of a
    cycle always waits for a dependency, never for a port.
    """
    while True:
        try:
            TopologicalSorter(postponed).prepare()
        except CycleError as error:
            cycle = error.args[1]
            first = next(key for key in postponed if key in cycle)
            postponed[first] = [need for need in postponed[first] if need not in cycle]
        else:
            return
