"""A route as users write it, its stored form, and where a task serves it. Pure.

Names and paths end up in the router's rules, so only characters without a meaning there are accepted.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from swarmlet.api import pb
from swarmlet.rules.routes.options import canonical_options, invalid

HOST_LENGTH_MAX = 253
PATH_LENGTH_MAX = 256
_PORT_MAX = 65_535
_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_SEGMENT = re.compile(r"[A-Za-z0-9._~@+-]+")
_PORT = re.compile(r"[0-9]{1,5}")


def parse_route(text: str, *, needs_port: bool = True) -> pb.Route:
    """Reads HOST[/PATH]:PORT into the stored form. Raises InvalidArgument."""
    if "://" in text:
        raise invalid("route", text, "leave the scheme out: routes serve HTTPS, and redirect HTTP to it")
    address, colon, port = text.rpartition(":") if ":" in text else (text, "", "")
    if (colon or needs_port) and not _PORT.fullmatch(port):
        raise invalid("route", text, "write HOST[/PATH]:PORT, with the port at which tasks serve HTTP")
    host, slash, path = address.partition("/")
    route = pb.Route(
        host=canonical_host(host), path=_canonical_path(slash + path), target_port=int(port or 0)
    )
    return canonical_route(route) if colon else route


def canonical_route(route: pb.Route) -> pb.Route:
    """Validates the route, and returns it in its normalized, stored form. Raises InvalidArgument."""
    host, path = canonical_host(route.host), _canonical_path(route.path)
    options = canonical_options(route)
    if not route.options.redirect_to and not 1 <= route.target_port <= _PORT_MAX:
        raise invalid("route", route_text(route), f"the port must be between 1 and {_PORT_MAX}")
    return pb.Route(host=host, path=path, target_port=route.target_port, options=options)


def canonical_host(text: str) -> str:
    """Returns the host name or wildcard in lower case and ASCII, as clients send it.

    Raises InvalidArgument.
    """
    if "*" in text:
        domain = text.removeprefix("*.")
        domain = "" if "*" in domain else canonical_host(domain)
        # Clients accept no certificate for *.com.
        if "." not in domain or len(domain) > HOST_LENGTH_MAX - 2:
            raise invalid("host name", text, "write a wildcard like *.example.com")
        return f"*.{domain}"
    too_long = f"it has more than {HOST_LENGTH_MAX} characters"
    if len(text) > 2 * HOST_LENGTH_MAX:
        raise invalid("host name", text, too_long)
    host = (text.lower() if text.isascii() else _punycode(text)).removesuffix(".")
    if len(host) > HOST_LENGTH_MAX:
        raise invalid("host name", text, too_long)
    labels = host.split(".")
    if not all(map(_LABEL.fullmatch, labels)):
        raise invalid("host name", text, "use up to 63 letters, digits and inner hyphens between dots")
    if labels[-1].isdecimal():
        raise invalid("host name", text, "a route needs a name, not an address")
    return host


def wildcard_of(host: str) -> str:
    """The wildcard that covers a host name; for a wildcard, that is itself."""
    return "*." + host.partition(".")[2]


def route_name(route: pb.Route) -> str:
    """Returns HOST[/PATH], the part of a route that only one service may have."""
    return route.host + route.path


def route_text(route: pb.Route) -> str:
    """Returns the route as `parse_route` reads it, without the options."""
    return route_name(route) if route.options.redirect_to else f"{route_name(route)}:{route.target_port}"


def password_secrets(spec: pb.ServiceSpec) -> list[str]:
    """Returns the names of the secrets that have the passwords of the service's routes."""
    return sorted({route.options.basic_auth for route in spec.endpoint_spec.routes} - {""})


def in_order(routes: Iterable[pb.Route]) -> list[pb.Route]:
    """Sorts routes as they are stored, so that their order makes no difference between specs."""
    return sorted(routes, key=lambda route: (route.host, route.path))


def target_ports(routes: Iterable[pb.Route]) -> set[int]:
    """Returns the task ports that the routes lead to. Redirects have none."""
    return {route.target_port for route in routes if route.target_port}


def target_in_task(route: pb.Route, own: Sequence[pb.Route]) -> int | None:
    """Returns the port at which a task created with the routes `own` serves `route`; None if it does not.

    If an update has changed the route's port, the task keeps serving at the old port until it is replaced.
    """
    if route.target_port in target_ports(own):
        return route.target_port
    earlier = next((old.target_port for old in own if route_name(old) == route_name(route)), 0)
    return earlier if earlier and route.target_port else None


def target_in_endpoint(route: pb.Route, endpoint: pb.TaskEndpoint) -> int | None:
    """Returns the port at which a task of the endpoint table serves the route, as `target_in_task` does."""
    if not endpoint.HasField("own_routes"):
        return route.target_port
    return target_in_task(route, endpoint.own_routes.routes)


def _punycode(text: str) -> str:
    # Imported here, because its tables load slowly. Python's own codec follows rules that browsers abandoned.
    import idna

    try:
        return idna.encode(text, uts46=True).decode()
    except UnicodeError:
        raise invalid("host name", text, "it is not a valid internationalized name") from None


def _canonical_path(text: str) -> str:
    """Validates a route's path prefix, and returns it without a final slash. Raises InvalidArgument."""
    if len(text) > PATH_LENGTH_MAX:
        raise invalid("path", text, f"it has more than {PATH_LENGTH_MAX} characters")
    path = text.removesuffix("/")
    first, *segments = path.split("/")
    if first or not all(_SEGMENT.fullmatch(segment) and segment not in (".", "..") for segment in segments):
        raise invalid(
            "path", text, "write a plain prefix like /api/v1, with ASCII letters, digits and . _ ~ @ + -"
        )
    return path
