"""The flags --route, --route-add and --route-rm, and the trusted proxies of `swarm update`."""

from collections.abc import Iterable
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.cli.values import parse_fields
from swarmlet.client.errors import CliError
from swarmlet.https.routes.options import canonical_ranges, parse_options
from swarmlet.https.routes.parsing import canonical_route, parse_route
from swarmlet.rules.routes.spec import in_order, route_name, route_text


def parse_added(text: str) -> pb.Route:
    """Parses a route to add: HOST[/PATH]:PORT, or host=, path= and port=, followed by options."""
    if "," not in text and "=" not in text:
        return _parsed(text, needs_port=True)
    fields = parse_fields(text)
    target = "" if "=" in fields[0] else fields.pop(0)
    for key, prefix in (("host=", ""), ("path=", ""), ("port=", ":")):
        for field in [entry for entry in fields if entry.startswith(key)]:
            if (key == "host=" and target) or (key == "path=" and not field.startswith("path=/")):
                raise ValueError("write HOST[/PATH]:PORT, or host=HOST,path=/PATH,port=PORT")
            target += prefix + field.removeprefix(key)
            fields.remove(field)
    try:
        options = parse_options(fields)
        route = _parsed(target, needs_port=not options.redirect_to)
        route.options.CopyFrom(options)
        return canonical_route(route)
    except InvalidArgument as error:
        raise ValueError(error.message) from None


def parse_removed(text: str) -> pb.Route:
    """Parses a route to remove. Without a port, its target port is 0."""
    return _parsed(text, needs_port=False)


def update_routes(endpoint: pb.EndpointSpec, added: Iterable[pb.Route], removed: Iterable[pb.Route]) -> None:
    """Adds and removes routes.

    An added route replaces the one with its name and path, but keeps the access rules that it does not name,
    unless that one is removed too. Raises CliError for a removed route that is not there.
    """
    before = {route_name(route): route for route in endpoint.routes}
    routes = dict(before)
    for route in removed:
        existing_route = before.get(route_name(route))
        if existing_route is None or route.target_port not in (0, existing_route.target_port):
            named = route_text(route) if route.target_port else route_name(route)
            existing = ", ".join(map(route_text, endpoint.routes)) or "none"
            raise CliError(f"the service has no route {named}; it has {existing}")
        routes.pop(route_name(route), None)
    routes |= {route_name(route): _with_access_rules(route, routes.get(route_name(route))) for route in added}
    del endpoint.routes[:]
    endpoint.routes.extend(in_order(routes.values()))


def _with_access_rules(route: pb.Route, replaced: pb.Route | None) -> pb.Route:
    """Returns a copy of the route with each kind of access rule that only the replaced route has."""
    guarded = deepcopy(route)
    options = (replaced or pb.Route()).options
    if options.allow and not route.options.allow:
        guarded.options.allow[:] = options.allow
    if options.basic_auth and not route.options.basic_auth:
        guarded.options.basic_auth = options.basic_auth
    if options.HasField("forward_auth") and not route.options.HasField("forward_auth"):
        guarded.options.forward_auth.CopyFrom(options.forward_auth)
    return guarded


def update_proxies(config: pb.RouterConfig, added: Iterable[str], removed: Iterable[str]) -> None:
    """Adds and removes trusted proxies.

    Raises CliError for a malformed range, and for a removed one that is not there.
    """
    try:
        before, new, gone = (
            set(canonical_ranges(ranges)) for ranges in (config.trusted_proxies, added, removed)
        )
    except InvalidArgument as error:
        raise CliError(error.message) from None
    if unknown := gone - before:
        existing = ", ".join(config.trusted_proxies) or "none"
        raise CliError(f"the router has no trusted proxy {min(unknown)}; it has {existing}")
    config.trusted_proxies[:] = sorted(before - gone | new)


def _parsed(text: str, *, needs_port: bool) -> pb.Route:
    """Parses HOST[/PATH][:PORT]. Raises ValueError."""
    try:
        return parse_route(text, needs_port=needs_port)
    except InvalidArgument as error:
        # The flag's own error quotes the text.
        raise ValueError(error.message.rpartition("': ")[2]) from None
