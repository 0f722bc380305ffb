"""The flags --route, --route-add and --route-rm."""

from __future__ import annotations

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.routes.spec import in_order, parse_route, route_name, route_text
from swarmlet.cli.errors import CliError


def parse_added(text: str) -> pb.Route:
    return _parsed(text, needs_port=True)


def parse_removed(text: str) -> pb.Route:
    """Without a port, its target port is 0."""
    return _parsed(text, needs_port=False)


def update_routes(endpoint: pb.EndpointSpec, added: Iterable[pb.Route], removed: Iterable[pb.Route]) -> None:
    """An added route replaces the one with its name and path. Raises CliError for one that is not there."""
    before = {route_name(route): route for route in endpoint.routes}
    routes = dict(before)
    for route in removed:
        found = before.get(route_name(route))
        if found is None or route.target_port not in (0, found.target_port):
            named = route_text(route) if route.target_port else route_name(route)
            there = ", ".join(map(route_text, endpoint.routes)) or "none"
            raise CliError(f"the service has no route {named}; it has {there}")
        routes.pop(route_name(route), None)
    routes.update((route_name(route), route) for route in added)
    del endpoint.routes[:]
    endpoint.routes.extend(in_order(routes.values()))


def _parsed(text: str, *, needs_port: bool) -> pb.Route:
    try:
        return parse_route(text, needs_port=needs_port)
    except InvalidArgument as error:
        # The flag's own error quotes the text.
        raise ValueError(error.message.rpartition("': ")[2]) from None
