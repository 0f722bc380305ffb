"""Describes routed ports at which a task accepts no connections, for agents, commands and the dashboard."""

from __future__ import annotations

from swarmlet.api import pb


def describe_closed(closed: pb.ClosedPorts) -> str:
    """Such as "nothing accepts connections on port 8080 (the task listens on 80)"."""
    ports = f"port{'s' * (len(closed.ports) > 1)} {', '.join(map(str, closed.ports))}"
    listening = ", ".join(closed.listening) or "no port"
    suffixes = tuple(f":{port}" for port in closed.ports)
    advice = (
        "; it must listen on 0.0.0.0" if any(each.endswith(suffixes) for each in closed.listening) else ""
    )
    return f"nothing accepts connections on {ports} (the task listens on {listening}{advice})"
