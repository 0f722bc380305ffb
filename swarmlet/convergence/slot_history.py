"""What `Convergence` remembers of a slot between evaluations: its progress, failures and crash loops."""

from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.convergence.results import Slot
from swarmlet.rules.tasks.crash_loops import CRASH_LOOP_SECONDS
from swarmlet.rules.tasks.slot_tasks import Phase, SlotTasks


@dataclass
class SlotHistory:
    """A slot's earlier progress and failures. A steady task is done, or served for the monitor time."""

    best_rank: float = -1
    """The most advanced task state that the slot has reached, plus 0.5 if it settled in that state."""
    best_since: float = 0
    troubled_since: float | None = None
    """Since when the wait timeout applies to the slot; None while it does not."""
    first_failure_at: float | None = None
    """Unlike `troubled_since`, this is not reset by a task that runs well for a while."""
    steady_task_id: str = ""
    """The last task that was seen running beyond the monitor time."""
    steady_seconds: float = 0
    """How long it was seen running. Its own times would mix the clocks of its node and of the leader."""
    has_recycled: bool = False
    """Whether a steady task has exited with 0, and the next one has become steady too.

    Queue workers exit after a number of jobs. Several of them may never be steady at the same time.
    """
    crashed_after_seconds: float = 0
    """How long the last steady task had run, if it crashed early during this wait."""
    forgiven: set[str] = field(default_factory=set)
    """The ids of the tasks that failed before a later task was steady."""

    def record_failures(self, slot_tasks: SlotTasks) -> list[pb.Task]:
        """Notes an early crash, and returns the failed tasks after which no other has run well."""
        past_ids = self.forgiven | slot_tasks.overcome
        failed = [task for task in slot_tasks.failures if task.id not in past_ids]
        has_ended = any(task.id == self.steady_task_id for task in failed)
        if has_ended and self.steady_seconds < CRASH_LOOP_SECONDS and not self._is_clean_exit(failed):
            self.crashed_after_seconds = self.steady_seconds
        return failed

    def is_recycling(self, slot: Slot, failed: list[pb.Task]) -> bool:
        """Whether the slot is only restarting after a clean exit, from which it has recovered before."""
        is_restarted = slot.phase is not Phase.GIVEN_UP and not slot.task.status.err
        return self.has_recycled and is_restarted and self._is_clean_exit(failed)

    def record_steady(self, slot: Slot, failed: list[pb.Task]) -> None:
        """Records that the slot's task has completed or run stably, so the `failed` tasks no longer count."""
        self.has_recycled |= self._is_clean_exit(failed)
        self.forgiven.update(task.id for task in failed)
        self.steady_task_id, self.steady_seconds = slot.task.id, slot.running_seconds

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

    def _is_clean_exit(self, failed: list[pb.Task]) -> bool:
        """Whether the only failure is that the last steady task has exited with 0."""
        ends = [(task.id, task.status.state) for task in failed]
        return ends == [(self.steady_task_id, pb.TASK_STATE_COMPLETE)]
