"""Reads from the tasks of a slot how far its update is, and which task has failed. `rollout` acts on that."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_ready, is_terminal
from swarmlet.manager.orchestrator.actions import Act, Wait
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.restart import start_is_due
from swarmlet.manager.orchestrator.tasks import NodeFit, was_assigned
from swarmlet.manager.orchestrator.verdicts import fails_update, has_no_node, no_node_until, verdict_edit
from swarmlet.rules.tasks.slot_tasks import (
    Progress,
    SlotTasks,
    ended_by_itself,
    has_failed,
    reached_running_at,
    waits_for_node,
)


@dataclass
class SlotUpdate:
    """One slot, with its progress in the update."""

    slot: SlotTasks
    progress: Progress
    task: pb.Task
    """The slot's new task, or else the task that the update will replace."""
    is_replaced: bool = False
    """Whether the slot had a task of another revision before."""
    reached_at: datetime | None = None
    """When a new task was first ready in the slot, or failed to be."""
    failed: pb.Task | None = None
    """The slot's first task that counts as a failure of this update."""
    replaced: pb.Task | None = None
    """The old task, if it still runs although the new one does too, or has completed."""
    has_no_capacity: bool = False
    """Whether the slot's task has no node, for another cause than the update: see `lacks_node_anyway`."""
    is_tried_again: bool = False
    """Whether new tasks ran or ended in the slot before the update was resumed, but none has since."""
    waits: Sequence[Wait] = ()
    """What `slot.slot_actions` waits for in this plan."""


def classify_slot(context: PlanContext, slot: SlotTasks, waits: Sequence[Wait] = ()) -> SlotUpdate:
    """Returns the slot's progress in the update, with when a new task was ready and which has failed."""
    update = _classify(context, slot)
    update.waits = waits
    return update


def verdict_actions(context: PlanContext, slots: Sequence[SlotUpdate]) -> Iterator[Act]:
    """Yields the actions that store the verdicts on the slots' new tasks."""
    for slot in slots:
        task = slot.failed or slot.task
        is_judged = slot.progress is Progress.DONE or slot.failed is not None
        if (
            is_judged
            and context.owns(task)
            and (edit := verdict_edit(context, task, has_failed=task is slot.failed))
        ):
            yield Act(f"judge {task.name}", edit)


def _classify(context: PlanContext, slot: SlotTasks) -> SlotUpdate:
    is_displaced, newest = lacks_node_anyway(context, slot), slot.newest
    unplaced = [] if is_displaced else [task for task in slot.recent if has_no_node(context, task)]
    own = filter(context.owns, slot.recent)
    failed = next((task for task in own if task in unplaced or fails_update(context, task)), None)
    if is_displaced:
        return SlotUpdate(slot, Progress.DONE, slot.current[0], failed=failed, has_no_capacity=True)
    if slot.current:
        return _classify_begun(context, slot, failed, [no_node_until(context, task) for task in unplaced])
    if slot.recent and ended_by_itself(newest) and context.owns(newest) and context.rollout.has_updated:
        # The new task failed and is not restarted. The old task, if there still is one, keeps running.
        return SlotUpdate(slot, Progress.DONE, newest, True, ended_at(newest), failed)
    is_due = context.awaits_first_batch or (context.is_updating and context.rollout.adopts_tasks)
    has_ended = has_failed(newest) or (ended_by_itself(newest) and not context.is_done(newest))
    if slot.recent and not slot.outdated and is_due and has_ended:
        # The slot ran out of restarts before the update was resumed. A retry here costs no good replica.
        return SlotUpdate(slot, Progress.IDLE, newest)
    return SlotUpdate(slot, slot.progress(context.is_viable), (slot.outdated or [slot.last])[0])


def _classify_begun(
    context: PlanContext, slot: SlotTasks, failed: pb.Task | None, reached: list[datetime]
) -> SlotUpdate:
    """Classifies a slot that has a new task. `reached` says when new tasks gave up waiting for a node."""
    new, attempts = slot.current[0], slot.attempts(context.is_viable)
    earlier: list[datetime] = []
    for task in attempts:
        if (at := reached_running_at(task)) is not None:
            (earlier if context.has_left_behind(task) else reached).append(at)
    has_only_failed = bool(earlier) and not reached and not any(map(context.is_done, attempts))
    is_tried_again = slot.is_replaced and has_only_failed
    is_delayed = is_terminal(new.status.state) or not start_is_due(new, context.now)
    if is_tried_again and is_delayed and context.is_updating and not slot.outdated:
        # The user has asked for another attempt, and the restart delay may be a day.
        return SlotUpdate(slot, Progress.IDLE, new)
    old = next(filter(context.is_up, slot.outdated), None)
    progress = Progress.DONE if reached or earlier else slot.progress(context.is_viable)
    if is_tried_again and old is not None:
        # The earlier attempts have left the old task in place, so the slot is still to be changed.
        progress = Progress.CHANGING
    replaced = old if context.is_done(new) or (is_ready(new) and context.is_viable(new)) else None
    reached_at = min(reached or earlier, default=None)
    return SlotUpdate(
        slot, progress, new, slot.is_replaced, reached_at, failed, replaced, False, is_tried_again
    )


def lacks_node_anyway(context: PlanContext, slot: SlotTasks) -> bool:
    """Whether the slot's new task waits for a node, and the update is not the cause.

    That is so if the slot had no node when the update reached it, or if its node was lost or drained. Such a
    slot neither fails the update nor blocks it.
    """
    if not slot.current or not waits_for_node(slot.current[0]):
        return False
    if any(was_assigned(old) and context.is_viable(old) for old in slot.outdated):
        return False
    if placed := list(filter(was_assigned, slot.recent)):
        # The revision had a node, and did not lose it by a failure of its own.
        return placed[-1].status.state != pb.TASK_STATE_REJECTED and not ended_by_itself(placed[-1])
    if not slot.is_replaced:
        return False
    old = slot.tasks[-len(slot.recent) - 1]
    # The marks outlast the return of the node, which the scheduler may not have seen yet.
    has_left = old.HasField("node_lost_at") or old.HasField("drain")
    return has_left or not was_assigned(old) or context.node_fit(old) is NodeFit.LOST
