"""What a waiting command measures with its own clock: how long tasks run, and how long a slot is stuck."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.rules.rollouts.replicas import Slot


class RunningTimes:
    """For how long tasks have run. The wall clock counts only for tasks that ran before they were seen."""

    def __init__(self, *, wall_clock: Callable[[], float] = time.time) -> None:
        self.wall_clock = wall_clock
        self._up_since: dict[str, float] = {}
        self._seen_starting: set[str] = set()

    def observe(self, task: pb.Task) -> None:
        if task.status.state < pb.TASK_STATE_RUNNING:
            self._seen_starting.add(task.id)

    def restart(self, task: pb.Task, now: float) -> None:
        """Counts the task's time from `now`."""
        self._up_since[task.id] = now

    def seconds(self, task: pb.Task, now: float) -> float:
        """Returns how long a running task has run. `now` is a monotonic time."""
        if task.id not in self._up_since:
            ran = 0.0
            if task.id not in self._seen_starting and task.HasField("running_since"):
                ran = self.wall_clock() - task.running_since.ToMicroseconds() / 1e6
            self._up_since[task.id] = now - max(0.0, ran)
        return now - self._up_since[task.id]


@dataclass
class SlotTimer:
    """When a slot has last made progress, and since when the wait timeout applies to it."""

    best_rank: float = -1
    """The most advanced task state that the slot has reached, plus 0.5 if it settled in that state."""
    best_since: float = 0
    troubled_since: float | None = None
    """Since when the wait timeout applies to the slot; None while it does not."""
    first_failure_at: float | None = None
    """Unlike `troubled_since`, this is not reset by a task that runs well for a while."""

    def record_trouble(self, now: float, *, is_troubled: bool, is_failing: bool) -> None:
        """Starts the slot's wait timeout if it has an error or is too slow (`is_troubled`); else clears it.

        The timeout counts from the slot's first failure, if any: the first call with `is_failing`.
        """
        if not is_troubled:
            self.troubled_since = None
        elif self.troubled_since is None:
            self.troubled_since = now if self.first_failure_at is None else self.first_failure_at
        if is_failing and self.first_failure_at is None:
            self.first_failure_at = now

    def record_progress(self, slot: Slot, now: float) -> bool:
        """Records how far the slot has come, and returns whether that is farther than ever before."""
        state = slot.task.status.state
        has_ended = is_terminal(state) and not slot.is_done
        rank = 0 if has_ended else state + 0.5 * slot.is_settled
        if rank <= self.best_rank:
            return False
        self.best_rank, self.best_since = rank, now
        return True
