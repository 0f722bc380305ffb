"""Creates and stops the tasks of a slot, and records each replacement in the new task (`Task.replaces`).

Updates, drains, rebalances, restarts and backups only ask for a replacement, and name its cause. The order
and the new task's revision are chosen here, and only here is the disruption budget consulted. `slot` then
takes the replacement to its end.
"""

from collections.abc import Sequence
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.jobs import runs_of
from swarmlet.api.taskstate import has_served, is_desired_up, is_occupying, is_ready
from swarmlet.manager.orchestrator import budget
from swarmlet.manager.orchestrator.actions import Act, Action, Wait
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.last_good import fallback_revision
from swarmlet.manager.orchestrator.stand_ins import leftovers
from swarmlet.manager.orchestrator.tasks import (
    EarlierRevision,
    NodeFit,
    new_task,
    shut_down,
    slot_is_free,
    stop,
    time_of,
    unchanged_service,
)
from swarmlet.manager.reconcile import Edit, edit
from swarmlet.placement import overlap
from swarmlet.rules.nodes.departure import HEARTBEAT_FAILURE
from swarmlet.rules.services.revision import is_held_back, is_unseen
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.slot_tasks import SlotTasks, ended_by_itself
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, data_of, slot_key

type Cause = pb.ReplacementCause.ValueType
_FORCED = (pb.REPLACEMENT_CAUSE_BACKUP, pb.REPLACEMENT_CAUSE_VOLUME_MOVE, pb.REPLACEMENT_CAUSE_VOLUME_CLAIM)
"""A user has asked for these stops, so they ignore the order and the budget."""


def order_of(context: PlanContext, old: pb.Task, cause: Cause) -> pb.ReplacementOrder.ValueType:
    """Returns when `old` stops. That depends on the cause and the spec, and never on earlier failures."""
    is_leaving = context.serves_while_leaving(old)
    if cause in _FORCED or old.HasField("job_iteration") or not (is_leaving or context.is_up(old)):
        return pb.REPLACEMENT_ORDER_AT_ONCE
    is_move = cause == pb.REPLACEMENT_CAUSE_REBALANCE or (is_leaving and context.is_drained(old))
    stops_first = context.stops_first(old, overlap.Act.MOVE if is_move else overlap.Act.UPDATE)
    return pb.REPLACEMENT_ORDER_STOP_FIRST if stops_first else pb.REPLACEMENT_ORDER_START_FIRST


def ask_to_replace(context: PlanContext, slot: SlotTasks, task: pb.Task, cause: Cause) -> Action:
    """Returns the action that gives the task a successor, or the wait that has to end first."""
    if (
        has_served(task)
        and len(slot.current) + len(slot.outdated) > 1
        and context.node_fit(task) is not NodeFit.LOST
    ):
        # The slot's present replacement ends first.
        return Wait()
    stops_first = order_of(context, task, cause) == pb.REPLACEMENT_ORDER_STOP_FIRST
    wait = budget_wait(context, task, is_prepared_for=True) if stops_first else None
    return wait or Act(
        f"replace {task.name}: {pb.ReplacementCause.Name(cause)}", replace(context, task, cause)
    )


def ask_to_stop(context: PlanContext, task: pb.Task, reason: str, *, is_takeover: bool = False) -> Action:
    """Returns the action that stops the task, or the wait for its disruption budget."""
    return budget_wait(context, task) or Act(
        f"stop {task.name}: {reason}", retire(context, task), is_takeover
    )


def budget_wait(context: PlanContext, task: pb.Task, *, is_prepared_for: bool = False) -> Wait | None:
    """Returns the wait for the disruption budget before the task may stop; None if there is none.

    `is_prepared_for` asks instead whether a successor may be prepared that starts after that stop. It may,
    unless a missing replica needs room on a node: the successor could take it, and the two would deadlock.
    """
    if is_prepared_for and not context.budget.lacks_room_besides(task):
        return None
    if (wait := context.budget.why_wait(task)) is None:
        return None
    # A budget of 0 counts no missing replica, so only the task's successor can end the wait.
    successors = (other for other in context.view.tasks.find("slot", slot_key(task)) if other.id != task.id)
    is_stall = wait.is_stalled and not context.budget.limit and not any(map(is_ready, successors))
    return Wait(f"{wait.reason}.", is_stall=is_stall, budget=wait)


