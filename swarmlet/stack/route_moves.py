"""Plans how routes move between the services of a stack without downtime. Pure.

The new owner gets the route while the old one still has it, and the old one gives it up when the new one has
converged. Routers use whichever has tasks.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from graphlib import CycleError, TopologicalSorter

from swarmlet.api import pb
from swarmlet.rules.data.volumes import written_volumes
from swarmlet.rules.routes.spec import route_name, target_ports
from swarmlet.stack.state import State


class Handover(Enum):
    """What happens to a route's old service when the route moves to another service."""

    WAITS = auto()
    """It is updated when the new one has converged."""
    KEEPS = auto()
    """It must be updated first, and keeps the route until a second update."""
    REMOVED = auto()
    """It is removed when the new one has converged."""


@dataclass(frozen=True)
class RouteMove:
    route: pb.Route
    """As the old owner has it."""
    source: pb.Service
    target: str
    """The key of the new owner."""
    handover: Handover


def plan_moves(
    state: State,
    specs: Mapping[str, pb.ServiceSpec],
    needs: Mapping[str, Sequence[str]],
    removed: Collection[pb.Service],
) -> list[RouteMove]:
    """Returns the route moves that need no downtime. For other routes, the old owner is changed first."""
    owners = {route_name(route): key for key, spec in specs.items() for route in spec.endpoint_spec.routes}
    current = {key: state.services[spec.name] for key, spec in specs.items() if spec.name in state.services}
    moves = [
        RouteMove(route, service, owners[route_name(route)], Handover.REMOVED)
        for service in removed
        for route in service.spec.endpoint_spec.routes
        if route_name(route) in owners and not any(_needs_from(spec, service.spec) for spec in specs.values())
    ]
    given_up = [
        (key, route, target)
        for key, service in current.items()
        for route in service.spec.endpoint_spec.routes
        if (target := owners.get(route_name(route), key)) != key
    ]
    if not given_up:
        return moves
    # By key, the services that are deployed before it.
    earlier = {key: set(needs[key]) for key in specs}
    for key, service in current.items():
        earlier_than = (other for other in specs if other != key and _needs_from(specs[other], service.spec))
        for other in earlier_than:
            earlier[other].add(key)
    for key, route, target in given_up:
        if not _has_cycle(earlier | {key: earlier[key] | {target}}):
            earlier[key].add(target)
            moves.append(RouteMove(route, current[key], target, Handover.WAITS))
        elif _still_serves(specs[key], current[key].spec, route):
            moves.append(RouteMove(route, current[key], target, Handover.KEEPS))
        else:
            earlier[target].add(key)
    return moves


def _needs_from(spec: pb.ServiceSpec, holder: pb.ServiceSpec) -> bool:
    """Whether the spec has a published port or a volume of `holder`, which must let go of it first."""

    def exclusive_resources(service: pb.ServiceSpec) -> set[object]:
        ports = (port for port in service.endpoint_spec.ports if port.published_port)
        return {*((p.protocol, p.published_port) for p in ports), *written_volumes(service.task_template)}

    return not exclusive_resources(spec).isdisjoint(exclusive_resources(holder))


def _still_serves(spec: pb.ServiceSpec, before: pb.ServiceSpec, route: pb.Route) -> bool:
    """Whether tasks of the new spec should still listen on the route's port; else they would never start."""
    if not route.target_port or route.target_port in target_ports(spec.endpoint_spec.routes):
        return True
    new, old = (version.task_template.container_spec for version in (spec, before))
    # The front end has not pinned the new image yet.
    is_same_image = old.image.partition("@")[0] in (new.image.partition("@")[0], f"{new.image}:latest")
    return is_same_image and (new.command, new.args, new.env) == (old.command, old.args, old.env)


def _has_cycle(graph: Mapping[str, Collection[str]]) -> bool:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError:
        return True
    return False
