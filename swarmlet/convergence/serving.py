"""Fails a new service whose tasks have settled, but are known to serve nobody. Pure.

An update compares its tasks with those of the last good revision. A new service has no such revision.
"""

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import ConvergenceStatus, NotConverged
from swarmlet.rules.services.readiness import ELSEWHERE_SECONDS, published_ports
from swarmlet.rules.tasks.closed_ports import describe_closed
from swarmlet.rules.tasks.task_errors import format_failures, together


def check_serving(goal: Goal, status: ConvergenceStatus) -> None:
    """Raises NotConverged if no task serves what the service must. Reopens the wait while they still may."""
    service, slots = status.service, status.slots.values()
    if not slots:
        return
    if goal.must_serve and all(slot.is_done for slot in slots):
        reason = "ended with exit code 0, but has to keep running to take over a route"
        raise NotConverged(format_failures(together((slot.name, reason) for slot in slots)))
    is_first_deployment = not (service.HasField("previous_spec") or service.update_status.state)
    reasons = [(slot.name, _describe_loopback(service, slot.task)) for slot in slots]
    if not is_first_deployment or not all(reason for _, reason in reasons):
        return
    if status.running_seconds >= ELSEWHERE_SECONDS:
        raise NotConverged(
            f"{format_failures(together(reasons))}\nIf the port is closed on purpose, run "
            f"`swarmlet service update --no-port-check {service.spec.name}`"
        )
    # Some programs first run a temporary server on loopback, as database images do.
    status.is_over, status.unpublished = False, reasons[0][1]


def _describe_loopback(service: pb.Service, task: pb.Task) -> str:
    """Says that the task listens only on loopback, if it does so at a published port; else returns ""."""
    observed = task.status.observed_ports
    ports = published_ports(service.spec.endpoint_spec).intersection(observed.on_loopback)
    if not ports or observed.listening or service.spec.no_port_check or not is_running(task):
        return ""
    addresses = [f"127.0.0.1:{port}" for port in observed.on_loopback]
    return describe_closed(pb.ClosedPorts(ports=sorted(ports), listening=addresses))
