"""Reads from the tasks of a slot how far its update is, and which task has failed. `rollout` acts on that."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, has_been_ready, is_ready, is_terminal, ready_since
from swarmlet.manager.orchestrator.actions import Wait
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.restart import start_is_due
from swarmlet.manager.orchestrator.stand_ins import absent_tasks
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK, NodeFit, is_over, time_of, was_assigned
from swarmlet.placement.overlap import STAND_IN_DELAY
from swarmlet.rules.services.readiness import is_overdue
from swarmlet.rules.tasks.restart_policy import crash_times
from swarmlet.rules.tasks.slot_tasks import (
    Progress,
    SlotTasks,
    ended_by_itself,
    has_failed,
    reached_running_at,
    waits_for_node,
)
from swarmlet.rules.tasks.waits import NO_NODE_SECONDS

NO_NODE_MAX = timedelta(seconds=NO_NODE_SECONDS)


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


def _classify(context: PlanContext, slot: SlotTasks) -> SlotUpdate:
    is_displaced, newest = lacks_node_anyway(context, slot), slot.newest
    unplaced = [] if is_displaced else [task for task in slot.recent if _has_no_node(context, task)]
    own = (task for task in slot.recent if is_of_update(context, task))
    failed = next((task for task in own if task in unplaced or fails_update(context, task)), None)
    if is_displaced:
        return SlotUpdate(slot, Progress.DONE, slot.current[0], failed=failed, has_no_capacity=True)
    if slot.current:
        return _classify_begun(context, slot, failed, [no_node_until(context, task) for task in unplaced])
    if slot.recent and ended_by_itself(newest) and _was_tried(context, newest):
        # The new task failed and is not restarted. The old task, if there still is one, keeps running.
        return SlotUpdate(slot, Progress.DONE, newest, True, ended_at(newest), failed)
    is_due = context.awaits_first_batch or (context.is_updating and is_of_update(context, newest))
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
            (earlier if ended_before_update(context, task) else reached).append(at)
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


def is_of_update(context: PlanContext, task: pb.Task) -> bool:
    """Whether a task that is up to date belongs to the present update.

    Changes such as scaling or a new label raise the spec version too, so one update can span several.
    """
    first = context.service.update_status.first_spec_version or context.service.spec_version.index
    return context.is_held_back or task.spec_version.index >= first


def _was_tried(context: PlanContext, ended: pb.Task) -> bool:
    """Whether the task ended in this update. If the update was resumed, only the time since then counts."""
    status = context.service.update_status
    if not is_of_update(context, ended) or status.state == pb.UPDATE_STATE_NONE:
        return False
    began = time_of(status.started_at)
    # A start time in the future was written by a clock that has been set back since.
    return ended_at(ended) >= began or began > context.now + CLOCK_SLACK


def fails_update(context: PlanContext, task: pb.Task) -> bool:
    """Whether a task that the update has given to a node counts as one of the update's failures."""
    if is_overdue(task, context.service) or _has_monitored_crash(context, task):
        return True
    if task.evicted and not is_terminal(task.status.state):
        # An evicted task fails only after it has drained and stopped. The update must not continue meanwhile.
        is_monitored = time_of(task.updated_at) - time_of(ready_since(task)) <= context.monitor
        return context.is_held_back or context.counts_all_crashes or is_monitored
    if not ended_by_itself(task) or context.is_done(task):
        return False
    if ended_before_update(context, task):
        # The user who resumed a paused update knew what had failed before.
        return False
    if context.is_held_back or not has_been_ready(task):
        # Canaries are monitored for as long as the update is held.
        return True
    if task.status.state == pb.TASK_STATE_FAILED and context.counts_all_crashes:
        return True
    return ended_at(task) - time_of(ready_since(task)) <= context.monitor


def _has_monitored_crash(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task's node has restarted it in place, after a crash that would have failed the update."""
    for crashed_at in crash_times(task):
        is_monitored = crashed_at - time_of(ready_since(task)) <= context.monitor
        is_counted = context.is_held_back or context.counts_all_crashes or is_monitored
        if is_counted and crashed_at >= time_of(context.service.update_status.started_at):
            return True
    return False


def ended_before_update(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task had ended when the update began, or was resumed."""
    began = time_of(context.service.update_status.started_at)
    return is_terminal(task.status.state) and ended_at(task) < began


def _has_no_node(context: PlanContext, task: pb.Task) -> bool:
    """Whether the new task has waited long enough for a node, or for an address."""
    return waits_for_node(task) and is_over(no_node_until(context, task), NO_NODE_MAX, context.now)


def no_node_until(context: PlanContext, task: pb.Task) -> datetime:
    """Returns the deadline after which a task without a node counts as a failure of the update."""
    since = max(time_of(task.created_at), time_of(context.service.update_status.started_at))
    # The scheduler does not look for a node while the task waits for one that may return.
    held = (time_of(absent.node_lost_at) + STAND_IN_DELAY for absent in absent_tasks(context.view, task))
    return max([since, *held]) + NO_NODE_MAX
