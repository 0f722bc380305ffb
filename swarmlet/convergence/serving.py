"""Fails a service whose tasks have settled, but are known to serve nobody. Pure.

An update notices that by comparison with the last good revision. A new service has no such revision.
"""

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_running
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import ConvergenceStatus, NotConverged
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.services.readiness import ELSEWHERE_SECONDS, published_ports, start_period_seconds
from swarmlet.rules.tasks.closed_ports import describe_closed
from swarmlet.rules.tasks.task_errors import format_failures, together


def check_serving(goal: Goal, status: ConvergenceStatus, timeout: WaitTimeout) -> None:
    """Raises NotConverged if no task serves what the service must. Reopens the wait while they still may."""
    service, slots = status.service, status.slots.values()
    if not slots:
        return
    if goal.must_serve and all(slot.is_done for slot in slots):
        reason = "ended with exit code 0, but has to keep running to take over a route"
        raise NotConverged(format_failures(together((slot.name, reason) for slot in slots)))
    reasons = [(slot.name, _describe_loopback(service, slot.task)) for slot in slots]
    if goal.accepts_pause or not all(reason for _, reason in reasons):
        return
    limit_seconds = max(ELSEWHERE_SECONDS, *(start_period_seconds(slot.task) for slot in slots))
    if status.running_seconds >= (timeout.seconds if timeout.is_for_all else limit_seconds):
        advice = f"run `swarmlet service update --no-port-check {service.spec.name}`"
        if STACK_LABEL in service.spec.labels:
            # The next deployment would undo the flag.
            advice = "add `x-swarmlet: {no_port_check: true}` to the service in its file"
        raise NotConverged(
            f"{format_failures(together(reasons))}\nIf the port is closed on purpose, {advice}"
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
