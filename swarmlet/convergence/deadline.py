"""A command's own timeout: ends the wait for a rollout that makes no progress, which itself continues."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_running
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.convergence.results import REQUEUE_SECONDS, ConvergenceStatus, GaveUp, NotConverged
from swarmlet.convergence.stopwatch import SlotTimer
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.rollouts.replicas import ROLLING, Slot
from swarmlet.rules.services.budget import describe_wait
from swarmlet.rules.tasks.slot_tasks import Key, Phase, has_closed_ports, slot_of
from swarmlet.rules.tasks.task_errors import format_failures, together

SLOW_SECONDS = 10.0
RETRY_NOTICE_SECONDS = 1.0
"""How long the leader gets to tolerate failed tasks whose restart delay outlasts the timeout."""


class Deadline:
    """Times the progress of one service's slots. `step_of` describes what a task waits for."""

    def __init__(self, timeout: WaitTimeout, step_of: Callable[[pb.Task], str]) -> None:
        self._timeout = timeout
        self._step_of = step_of
        self._timers: defaultdict[Key, SlotTimer] = defaultdict(SlotTimer)
        self._step: str | None = None
        self._stalled_since: float | None = None
        self._delayed_since: float | None = None
        self.progress_at = 0.0

    def note_step(self, step: str, now: float) -> None:
        """Restarts the timeout if the rollout has reached another step."""
        if step != self._step:
            self._step, self.progress_at = step, now

    def track(self, status: ConvergenceStatus, now: float, *, must_complete: bool) -> None:
        """Records each slot's progress, and stores in `slot.slow_step` why one is stuck."""
        timeout, is_rolling = self._timeout, status.service.update_status.state in ROLLING
        for key, slot in status.slots.items():
            timer = self._timers[key]
            if slot.is_settled or slot.is_done or slot.is_serving:
                # The monitor time ends by itself, but work that must complete may hang.
                is_troubled = (
                    must_complete and not slot.is_done and timeout.is_for_all and not timeout.spares_work
                )
            else:
                is_unassigned = slot.task.status.state < pb.TASK_STATE_PREPARING
                is_troubled = bool(slot.trouble) or timeout.is_for_all or is_unassigned
            timer.record_trouble(now, is_troubled=is_troubled, is_failing=bool(slot.failures))
            if is_troubled and not is_rolling and any(map(has_closed_ports, slot.failures)):
                # The failed task's node has already waited for the port.
                timer.troubled_since = timer.best_since
            if timer.record_progress(slot, now):
                self.progress_at = now
            slow_seconds = (
                2 * REQUEUE_SECONDS if is_running(slot.task) and not slot.is_serving else SLOW_SECONDS
            )
            if not slot.is_up and now - timer.best_since >= slow_seconds:
                slot.slow_step = self._step_of(slot.task)

    def check_retries(self, status: ConvergenceStatus, now: float, wall_seconds: float) -> None:
        """Raises NotConverged if only failed tasks are awaited, whose restart delay outlasts the timeout."""
        unsettled = [slot for slot in status.slots.values() if not slot.is_settled]
        is_final = len(status.slots) == status.total and status.service.update_status.state not in ROLLING
        is_late = (
            is_final
            and unsettled
            and all(self._is_retried_too_late(slot, wall_seconds) for slot in unsettled)
        )
        if not is_late or is_job(status.service.spec.mode):
            self._delayed_since = None
        elif self._delayed_since is None:
            self._delayed_since = now
        elif now - self._delayed_since >= RETRY_NOTICE_SECONDS:
            raise NotConverged(format_failures(together((slot.name, slot.trouble) for slot in unsettled)))

    def check(self, status: ConvergenceStatus, tasks: Sequence[pb.Task], now: float, *, is_new: bool) -> None:
        """Raises GaveUp after too long without progress. `is_new` is that of the error."""
        service, wait = status.service, status.service.budget_wait
        if not wait.is_stalled:
            # In a budget group, other services' progress changes the reason, and restarts the timeout.
            self.note_step(wait.reason, now)
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        since = min(self._troubled_since(status), default=math.inf)
        if since == math.inf and (_lacks_tasks(status, tasks) or self._awaits_only_leader(status)):
            since = self.progress_at
        if now - max(since, self.progress_at) < self._timeout.seconds:
            return
        whole = [f"service {service.spec.name}"]
        unsettled = (slot for slot in status.slots.values() if not slot.is_settled)
        reasons: Mapping[str, Sequence[str]]
        reasons = together((slot.name, slot.trouble or self._step_of(slot.task)) for slot in unsettled)
        if wait.reason:
            # Blame the disruption budget, not the tasks that are prepared and only wait for it.
            reasons = {**status.troubles, describe_wait(wait): whole}
        elif (update_wait := service.update_status.wait).is_stall:
            reasons = {" ".join(update_wait.reasons): whole}
        is_short = len(status.slots) < status.total
        other = "its tasks have not been created" if is_short else "a node has yet to report its task"
        reasons = reasons or status.troubles or {status.unpublished or other: whole}
        raise GaveUp(service.spec.name, reasons, self._timeout, is_new=is_new)

    def _is_retried_too_late(self, slot: Slot, wall_seconds: float) -> bool:
        # This machine's clock may be behind the leader's.
        now = max(wall_seconds, slot.task.created_at.seconds)
        return bool(slot.trouble) and slot.task.start_after.seconds - now > self._timeout.seconds

    def _troubled_since(self, status: ConvergenceStatus) -> Iterator[float]:
        """Yields the start of the wait timeout for a stalled budget, and for each slot that it covers."""
        if self._stalled_since is not None:
            yield self._stalled_since
        excused_until = self.progress_at + _excused_seconds(status)
        for key, slot in status.slots.items():
            if (since := self._timers[key].troubled_since) is not None:
                yield max(since, excused_until) if slot.is_excused else since

    def _awaits_only_leader(self, status: ConvergenceStatus) -> bool:
        """Whether the user's own timeout applies although all slots have settled, and no update runs."""
        is_timed = self._timeout.is_for_all and status.service.update_status.state not in ROLLING
        return is_timed and bool(status.slots) and all(slot.is_settled for slot in status.slots.values())


def _excused_seconds(status: ConvergenceStatus) -> float:
    """How long after the last progress the wait timeout starts for excused slots.

    It does not start while a task that has a node is on its way: that task's own limit applies. It does start
    after an update's delay, since the update may be stuck at an excused slot.
    """
    unsettled = (slot for slot in status.slots.values() if not slot.is_settled)
    if any(not slot.awaits_node and slot.phase is not Phase.GIVEN_UP for slot in unsettled):
        return math.inf
    service = status.service
    config = service.spec.rollback_config if is_rolling_back(service) else service.spec.update_config
    return config.delay_ns / 1e9 if service.update_status.state in ROLLING else 0


def _lacks_tasks(status: ConvergenceStatus, tasks: Sequence[pb.Task]) -> bool:
    """Whether the cluster has not created all tasks."""
    if is_job(status.service.spec.mode) and status.slots:
        return False
    serving = set(map(slot_of, filter(is_running, tasks)))
    return bool(status.total and status.note) or len(serving | status.slots.keys()) < status.total
