"""The problem of a published or called port on which no task of a service listens. Pure.

Such tasks count as ready, because only ports that a good revision has had are expected of them. That is so
after a first deployment, and after a release that has moved a port away from its callers.
"""

from collections.abc import Collection
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.monitoring.health import since_of
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.services.readiness import stall_seconds
from swarmlet.rules.tasks.closed_ports import advise_no_check, describe_closed, named_ports
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.util.plurals import counted

_ADDRESSES_SHOWN = 10
_ADVICE = "Make the program listen there on 0.0.0.0, or publish and call the port that it uses."


@dataclass(frozen=True)
class UnservedPorts:
    ports: list[int]
    reason: str
    since: float
    """When the oldest of the running tasks started."""
    grace_seconds: float
    """How long a program may take to listen."""
    are_all: bool
    """Whether the service has no published or called port that works."""


def unserved_ports(service: Row, slots: Collection[SlotTasks]) -> UnservedPorts | None:
    """Returns the used ports on which no task listens; None if there are none, or nodes cannot tell."""
    refused = {row["port"]: row["refused"] for row in service["usedPorts"]}
    needed = {row["port"] for row in service["usedPorts"] if row["isPublished"] or row["refused"]}
    if not needed or service["iteration"] is not None:
        return None
    running = [task for slot in slots for task in slot.tasks if is_running(task)]
    if not running or not all(task.status.HasField("observed_ports") for task in running):
        return None
    listening = {port for task in running for port in task.status.observed_ports.listening}
    # Ports that are expected have a problem of their own.
    awaited = {port for task in running for port in task.status.closed_ports.ports}
    closed = needed - listening - awaited
    is_serving = bool(listening & refused.keys())
    if is_serving:
        # A server opens the ports of a range on demand, as for passive FTP.
        closed = {port for port in closed if refused[port] or not closed & {port - 1, port + 1}}
    if not closed:
        return None
    oldest = min(running, key=since_of)
    observed = oldest.status.observed_ports
    addresses = [*map(str, observed.listening), *(f"127.0.0.1:{port}" for port in observed.on_loopback)]
    callers = sorted({name for port in closed for name in refused[port]})
    reason = describe_closed(pb.ClosedPorts(ports=closed, listening=addresses[:_ADDRESSES_SHOWN]), callers)
    return UnservedPorts(sorted(closed), reason, since_of(oldest), stall_seconds(oldest), not is_serving)


def with_unserved_ports(
    other_problem: Problem | None, service: Row, unserved: UnservedPorts | None, now: float
) -> Problem | None:
    """Returns the service's other problem, or that of its unserved ports if it is due and worse."""
    if unserved is None or now - unserved.since < unserved.grace_seconds:
        return other_problem
    reason = unserved.reason
    # The news of a past rollback must not hide a present fault.
    if other_problem is not None and not other_problem.cause_id.startswith("rollback "):
        if other_problem.severity == CRITICAL or not unserved.are_all:
            return other_problem
        reason = f"{reason}\n{other_problem.title}\n{other_problem.reason}".strip()
    name = service["name"]
    return Problem(
        CRITICAL if unserved.are_all else WARNING,
        "service",
        service["id"],
        f"{name} does not answer at {named_ports(unserved.ports)}",
        reason,
        unserved.since,
        f"{_ADVICE} {advise_no_check(name)}",
        cause_id="ports",
    )


def port_activity(service: Row, tasks: Collection[Row], unserved: UnservedPorts | None) -> str:
    """Says what the service's running tasks do not serve, for the time before that is a problem."""
    name = service["name"]
    if unserved is not None:
        return f"the start of {name}, which does not listen on {named_ports(unserved.ports)} yet"
    busy = sum("notReady" in task and task["desired"] == "running" for task in tasks)
    return f"the wait for {counted(busy, 'busy task')} of {name} to accept connections" if busy else ""
