"""Replaces a slot's old task by a new one, while both are desired.

The old one goes on until the new one was ready for a moment. If it has to stop before the new one
starts (`Task.takes_place_of`: `placement.overlap` says so, or the node lacks room for both), it
goes on until the new one is prepared: an image that cannot be pulled then causes no downtime.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import is_starting, is_unhealthy, ready_since
from swarmlet.manager.allocator.requirements import is_allocated
from swarmlet.manager.orchestrator import restart
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.tasks import NodeFit, is_drained, is_over, time_of
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.placement.overlap import Act
from swarmlet.rules.slot_tasks import SlotTasks, age_order, ended_by_itself

OVERLAP_MAX = timedelta(seconds=10)
"""How long both run, at most, when no other slot waits for its turn in the update."""
LEAVE_WAIT_MAX = timedelta(minutes=2)
"""How long a task that has to leave its node serves on until its successor is ready elsewhere."""


def pair_of(s: PlanContext, slot: SlotTasks) -> tuple[pb.Task, pb.Task | None]:
    """The task that the slot is to have, and the one that may serve until then. One must be wanted up."""
    if len(slot.current) == 1 and not slot.outdated:
        return slot.current[0], None
    for task in slot.current:
        moving = next((other for other in slot.current if task.moves_from == other.id), None)
        if moving is not None:
            is_moved = s.is_healthy(task) and not s.is_updating
            return (task, moving if s.is_up(moving) else None) if is_moved else (moving, None)
    new, *others = slot.current or slot.outdated
    replaced = slot.outdated if slot.current else []
    serving = [t for t in replaced if s.is_up(t)]
    if slot.current or not s.is_rolling or s.awaits_first_batch:
        # Else the update is about to give the slot its new task: one is enough to serve until then.
        serving += (t for t in (*others, *replaced) if s.serves_while_leaving(t))
    old = next(iter(serving), None)
    if s.is_paused and slot.current and old is not None and s.is_up(old) and not _has_taken_over(s, new):
        # While the update is paused, its tasks do not replace one that serves.
        return old, None
    return new, old


def _has_taken_over(s: PlanContext, task: pb.Task) -> bool:
    serves = not is_starting(task) and not is_unhealthy(task) and s.is_healthy(task)
    return serves or restart.is_finally_complete(task)


def keeps_old_task(s: PlanContext, old: pb.Task, new: pb.Task, plan: ReconcilePlan) -> bool:
    """Whether the old task of a pair stays for now."""
    if restart.is_finally_complete(new):
        return False
    is_leaving = s.node_fit(old) is NodeFit.LEAVING
    if is_leaving and (new.takes_place_of or s.serves_while_leaving(new)):
        # If the old one has to stop first, it leaves a drained node at once. If both have to leave their
        # nodes, one is enough to serve until the next one runs.
        return False
    if not s.is_healthy(new) or is_unhealthy(new):
        return not is_leaving or _may_leave_later(s, new, plan)
    if not is_starting(new):
        overlap = max(s.overlap_min, min(s.monitor, OVERLAP_MAX)) if s.is_updating else SETTLE
        until = time_of(ready_since(new)) + overlap
        if is_over(until, overlap, s.now):
            return s.awaits_first_batch and not s.is_confirmed(new, plan)
        plan.requeue_at(until)
        return True
    if is_leaving:
        return _may_leave_later(s, new, plan)
    if new.status.state == pb.TASK_STATE_NEW and new.status.err and is_allocated(s.view, s.service):
        # The networks have no address for both. A rebalance is not worth a gap.
        return bool(new.moves_from)
    if not new.takes_place_of or not _is_prepared(s, new) or s.takeovers_left <= 0:
        return True
    if s.awaited_service:
        # The new task could not start yet.
        return True
    if not s.budget.allows(old):
        # Before the count: the takeover of another slot may be what the budget waits for.
        return True
    s.takeovers_left -= 1
    return False


def _may_leave_later(s: PlanContext, new: pb.Task, plan: ReconcilePlan) -> bool:
    until = time_of(new.created_at) + LEAVE_WAIT_MAX
    plan.requeue_at(until)
    # A drained node is emptied even if no other node can run its tasks.
    has_no_node = new.status.state == pb.TASK_STATE_PENDING and new.status.err
    return not has_no_node and not is_over(until, LEAVE_WAIT_MAX, s.now)


def _is_prepared(s: PlanContext, task: pb.Task) -> bool:
    return task.status.state >= pb.TASK_STATE_READY and restart.start_is_due(task, s.now)


def count_takeovers(s: PlanContext, slots: Iterable[SlotTasks]) -> None:
    """Sets how many more slots may now be without a running task because of an update.

    The update begins with no more slots at a time than that. But slots whose new image was missing when
    their turn came are all prepared at the moment when it is there.
    """
    changing = sum(_is_changing(s, slot) for slot in slots)
    s.takeovers_left = (s.update_config.parallelism or len(s.view.tasks)) - changing


def _is_changing(s: PlanContext, slot: SlotTasks) -> bool:
    # The new task may be of an update that this one has overtaken.
    new = next(iter(slot.current or slot.outdated), None)
    if new is None or any(s.is_up(task) for task in slot.outdated if task is not new):
        return False
    return bool(new.takes_place_of) and _is_prepared(s, new) and is_starting(new)


def may_be_joined(s: PlanContext, leaving: pb.Task, slot: SlotTasks) -> bool:
    """Whether a task that has to leave its node runs until its successor does, as in an update.

    Not after a successor has failed: the next ones are restarted as always. Nor while the task that it
    replaces still serves.
    """
    if not s.serves_while_leaving(leaving):
        return False
    node = s.view.nodes.get(leaving.node_id)
    is_evacuated = node is not None and is_drained(node, leaving.endpoint.spec)
    if s.stops_first(leaving, Act.MOVE if is_evacuated else Act.UPDATE):
        return False
    if any(task is not leaving and s.is_healthy(task) for task in slot.outdated):
        return False
    return not any(ended_by_itself(task) and age_order(task) > age_order(leaving) for task in slot.tasks)
