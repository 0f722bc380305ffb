"""Keeps nodes of feature level 3 from serving routes whose options they would ignore.

All nodes get the same endpoint table. In it, such a route is followed by a placeholder with the same name
and no port. Those nodes configure the last route of a name, so they respond 503, also where a shorter path
would match. They still open the route's port in their own tasks, for the routers of other nodes.

A wildcard would break their rules, so the table has "_" in place of its "*", and a placeholder.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import deepcopy

from swarmlet.api import pb


def with_placeholders(routes: Sequence[pb.Route]) -> Iterator[pb.Route]:
    """Yields the routes for the endpoint table, with a placeholder after each that old nodes must refuse.

    A placeholder has the same host and path but no port, so nodes that would ignore route options respond
    503. A wildcard's "*." is encoded as "_.".
    """
    # Older nodes would pass other spellings of a guarded path, like /ADMIN, on through a shorter route.
    guarded = {(route.host, route.target_port) for route in routes if is_guarded(route)}
    for route in routes:
        yield (entered := _with_label(route, "*.", "_."))
        if route.HasField("options") or (route.host, route.target_port) in guarded or entered is not route:
            yield pb.Route(host=entered.host, path=route.path)


def task_routes(own_routes: Sequence[pb.Route], routes: Sequence[pb.Route]) -> pb.TaskRoutes:
    """Encodes a task's `own_routes` routes for the endpoint table, so that old nodes can read them.

    `routes` are the service's routes in that table.
    """
    own_routes = [
        *own_routes,
        *(_with_label(route, "*.", "_.") for route in own_routes if route.host.startswith("*.")),
    ]
    # Unless the task has the placeholders' port (0), older nodes look its port up by the route's name.
    return pb.TaskRoutes(
        routes=[*own_routes, pb.Route()] if any(map(_is_placeholder, routes)) else own_routes
    )


def real_routes(service: pb.ServiceEndpoints) -> list[pb.Route]:
    """Returns the service's routes without the portless placeholders for old nodes, and with "_." as "*."."""
    return [_with_label(route, "_.", "*.") for route in service.routes if not _is_placeholder(route)]


def is_guarded(route: pb.Route) -> bool:
    """Whether the route has access rules that refuse some clients."""
    options = route.options
    return bool(options.basic_auth or options.allow or options.HasField("forward_auth"))


def _with_label(route: pb.Route, old: str, new: str) -> pb.Route:
    """Returns a copy whose host begins with `new` instead of `old`; if it does not, the route itself."""
    if not route.host.startswith(old):
        return route
    changed = deepcopy(route)
    changed.host = new + route.host.removeprefix(old)
    return changed


def _is_placeholder(route: pb.Route) -> bool:
    """Whether the route has neither port nor options, and so exists only to make old nodes respond 503."""
    return not route.target_port and not route.HasField("options")
