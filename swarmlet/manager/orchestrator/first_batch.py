"""The first batch of an update, which acts as its canary: which slots it has, and when it has passed.

No other slot is updated until the batch has stayed up for a moment. Slots that an earlier release has broken
come first, so that a series of bad releases costs no more replicas than one.
"""

from __future__ import annotations

from datetime import timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_ready
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.slot_updates import SlotUpdate, ended_before_update
from swarmlet.manager.orchestrator.tasks import has_elapsed
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.rules.tasks.slot_tasks import Progress, ended_by_itself, reached_running_at, waits_for_node

WAIT_MAX = timedelta(seconds=10)
"""The first batch has to stay up for the monitor time, but at most for this long."""


def members(context: PlanContext, slots: list[SlotUpdate]) -> list[SlotUpdate]:
    """Returns the slots of the first batch. Before it has started, returns those that may form it."""
    started = [slot for slot in slots if _has_started(slot)]
    serving = [slot for slot in slots if slot.progress is Progress.OUTDATED]
    idle = [slot for slot in slots if slot.progress is Progress.IDLE]
    broken = [slot for slot in idle if not context.spares(slot.task)]
    if started or broken:
        return [*started, *broken]
    unverified = [slot for slot in serving if not context.is_good(slot.task)]
    return unverified or [*idle[: context.update_config.parallelism or None], *serving]


def has_passed(context: PlanContext, slot: SlotUpdate, plan: ReconcilePlan) -> bool:
    """Whether a slot of the first batch no longer blocks the update. A tolerated failure counts as passed."""
    if not _has_started(slot):
        return False
    if slot.failed is not None or not slot.slot.current:
        return True
    wait = min(context.monitor, WAIT_MAX)
    attempts = (task for task in slot.slot.attempts() if not ended_before_update(context, task))
    return any(has_stayed_up(context, task, wait, plan) for task in attempts)


def has_stayed_up(context: PlanContext, task: pb.Task, duration: timedelta, plan: ReconcilePlan) -> bool:
    """Whether the task was ready for the duration, or has completed. Requeues if it is too early."""
    if context.is_done(task):
        return True
    since = reached_running_at(task)
    if since is None:
        return False
    if ended_by_itself(task):
        return ended_at(task) - since > duration
    is_serving = is_ready(task) and context.is_viable(task)
    return is_serving and has_elapsed(since, duration, context.now, plan) and context.is_confirmed(task, plan)


def _has_started(slot: SlotUpdate) -> bool:
    """Whether the slot has got the new revision, and can show whether that revision works."""
    if slot.progress in (Progress.OUTDATED, Progress.IDLE) or slot.has_no_capacity:
        return False
    if not slot.slot.current:
        return ended_by_itself(slot.task)
    # An added replica may find room only after other replicas have been updated.
    return slot.is_replaced or not waits_for_node(slot.task)
