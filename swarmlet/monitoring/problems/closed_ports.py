"""The problem of a service whose tasks accept no connections at their expected ports. Pure."""

from collections.abc import Collection
from dataclasses import replace

from swarmlet.monitoring.problems.detection import CRITICAL, LATE_REASON, WARNING, Problem
from swarmlet.monitoring.rows import FAILS_HEALTH_CHECK, Row
from swarmlet.rules.tasks.task_errors import format_failures, together

_ADVICE = "Make the program listen on 0.0.0.0, or correct the route's port."


def with_closed_ports(
    other_problem: Problem | None, service: Row, tasks: Collection[Row], now: float
) -> Problem | None:
    """Adds closed ports to the reason of the service's problem.

    Without another problem, running tasks that are not ready are one of their own.
    """
    not_ready = _not_ready_problem(service, tasks, now)
    # The news of a past rollback must not hide a present fault.
    if not_ready is not None and (other_problem is None or other_problem.cause_id.startswith("rollback ")):
        return not_ready
    if not_ready is not None and other_problem is not None:
        lines = [
            line
            for line in not_ready.reason.splitlines()
            if line.partition(": ")[2] not in other_problem.reason
        ]
        severity = CRITICAL if not_ready.severity == CRITICAL else other_problem.severity
        return replace(
            other_problem, severity=severity, reason="\n".join([other_problem.reason, *lines]).strip()
        )
    closed = [task for task in tasks if "closedPorts" in task and task["desired"] == "running"]
    if other_problem is not None:
        reason = next((task["closedPorts"] for task in closed), "")
        if reason and other_problem.reason == LATE_REASON:
            return replace(
                other_problem, reason=reason, advice=_ADVICE, cause_id="ports", evidence=None, group=None
            )
        return (
            other_problem
            if reason in other_problem.reason
            else replace(other_problem, reason=f"{other_problem.reason}\n{reason}".strip())
        )
    task = next((task for task in closed if task["state"] == "running" and "notReady" not in task), None)
    if task is None:
        return None
    title = f"{service['name']} does not answer at the port of its route"
    reason = task["closedPorts"]
    return Problem(WARNING, "service", service["id"], title, reason, task["since"], _ADVICE, cause_id="ports")


def _not_ready_problem(service: Row, tasks: Collection[Row], now: float) -> Problem | None:
    """Returns a problem if running tasks have not been ready for longer than their grace period."""
    running = [
        task for task in tasks if task["state"] == task.get("desired") == "running" and "oneOff" not in task
    ]
    unready = [task for task in running if "notReady" in task]
    late = [task for task in unready if now - task["notReady"]["since"] >= task["notReady"]["graceSeconds"]]
    if not late:
        return None
    name, ready = service["name"], len(running) - len(unready)
    title = f"{name} has {ready} of {len(running)} ready" if ready else f"{name} no longer answers"
    reasons = sorted(
        (f"{name}.{task.get('slot') or task['node']}", task["notReady"]["reason"]) for task in late
    )
    remedy = (
        f'See "swarmlet service logs {name}"; "swarmlet service restart {name}" replaces its tasks. '
        f'If this is intended, as in a standby, run "swarmlet service update --no-port-check {name}".'
    )
    if all(reason == FAILS_HEALTH_CHECK for _, reason in reasons):
        title = f"{name} has {ready} of {len(running)} ready"
        remedy = (
            f'"swarmlet service ps --no-trunc {name}" shows what the check has printed. '
            "Unhealthy tasks are replaced one at a time."
        )
    since = min(task["notReady"]["since"] for task in late)
    reason = format_failures(together(reasons))
    severity = WARNING if ready else CRITICAL
    return Problem(severity, "service", service["id"], title, reason, since, remedy, cause_id="ports")
