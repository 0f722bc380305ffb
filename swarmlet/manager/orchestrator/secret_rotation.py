"""Gives a rotated secret to the tasks that a canary holds back, without releasing the canary's revision.

These tasks must not keep a password that is no longer valid. The canaries get the new secret first. Once they
have run for the monitor time, the stable revision gets the secret too, and its tasks are replaced.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from swarmlet.api import pb
from swarmlet.api.taskstate import awaits_ports, is_running_healthy, ready_since
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.restart import timedelta_from_ns
from swarmlet.manager.orchestrator.slot import numbered_model, replace
from swarmlet.manager.orchestrator.slot_updates import fails_update, lacks_node_anyway
from swarmlet.manager.orchestrator.tasks import has_elapsed, time_of, unchanged_service
from swarmlet.manager.orchestrator.update_events import send_event
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.rules.services import updates
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.store.transaction import Transaction


def plan_rotation(context: PlanContext, slots: Sequence[SlotTasks], plan: ReconcilePlan) -> pb.Task | None:
    """Plans to replace the tasks that have an old secret in `slots`, which are not canaries.

    Returns a task whose failure with the new secret stops the rotation, if there is one.
    """
    if context.has_old_secret(context.service.gate.stable):
        plan.edits.append(send_event(context, updates.SecretsRotated(context.service.gate.rotated_secrets)))
        return None
    waiting, busy = [], 0
    pause = max(timedelta_from_ns(context.update_config.delay_ns), SETTLE)
    for slot in slots:
        if (failed := _failure(context, slot)) is not None:
            if context.update_config.failure_action != pb.FAILURE_ACTION_CONTINUE:
                return failed
        elif not slot.outdated:
            continue
        elif _overlaps(context, slot) and len({context.has_old_secret(task) for task in slot.outdated}) > 1:
            # The old task serves until its successor has taken over.
            busy += 1
        elif context.has_old_secret(task := slot.outdated[0]):
            waiting.append(slot)
        elif lacks_node_anyway(context, SlotTasks(slot.tasks, context.has_old_secret)):
            continue
        else:
            is_up = is_running_healthy(task) and not awaits_ports(task)
            busy += not (is_up and has_elapsed(time_of(ready_since(task)), pause, context.now, plan))
    # Tasks that can no longer run with the old secret are replaced first.
    waiting.sort(key=lambda slot: context.is_up(slot.outdated[0]))
    allowed = (
        slot for slot in waiting if _overlaps(context, slot) or context.budget.allows(slot.outdated[0])
    )
    parallelism = context.update_config.parallelism or len(slots)
    for slot in islice(allowed, max(parallelism - busy, 0)):
        stable = numbered_model(context.service.gate.stable, context.service, slot.tasks)
        plan.edits.append(
            replace(context, slot.outdated[0], like=stable, stop_old=not _overlaps(context, slot))
        )
    if not waiting and not busy:
        plan.edits.append(_finish(context))
    return None


def _overlaps(context: PlanContext, slot: SlotTasks) -> bool:
    """Whether the slot's old task keeps running until its replacement with the rotated secret has started."""
    task = slot.outdated[0]
    return context.is_up(task) and not context.stops_first(task)


def _failure(context: PlanContext, slot: SlotTasks) -> pb.Task | None:
    """Returns a task of the slot that was created in this update, has no old secret, and has failed."""
    began = time_of(context.service.update_status.started_at)
    new = (
        task for task in slot.tasks if time_of(task.created_at) >= began and not context.has_old_secret(task)
    )
    return next((task for task in new if fails_update(context, task)), None)


@edit
def _finish(tx: Transaction, context: PlanContext) -> None:
    """Ends the rotation by clearing the gate's list of rotated secrets."""
    if (service := unchanged_service(tx, context.service)) is not None:
        with tx.edit(service) as changed:
            changed.gate.ClearField("rotated_secrets")
