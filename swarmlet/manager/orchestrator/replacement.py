"""Replaces a slot's old task by a new one, while both are desired.

The old task keeps running until the new task has been ready for a moment. Sometimes the old task has to stop
first (`Task.takes_place_of`), because `placement.overlap` requires it or the node lacks resources for both.
It then runs until the new task is prepared, so an image that cannot be pulled causes no downtime.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum, auto

from swarmlet.api import pb
from swarmlet.api.taskstate import is_starting, is_unhealthy, ready_since
from swarmlet.manager.allocator.requirements import is_allocated, lacks_further_network
from swarmlet.manager.orchestrator import restart
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.tasks import NodeFit, has_elapsed, is_over, time_of
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.placement.overlap import Act
from swarmlet.rules.tasks.slot_tasks import SlotTasks, ended_by_itself, successors_of

OVERLAP_MAX = timedelta(seconds=10)
"""The longest time that an old task runs beside its ready successor, if no other slot awaits its update."""
LEAVE_WAIT_MAX = timedelta(minutes=2)
"""How long a task that has to leave its node keeps serving while its successor is not ready."""


class Handover(Enum):
    """When an old task stops, by the state of its successor."""

    AT_ONCE = auto()
    WHEN_PREPARED = auto()
    WHEN_READY = auto()


def pair_of(context: PlanContext, slot: SlotTasks) -> tuple[pb.Task, pb.Task | None]:
    """Returns the task that the slot keeps, and the old task that may serve meanwhile, if any.

    The slot must have at least one task that is desired up.
    """
    if len(slot.current) == 1 and not slot.outdated:
        return slot.current[0], None
    for task in slot.current:
        moving = next((other for other in slot.current if task.moves_from == other.id), None)
        if moving is not None:
            is_moved = context.is_viable(task) and not context.is_updating
            if not is_moved:
                return moving, None
            return task, (moving if context.is_up(moving) or context.serves_while_leaving(moving) else None)
    current, replaced = slot.current, slot.outdated if slot.current else []
    if not current and any(map(context.has_old_secret, slot.outdated)):
        # Behind canaries, a task with a new secret takes over, although its revision is outdated too.
        current = [task for task in slot.outdated if not context.has_old_secret(task)]
        replaced = list(filter(context.has_old_secret, slot.outdated)) if current else []
    new, *others = current or slot.outdated
    serving = [task for task in replaced if context.is_up(task)]
    if slot.current or not context.is_rolling or context.is_paced:
        # Otherwise the update is about to create the slot's new task, and one old task suffices until then.
        serving += (task for task in (*others, *replaced) if context.serves_while_leaving(task))
    old = next(iter(serving), None)
    if (
        context.is_paused
        and current
        and old is not None
        and context.is_up(old)
        and not _has_taken_over(context, new)
    ):
        # While the update is paused, a new task does not replace an old task that serves.
        return old, None
    return new, old


def _has_taken_over(context: PlanContext, task: pb.Task) -> bool:
    """Whether a new task has finished starting and is healthy, or has completed for good."""
    serves = not is_starting(task) and not is_unhealthy(task) and context.is_viable(task)
    return serves or context.is_done(task)


def keeps_old_task(context: PlanContext, old: pb.Task, new: pb.Task, plan: ReconcilePlan) -> bool:
    """Whether the old task keeps running for now, while the new task replaces it. May requeue the plan.

    If the old task is to stop so that a prepared task can start, this decrements `context.takeovers_left`,
    the number of such stops that the update's parallelism still allows.
    """
    if context.is_done(new):
        return False
    is_leaving = context.node_fit(old) is NodeFit.LEAVING
    if is_leaving and context.serves_while_leaving(new):
        # Both tasks have to leave their nodes. The new task alone serves until its own successor runs.
        return False
    if is_leaving and context.is_drained(old) and ended_by_itself(new) and _is_overdue(context, old):
        # Otherwise each restart of a failing update would renew the wait.
        return False
    if is_leaving and new.takes_place_of:
        # `drain` allows the stop once the new task is prepared.
        is_held = context.is_drained(old) and not old.drain.may_stop
        lacks_address = new.status.state == pb.TASK_STATE_NEW and new.status.err
        return is_held and not lacks_address and _may_leave_later(context, new, plan)
    if not context.is_viable(new) or is_unhealthy(new):
        return not is_leaving or _may_leave_later(context, new, plan)
    if not is_starting(new):
        overlap = (
            max(context.overlap_min, min(context.monitor, OVERLAP_MAX)) if context.is_updating else SETTLE
        )
        if has_elapsed(time_of(ready_since(new)), overlap, context.now, plan):
            return context.awaits_first_batch and not context.is_confirmed(new, plan)
        return True
    if is_leaving:
        return _may_leave_later(context, new, plan)
    if (
        new.status.state == pb.TASK_STATE_NEW
        and new.status.err
        and is_allocated(context.view, context.service)
    ):
        # The networks lack addresses for both tasks, so the old task stops first. A rebalance is not worth
        # that downtime, and the stop is of no use if it frees no address where one is needed.
        return bool(new.moves_from) or lacks_further_network(context.view, new, old)
    if not new.takes_place_of or not _is_prepared(context, new) or context.takeovers_left <= 0:
        return True
    if context.awaited_service:
        # The new task could not start yet.
        return True
    if not context.budget.allows(old):
        # Return without using up a takeover: the budget may be waiting for another slot's takeover.
        return True
    context.takeovers_left -= 1
    return False


def _may_leave_later(context: PlanContext, new: pb.Task, plan: ReconcilePlan) -> bool:
    """Whether a task that must leave its node may keep running while its successor `new` starts.

    False if no node was found for `new`, or LEAVE_WAIT_MAX after `new` was created. Requeues the plan for
    that deadline.
    """
    # A drained node is emptied even if no other node can run its tasks.
    has_no_node = new.status.state == pb.TASK_STATE_PENDING and new.status.err
    return not (has_elapsed(time_of(new.created_at), LEAVE_WAIT_MAX, context.now, plan) or has_no_node)


def _is_overdue(context: PlanContext, old: pb.Task) -> bool:
    """Whether the task's turn in a drain came more than LEAVE_WAIT_MAX ago."""
    stored = context.view.tasks.get(old.id) or old
    turn_at = context.clock.time_of(stored, stored.drain.turn_at)
    return is_over(turn_at + LEAVE_WAIT_MAX, LEAVE_WAIT_MAX, context.now)


