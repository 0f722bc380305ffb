"""Applies a task's restart policy on its own node, for the time in which that has no leader. Pure.

The leader says in advance which tasks may be restarted in place: see `Task.restart_permit`.
"""

from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.rules.tasks import restart_policy
from swarmlet.runtime.base import TaskFailed, TaskInterrupted

ABSENCE_SECONDS: Final = 5.0
"""How long a node has no leader before it restarts tasks. An election is over much sooner."""


class Crash(NamedTuple):
    """The end of a run that nobody has asked for."""

    at: datetime
    error: TaskFailed | None
    """None if the program has exited with 0."""


def may_restart(task: pb.Task, status: pb.TaskStatus, crash: Crash) -> bool:
    """Whether the task's permit and restart policy allow a restart. `status` is from before the crash."""
    has_been_ready = status.state == pb.TASK_STATE_RUNNING and not status.not_ready.is_starting
    # An interrupted task was stopped by hand, with its engine or with its host.
    if not task.HasField("restart_permit") or not has_been_ready or isinstance(crash.error, TaskInterrupted):
        return False
    policy = task.spec.restart_policy
    stamps = (*task.restart_permit.earlier_attempts, *status.restarts_in_place.crashed_at)
    attempts = [] if task.started_without else [stamp.ToDatetime(UTC) for stamp in stamps]
    is_covered = restart_policy.restarts_on_exit(policy, has_succeeded=crash.error is None)
    return is_covered and restart_policy.has_attempts_left(policy, attempts, crash.at)


def plan_restart(task: pb.Task, status: pb.TaskStatus, crash: Crash) -> tuple[timedelta, pb.RestartsInPlace]:
    """Returns the restart delay, and the record of the task's restarts with this one added."""
    policy, restarts = task.spec.restart_policy, deepcopy(status.restarts_in_place)
    before = restarts.in_a_row if restarts.crashed_at else task.restarts
    # The status has the time at which the run became Running.
    lifetime = timedelta() if restarts.is_starting else crash.at - status.timestamp.ToDatetime(UTC)
    restarts.in_a_row = restart_policy.restarts_in_a_row(before, lifetime, policy)
    restarts.last_error = str(crash.error or "ended after its start, with exit code 0")
    restarts.is_starting = True
    restarts.crashed_at.add().FromDatetime(crash.at)
    # The first crash stays, since it may have been within an update's monitor time.
    latest_count = min(max(policy.max_attempts, 1), restart_policy.CRASHES_MAX - 1)
    del restarts.crashed_at[1:-latest_count]
    return restart_policy.delay_before(restarts.in_a_row, policy), restarts
