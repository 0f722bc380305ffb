"""Describes the ports at which a task accepts no connections, for agents, commands and the dashboard."""

from __future__ import annotations

from collections.abc import Collection

from swarmlet.api import pb
from swarmlet.util.plurals import plural


def describe_closed(closed: pb.ClosedPorts) -> str:
    """Returns a text like "nothing accepts connections on port 8080 (the task listens on 80)"."""
    ports = _named(closed.ports)
    suffixes = tuple(f":{port}" for port in closed.ports)
    # "[::]" matters only at a closed port, where it means IPv6 alone.
    shown = [
        address if address.endswith(suffixes) else address.removeprefix("[::]:")
        for address in closed.listening
    ]
    advice = "; it must listen on 0.0.0.0" if any(address.endswith(suffixes) for address in shown) else ""
    listening = ", ".join(shown) or "no port"
    return f"nothing accepts connections on {ports} (the task listens on {listening}{advice})"


def describe_stalled(ports: Collection[int]) -> str:
    """Returns a text like "the task listens on port 80, but does not accept connections"."""
    return f"the task listens on {_named(ports)}, but does not accept connections"


def summarize_not_ready(status: pb.TaskStatus) -> str:
    """Returns a text for a narrow column, such as "awaits 80, has 127.0.0.1:80"."""
    closed = status.closed_ports
    if not closed.ports:
        return f"not accepting on {_named(status.not_ready.stalled_ports)}"
    if not closed.listening:
        return f"awaits {_named(closed.ports)}"
    return f"awaits {','.join(map(str, closed.ports))}, has {','.join(closed.listening)}"


def describe_abandoned(observed: pb.ObservedPorts) -> str:
    """Describes a task that counts as ready although it has not opened a port that other tasks called."""
    listening = _named(observed.listening) if observed.listening else "no port"
    abandoned = _named(observed.abandoned)
    return f"listens on {listening}, and no longer on {abandoned}, which other tasks have called"


def _named(ports: Collection[int]) -> str:
    """Returns a text like "ports 80, 443"."""
    return f"{plural(len(ports), 'port')} {', '.join(map(str, sorted(ports)))}"
