"""Derives the record of a replacement that 0.11 or an earlier release has begun, since those stored none.

A state directory or a backup of such a release may have a slot with two tasks, so every plan of one checks
here first.
"""

from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.manager.orchestrator.actions import Act
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.reconcile import patch
from swarmlet.rules.tasks.slot_tasks import slot_order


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
