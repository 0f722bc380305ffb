"""Gives a rotated secret to the tasks that a canary holds back, without releasing the canary's revision.

They must not keep a password that is no longer valid. The canaries get the new data first; once they have
run for the monitor time, the stable revision gets it, and its tasks are replaced.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from swarmlet.api import pb
from swarmlet.api.taskstate import awaits_ports, is_unhealthy, ready_since
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.restart import is_finally_complete, nanoseconds
from swarmlet.manager.orchestrator.slot import numbered_model, replace
from swarmlet.manager.orchestrator.tasks import is_over, time_of, unchanged_service
from swarmlet.manager.orchestrator.update_events import send_event
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.rules import updates
from swarmlet.rules.slot_tasks import SlotTasks, ended_by_itself
from swarmlet.store.transaction import Transaction


def plan_rotation(s: PlanContext, slots: Sequence[SlotTasks], plan: ReconcilePlan) -> pb.Task | None:
    """Plans the `slots` that are no canaries. Returns a task that has failed with the new data, if any."""
    if _has_old_secret(s, s.service.gate.stable):
        plan.edits.append(send_event(s, updates.SecretsRotated(s.service.gate.rotated_secrets)))
        return None
    waiting, busy = [], 0
    pause = max(nanoseconds(s.update_config.delay_ns), SETTLE)
    for slot in slots:
        if (failed := _failure(s, slot)) is not None:
            if s.update_config.failure_action != pb.FAILURE_ACTION_CONTINUE:
                return failed
        elif not slot.outdated:
            continue
        elif _has_old_secret(s, task := slot.outdated[0]):
            waiting.append(slot)
        elif task.status.state != pb.TASK_STATE_RUNNING or awaits_ports(task) or is_unhealthy(task):
            busy += 1
        elif not is_over(time_of(ready_since(task)) + pause, pause, s.now):
            busy += 1
            plan.requeue_at(time_of(ready_since(task)) + pause)
    # Those that the old data no longer lets run come first.
    waiting.sort(key=lambda slot: s.is_up(slot.outdated[0]))
    allowed = (slot for slot in waiting if s.budget.allows(slot.outdated[0]))
    for slot in islice(allowed, max((s.update_config.parallelism or len(slots)) - busy, 0)):
        stable = numbered_model(s.service.gate.stable, s.service, slot.tasks)
        plan.edits.append(replace(s, slot.outdated[0], like=stable))
    if not waiting and not busy:
        plan.edits.append(_finish(s))
    return None


def _has_old_secret(s: PlanContext, task: pb.Task) -> bool:
    return any(each.secret_id in s.service.gate.rotated_secrets for each in task.spec.container_spec.secrets)


def _failure(s: PlanContext, slot: SlotTasks) -> pb.Task | None:
    began = time_of(s.service.update_status.started_at)
    new = (task for task in slot.tasks if time_of(task.created_at) >= began and not _has_old_secret(s, task))
    return next((task for task in new if ended_by_itself(task) and not is_finally_complete(task)), None)


@edit
def _finish(tx: Transaction, s: PlanContext) -> None:
    if (service := unchanged_service(tx, s.service)) is not None:
        with tx.edit(service) as changed:
            changed.gate.ClearField("rotated_secrets")
