"""Describes routed ports at which a task accepts no connections, for agents, commands and the dashboard."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.util.plurals import plural


def describe_closed(closed: pb.ClosedPorts) -> str:
    """Returns a text like "nothing accepts connections on port 8080 (the task listens on 80)"."""
    ports = f"{plural(len(closed.ports), 'port')} {', '.join(map(str, closed.ports))}"
    suffixes = tuple(f":{port}" for port in closed.ports)
    # "[::]" matters only at a closed port, where it means IPv6 alone.
    shown = [each if each.endswith(suffixes) else each.removeprefix("[::]:") for each in closed.listening]
    advice = "; it must listen on 0.0.0.0" if any(each.endswith(suffixes) for each in shown) else ""
    listening = ", ".join(shown) or "no port"
    return f"nothing accepts connections on {ports} (the task listens on {listening}{advice})"