def _is_prepared(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task has reached the state READY, and its restart delay is over."""
    return task.status.state >= pb.TASK_STATE_READY and restart.start_is_due(task, context.now)


def count_takeovers(context: PlanContext, slots: Iterable[SlotTasks]) -> None:
    """Sets `context.takeovers_left`: how many more old tasks may now stop before their successors run.

    The rollout already limits how many slots it begins at a time. But if the new image was missing, many
    slots may be waiting for it, and all their tasks become prepared at once when the image appears.
    """
    changing = sum(_is_changing(context, slot) for slot in slots)
    context.takeovers_left = (context.update_config.parallelism or len(context.view.tasks)) - changing


def _is_changing(context: PlanContext, slot: SlotTasks) -> bool:
    """Whether the slot is amid a stop-first takeover: no old task is up, and the new task is starting."""
    # The new task may belong to an update that the current update has superseded.
    new = next(iter(slot.current or slot.outdated), None)
    if new is None or any(context.is_up(task) for task in slot.outdated if task is not new):
        return False
    # A task that was not ready in time has failed, although it keeps running.
    is_on_its_way = is_starting(new) and not new.status.not_ready.is_overdue
    return bool(new.takes_place_of) and _is_prepared(context, new) and is_on_its_way


def handover_of(context: PlanContext, leaving: pb.Task, slot: SlotTasks) -> Handover:
    """Returns when a task stops that has ended or cannot stay on its node, and gets a successor now.

    It stops at once after a successor has failed: later successors are ordinary restarts. It also does while
    its own predecessor still serves.
    """
    if not context.serves_while_leaving(leaving):
        return Handover.AT_ONCE
    if any(task is not leaving and context.is_viable(task) for task in slot.outdated):
        return Handover.AT_ONCE
    if _has_failed_successor(context, leaving, slot):
        return Handover.AT_ONCE
    is_drained = context.is_drained(leaving)
    if not context.stops_first(leaving, Act.MOVE if is_drained else Act.UPDATE):
        return Handover.WHEN_READY
    return Handover.WHEN_PREPARED if is_drained and leaving.drain.HasField("turn_at") else Handover.AT_ONCE


def _has_failed_successor(context: PlanContext, leaving: pb.Task, slot: SlotTasks) -> bool:
    """Whether a successor has failed, and no release, rollback or resumed update has followed."""
    failed = filter(ended_by_itself, successors_of(leaving, slot.tasks))
    if not context.revision.is_outdated(leaving):
        # An automatic rollback keeps the start time of the update that it undoes.
        failed = filter(lambda task: not context.revision.is_outdated(task), failed)
    began = time_of(context.service.update_status.started_at)
    return any(time_of(task.created_at) > began for task in failed)