def force_replace(
    view: Tables, task: pb.Task, now: datetime, cause: Cause = pb.REPLACEMENT_CAUSE_VOLUME_CLAIM
) -> Edit:
    """Returns an edit that takes the task off its data, whatever its restart policy and its budget.

    A one-off task, or the task of a removed service, is only stopped.
    """
    service = view.services.get(task.service_id)
    if task.one_off or service is None:
        return stop(task.id, now)
    return replace(PlanContext(view, service, now), task, cause)


@edit
def retire(tx: Transaction, context: PlanContext, planned: pb.Task) -> None:
    """Shuts a task down without creating a successor, unless the disruption budget forbids the stop."""
    task = tx.get(pb.Task, planned.id)
    if task is not None and task.desired_state < pb.TASK_STATE_SHUTDOWN:
        _take_out(tx, context, task)


@edit
def replace(
    tx: Transaction,
    context: PlanContext,
    planned: pb.Task,
    cause: Cause,
    *,
    start_after: datetime | None = None,
    restarts: int = 0,
    moves_to: str = "",
) -> None:
    """Creates the successor of a task, unless the service has changed or the task has one already.

    If the task was itself to replace another that still runs, the successor takes over from that one.
    It starts no earlier than `start_after`. `moves_to` is the node that a rebalance has chosen.
    """
    task, service = tx.get(pb.Task, planned.id), unchanged_service(tx, context.service)
    if task is None or service is None or is_unseen(service) or tx.fills(slot_key(task)):
        return
    others = [other for other in _slot_in(tx, task) if other.id != task.id and is_desired_up(other)]
    if is_desired_up(task) != is_desired_up(planned) or len(others) > is_desired_up(task):
        return
    is_at_once = order_of(context, task, cause) == pb.REPLACEMENT_ORDER_AT_ONCE
    if others and has_served(task) and not is_at_once:
        return
    # A forced stop may also hit the old task of a replacement, whose successor is no predecessor.
    old = next((other for other in others if other.replaces.task_id != task.id), task)
    record = _record(context, task, cause, old)
    if (others or is_at_once) and is_desired_up(task) and not _take_out(tx, context, task, cause):
        return
    if old is not task and record.cause == pb.REPLACEMENT_CAUSE_REBALANCE:
        # A rebalance has one attempt, and its old task stays.
        return
    keeps_node = context.is_global or cause == pb.REPLACEMENT_CAUSE_BACKUP
    successor = new_task(
        tx,
        service,
        slot=task.slot,
        node_id=task.node_id if keeps_node else "",
        has_to_wait=start_after is not None or any(map(is_occupying, _slot_in(tx, task))),
        start_after=start_after,
        restarts=restarts,
        revision=_revision_for(context, task, cause),
        run=task.job_iteration.index if task.HasField("job_iteration") else None,
        now=context.now,
    )
    successor.replaces.CopyFrom(record)
    if record.order == pb.REPLACEMENT_ORDER_STOP_FIRST:
        successor.takes_place_of = record.task_id
    if moves_to:
        successor.moves_from, successor.moves_to = task.id, moves_to
    if cause in (pb.REPLACEMENT_CAUSE_BACKUP, pb.REPLACEMENT_CAUSE_VOLUME_MOVE):
        successor.keeps_room_on = task.node_id
    tx.create(successor)


def _record(context: PlanContext, task: pb.Task, cause: Cause, old: pb.Task) -> pb.Replacement:
    """Returns the record of the successor of `task`, which takes over from `old`."""
    record = pb.Replacement(task_id=old.id, cause=cause, order=order_of(context, old, cause), attempt=1)
    earlier = context.clock.task(task).replaces
    is_continued = earlier.task_id == old.id
    if is_continued and cause != pb.REPLACEMENT_CAUSE_UPDATE:
        record.CopyFrom(earlier)
        record.attempt += ended_by_itself(task)
    record.began_at.FromDatetime(time_of(earlier.began_at) if is_continued else context.now)
    return record


