"""Stores why an update waits, and pauses one that has stalled.

An update may wait for a time, or for something outside the orchestrator, such as a node, a pull or a missing
replica, however long that takes. Any other wait is a stall, and nothing promises that it ends.
"""

import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_ready, is_ready, is_running
from swarmlet.manager.orchestrator.actions import Act, Action, Wait, wait_for
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.slot_updates import SlotUpdate
from swarmlet.manager.orchestrator.tasks import time_of
from swarmlet.manager.orchestrator.update_events import send
from swarmlet.manager.orchestrator.verdicts import no_node_until
from swarmlet.rules.services import updates
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import waits_for_node
from swarmlet.rules.tasks.waits import stopping_tasks, wait_of

STALL_MAX = timedelta(minutes=10)
"""How long an update may be stalled without making progress."""
STALL_REPORTED_AFTER = timedelta(minutes=2)
STORED_AFTER = timedelta(seconds=1)
"""A shorter wait is not stored: each step of each task would cost a write."""
REASONS_MAX = 3


def waits_of(context: PlanContext, slot: SlotUpdate) -> list[Wait]:
    """Returns what a slot that holds the update back waits for; at least one wait."""
    task = slot.slot.awaited or slot.task
    name = task.name if task.slot else task.service_name
    since = max(time_of(other.updated_at) for other in slot.slot.tasks)
    if wait := wait_of(task, stopping_tasks(slot.slot.tasks), context.view.hostname):
        # Only the orchestrator lets a prepared task start.
        is_stall = wait.is_routine and is_desired_ready(task) and task.status.state == pb.TASK_STATE_READY
        until = no_node_until(context, task) if waits_for_node(task) else context.now
        overdue_at = None if wait.stalled_at == math.inf else datetime.fromtimestamp(wait.stalled_at, UTC)
        return [
            *slot.waits,
            Wait(wait.sentence(name), since, until if until > context.now else None, is_stall, overdue_at),
        ]
    if task.evicted:
        return [Wait(f"{name} is unhealthy, and is being stopped.", since)]
    if is_running(task) and not is_ready(task):
        cause = (task.status.health_error or task.status.not_ready.reason).strip().rstrip(".")
        return [*slot.waits, Wait(f"{name} is not ready: {cause}.", since, is_stall=True)]
    return [*slot.waits, Wait()]


def wait_actions(context: PlanContext, actions: Sequence[Action], has_slot_acted: bool) -> list[Action]:
    """Returns the actions that store what the update's `actions` wait for, or pause it after a stall."""
    status = context.service.update_status
    if status.state == pb.UPDATE_STATE_HELD and not context.service.gate.rotated_secrets:
        return []
    if any(isinstance(action, Act) for action in actions):
        return [send(context, updates.Waiting())] if status.HasField("wait") or status.stalled_ns else []
    waits = [action for action in actions if isinstance(action, Wait) and action.reason]
    waits = waits or [Wait("No task is on its way.", _changed_at(context, has_slot_acted), is_stall=True)]
    is_stall = all(wait.is_stall for wait in waits)
    waits = [wait for wait in waits if wait.is_stall == is_stall]
    brief = [wait.since and wait_for("", wait.since, STORED_AFTER, context.now) for wait in waits]
    lasting = [
        wait
        for wait, timer in zip(waits, brief, strict=True)
        if not timer or wait.reason in status.wait.reasons
    ]
    stored = _stored_wait(context, lasting, is_stall)
    timers: list[Action] = [timer for timer in brief if timer]
    stalled_for = timedelta_from_ns(status.stalled_ns)
    if status.wait.is_stall:
        stalled_for += max(context.now - time_of(status.wait.since), timedelta(0))
    if is_stall and lasting and stalled_for >= STALL_MAX:
        # The stall may have ended while there was no leader.
        tasks = filter(is_running, context.view.tasks.find("service", context.service.id))
        if reports := list(filter(None, map(context.wait_for_report, tasks))):
            return [*reports]
        message = f"{context.service.spec.name}: no progress for 10 minutes. {waits[0].reason.rstrip('.')}"
        awaits_budget = any(wait.budget for wait in waits)
        return [send(context, updates.TaskFailed(message, awaits_budget=awaits_budget))]
    if (stored.reasons, stored.is_stall) != (status.wait.reasons, status.wait.is_stall):
        return [send(context, updates.Waiting(stored if lasting else None, stalled_for)), *timers]
    return [*timers, Wait(until=context.now + STALL_MAX - stalled_for)] if status.wait.is_stall else timers


def _changed_at(context: PlanContext, has_slot_acted: bool) -> datetime | None:
    """Returns when a task of the service last changed, this plan included; None if it has no task."""
    tasks = context.view.tasks.find("service", context.service.id)
    return context.now if has_slot_acted else max((time_of(task.updated_at) for task in tasks), default=None)


def _stored_wait(context: PlanContext, waits: Sequence[Wait], is_stall: bool) -> pb.UpdateWait:
    """Returns the record of waits that begin now; an empty one without any."""
    if not waits:
        return pb.UpdateWait()
    reasons = list(dict.fromkeys(wait.reason for wait in waits))[:REASONS_MAX]
    stored = pb.UpdateWait(reasons=reasons, is_stall=is_stall)
    stored.since.FromDatetime(context.now)
    overdue_times = [wait.overdue_at for wait in waits if wait.overdue_at]
    if is_stall:
        overdue_times.append(context.now + STALL_REPORTED_AFTER)
    if overdue_times:
        stored.overdue_at.FromDatetime(min(overdue_times))
    return stored
