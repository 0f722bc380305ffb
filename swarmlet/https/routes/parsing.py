"""Parses a route as users write it, and normalizes it into its stored form. Pure.

Names and paths end up in the router's rules, so only characters without a meaning there are accepted.
"""

import re

from swarmlet.api import pb
from swarmlet.https.routes.options import canonical_options, invalid
from swarmlet.rules.routes.spec import route_text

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