def _revision_for(context: PlanContext, task: pb.Task, cause: Cause) -> EarlierRevision | None:
    """Returns the revision that the successor of `task` gets; None for the service's current revision.

    Only an update spreads a revision that is not trusted yet: one that is held back, paused or paced.
    """
    service = context.service
    if cause == pb.REPLACEMENT_CAUSE_SECRET:
        return context.fallback
    if cause == pb.REPLACEMENT_CAUSE_UPDATE:
        return None
    keeps_revision = cause in (pb.REPLACEMENT_CAUSE_BACKUP, pb.REPLACEMENT_CAUSE_REQUEUE)
    if context.revision.is_outdated(task):
        is_good = context.is_paused and context.is_good(task) and not is_verified(service)
        if is_good and not context.is_held_back and context.fallback is not None:
            # Unlike the task, the fallback has the placement rules that were changed during the update.
            return context.fallback
        # The other outdated tasks of a paused rollback have the revision that had to be rolled back.
        keeps_revision |= is_good or service.update_status.state == pb.UPDATE_STATE_PAUSED
        keeps_revision |= context.is_held_back or context.spares(task)
    return _own_revision(context, task) if keeps_revision else None


def _own_revision(context: PlanContext, task: pb.Task) -> EarlierRevision:
    """Returns the revision that the task runs, from the copy in the task: the history may have dropped it."""
    spec = pb.ServiceSpec(task_template=task.spec, endpoint_spec=task.endpoint.spec)
    if (placement := context.placement.of(task)) != task.spec.placement:
        spec.task_template.placement.CopyFrom(placement)
    return EarlierRevision(spec, task.spec_version.index)


def _slot_in(tx: Transaction, task: pb.Task) -> list[pb.Task]:
    """Returns the stored tasks of the task's slot, as the transaction has changed them."""
    tasks = (tx.get(pb.Task, other.id) for other in tx.view.tasks.find("slot", slot_key(task)))
    return [other for other in tasks if other is not None]


def _take_out(tx: Transaction, context: PlanContext, task: pb.Task, cause: Cause | None = None) -> bool:
    """Sets the task's desired state to SHUTDOWN. Returns False instead if the budget is spent by now.

    A task on a node that is down may return: see `manager.returning_tasks`.
    """
    if cause not in _FORCED and not budget.spend(tx, task, context.now):
        return False
    node = context.node(task.node_id)
    may_run = is_occupying(task) and task.desired_state != pb.TASK_STATE_READY
    if node is None or node.status.state != pb.NODE_STATE_DOWN or not may_run:
        shut_down(tx, task, pb.TASK_STATE_SHUTDOWN, context.now)
        return True
    with tx.edit(task) as changed:
        changed.desired_state = pb.TASK_STATE_SHUTDOWN
        changed.may_return = True
        changed.node_lost_at.FromDatetime(context.now)
        changed.status.err = f"node down: {node.status.message or HEARTBEAT_FAILURE}"
    return True


@edit
def fill(
    tx: Transaction,
    context: PlanContext,
    number: int,
    node_id: str,
    tasks: Sequence[pb.Task],
    *,
    run: int | None = None,
) -> None:
    """Creates a task for a slot that has none now; `tasks` are the slot's earlier tasks.

    For a job, `run` is the iteration that the new task belongs to.
    """
    service = tx.get(pb.Service, context.service.id)
    if service is None or is_unseen(service) or not slot_is_free(tx, service.id, number, node_id):
        return
    if is_held_back(service) and not service.gate.HasField("stable"):
        return
    if run is not None and run not in runs_of(service.job_status):
        return
    revision = context.fallback if service == context.service else fallback_revision(tx.view, service)
    data = context.data if revision is None else data_of(pb.Task(spec=revision.spec.task_template))
    has_to_wait = any(map(is_occupying, tasks)) or bool(leftovers(context.view, data))
    task = new_task(
        tx,
        service,
        slot=number,
        node_id=node_id,
        has_to_wait=has_to_wait,
        revision=revision,
        run=run,
        now=context.now,
    )
    tx.create(task)
