"""Stores the records that earlier releases lack: rollouts up to 0.12, and replacements up to 0.11.

A state directory or a backup of such a release may be opened at any time, so every plan checks here first.
"""

from collections.abc import Sequence
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.manager.orchestrator.actions import Act
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.reconcile import Edit, edit, patch
from swarmlet.rules.rollouts import takeover
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.store.rollouts import with_rollouts
from swarmlet.store.transaction import Transaction


def missing_rollouts(context: PlanContext, tasks: Sequence[pb.Task]) -> list[Edit]:
    """Returns the edits that store the service's derived rollouts, or else which one each task belongs to."""
    # The context's copy has other times after a clock step.
    service = context.view.services.get(context.service.id) or context.service
    if not takeover.is_recorded(service):
        return [_derive_rollouts(service.id, context.now)]
    numbers = ((task, takeover.derived_rollout_number(service, task)) for task in tasks if not task.rollout)
    return [patch(task, rollout=number) for task, number in numbers if number]


@edit
def _derive_rollouts(tx: Transaction, service_id: str, now: datetime) -> None:
    service = tx.get(pb.Service, service_id)
    if service is not None and not takeover.is_recorded(service):
        tx.update(with_rollouts(tx.view, service, now))


def missing_record(context: PlanContext, desired: Sequence[pb.Task]) -> Act | None:
    """Returns the action that stores a record, if the newest of a slot's several desired tasks has none."""
    if len(desired) < 2:
        return None
    *_, old, new = sorted(desired, key=slot_order)
    if new.HasField("replaces"):
        return None
    record = derived_record(context, old, new)
    return Act(f"record what {new.name} replaces", patch(new, is_desired_up, replaces=record))


def derived_record(context: PlanContext, old: pb.Task, new: pb.Task) -> pb.Replacement:
    """Returns the record of `new`, which takes over from `old`."""
    if new.moves_from:
        cause = pb.REPLACEMENT_CAUSE_REBALANCE
    elif context.revision.is_outdated(old) != context.revision.is_outdated(new):
        cause = pb.REPLACEMENT_CAUSE_UPDATE
    elif context.has_old_secret(old) and not context.has_old_secret(new):
        cause = pb.REPLACEMENT_CAUSE_SECRET
    else:
        cause = pb.REPLACEMENT_CAUSE_DRAIN if context.is_drained(old) else pb.REPLACEMENT_CAUSE_CONSTRAINT
    order = pb.REPLACEMENT_ORDER_STOP_FIRST if new.takes_place_of else pb.REPLACEMENT_ORDER_START_FIRST
    return pb.Replacement(task_id=old.id, cause=cause, order=order, attempt=1, began_at=new.created_at)
