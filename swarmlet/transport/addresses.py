"""Parses and formats HOST:PORT addresses."""

import ipaddress
import os
import re
from contextlib import suppress

from swarmlet.api.errors import FailedPrecondition, InvalidArgument

DEFAULT_PORT = 2377
"""Docker's cluster management port: gRPC here. Managers have more: see `tls_ports`."""
PORT_OFFSET = 1
"""The join port's offset from the cluster port."""
ALTERNATE_PORT = 7946
"""A second join port. Docker Swarm gossips on it, so firewalls set up for Docker let it through."""

_LABEL = r"[A-Za-z0-9_%:-]{1,63}"
_HOST = re.compile(rf"{_LABEL}(\.{_LABEL})*\.?")
"""For an empty or longer label, `getaddrinfo` raises UnicodeError."""


def split_address(address: str, default_port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Host and port of HOST, HOST:PORT, IPv6, [IPv6] or [IPv6]:PORT. Raises InvalidArgument."""
    host, port = _split_host_port(address.strip())
    is_port = not port or (port.isascii() and port.isdigit() and 1 <= int(port[:6]) <= 65535)
    if not _HOST.fullmatch(host) or not is_port:
        raise InvalidArgument(
            f"invalid address {address!r}: expected HOST:PORT with a port from 1 to 65535, "
            f"such as 10.0.0.1:{DEFAULT_PORT}"
        )
    return host, int(port) if port else default_port


def split_listen_address(address: str, flag: str, expected: str) -> tuple[str, int]:
    """Returns the host and port of a flag that requires both. Raises InvalidArgument with `expected`."""
    with suppress(InvalidArgument):
        host, port = split_address(address, default_port=0)
        if port:
            return host, port
    raise InvalidArgument(f"invalid {flag} {address!r}: expected HOST:PORT {expected}")


def listen_error(what: str, host: str, port: int, flag: str, error: OSError) -> FailedPrecondition:
    """Returns the error for an address at which `what` cannot be served, which `flag` chooses."""
    # The event loop's text repeats the address. For an unknown host name, errno is not positive.
    number = error.errno or 0
    reason = os.strerror(number) if number > 0 else error.strerror or error
    return FailedPrecondition(
        f"cannot serve {what} on {join_address(host, port)}: {reason}; choose another address with {flag}"
    )


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def host_of(address: str) -> str:
    """Returns the host part of a validated address, which may lack a port."""
    return _split_host_port(address)[0]


def is_unspecified(host: str) -> bool:
    """Whether `host` is 0.0.0.0 or ::, where one can listen but not call."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _split_host_port(text: str) -> tuple[str, str]:
    if text.startswith("["):
        host, closed, rest = text[1:].partition("]")
        return (host, rest.removeprefix(":")) if closed and rest[:1] in ("", ":") else ("", "")
    if text.count(":") == 1:
        host, _, port = text.partition(":")
        # "host:" has an invalid port, not a missing one.
        return host, port or "?"
    return text, ""


def plain_host(text: str) -> str:
    """Strips the zone from an IP address, and unwraps an IPv4-mapped one. A hostname is left as it is."""
    text = text.partition("%")[0]
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return text
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def tls_ports(cluster_port: int) -> tuple[int, ...]:
    """Returns a manager's join ports, in the order in which to try them.

    Only a manager on the default port has the alternate one, because several may share an address.
    """
    main_port = cluster_port + PORT_OFFSET
    return (main_port, ALTERNATE_PORT) if cluster_port == DEFAULT_PORT else (main_port,)
