"""The problem of a service whose tasks accept no connections at the ports of its routes. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from swarmlet.monitoring.problems.detection import LATE_REASON, WARNING, Problem
from swarmlet.monitoring.rows import Row

_ADVICE = "Make the program listen on 0.0.0.0, or correct the route's port."


def with_closed_ports(found: Problem | None, service: Row, tasks: Iterable[Row]) -> Problem | None:
    """Adds closed ports to the reason of the service's problem.

    They are a problem of their own only in a task that counts as running: others may be slow starters.
    """
    closed = [task for task in tasks if "closedPorts" in task and task["desired"] == "running"]
    if found is not None:
        reason = next((task["closedPorts"] for task in closed), "")
        if reason and found.reason == LATE_REASON:
            return replace(found, reason=reason, advice=_ADVICE, cause_id="ports", evidence=None)
        return found if reason in found.reason else replace(found, reason=f"{found.reason}\n{reason}".strip())
    task = next((task for task in closed if task["state"] == "running"), None)
    if task is None:
        return None
    title = f"{service['name']} does not answer at the port of its route"
    reason = task["closedPorts"]
    return Problem(WARNING, "service", service["id"], title, reason, task["since"], _ADVICE, cause_id="ports")
