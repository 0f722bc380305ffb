"""Builds ended and pending tasks, and reads the problems that they cause."""

from datetime import timedelta

from swarmlet.api import pb
from tests.builders import NOW, a_task


def titles(problems):
    """Maps each problem's title to the titles of its consequences."""
    return {problem.title: [effect.title for effect in problem.consequences] for problem in problems}


def with_status(service, task, *, seconds, error="", waits_for=""):
    """Sets the task's spec version to the service's, its times to NOW plus `seconds`, and its error."""
    task.spec_version.CopyFrom(service.spec_version)
    task.created_at.FromDatetime(NOW + timedelta(seconds=seconds))
    task.status.timestamp.CopyFrom(task.created_at)
    task.status.err, task.status.pending_reason = error, waits_for
    return task


def ended(service, node, state=pb.TASK_STATE_RUNNING, *, slot=1, error="node down: heartbeat failure"):
    task = a_task(service, slot, state, desired=pb.TASK_STATE_SHUTDOWN, node_id=node.id)
    return with_status(service, task, seconds=1, error=error)


def pending(service, *, slot=1, error="no suitable node", waits_for="constraints"):
    task = a_task(service, slot, pb.TASK_STATE_PENDING)
    return with_status(service, task, seconds=2, error=error, waits_for=waits_for)
