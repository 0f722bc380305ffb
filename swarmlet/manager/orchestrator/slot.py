"""Plans one slot of a service: its current task, and the replacement of one that ended or must move.

A slot is a number (replicated) or a node (global). It has at most one desired task, or two while a new task
takes over from the old task (`replacement`). The service planners call this module. It decides neither the
number of slots nor the order of an update (`rollout`).
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.jobs import runs_of
from swarmlet.api.taskstate import is_desired_ready, is_desired_up, is_occupying
from swarmlet.manager.orchestrator import budget, restart
from swarmlet.manager.orchestrator.context import REPORT_POLL, PlanContext
from swarmlet.manager.orchestrator.kept_tasks import plan_kept_tasks
from swarmlet.manager.orchestrator.last_good import fallback_model
from swarmlet.manager.orchestrator.replacement import Handover, handover_of, keeps_old_task, pair_of
from swarmlet.manager.orchestrator.stand_ins import awaited_until, leftovers, why_held, why_no_stand_in
from swarmlet.manager.orchestrator.tasks import (
    NodeFit,
    is_over,
    new_task,
    shut_down,
    slot_is_free,
    start_prepared,
    stop,
    time_of,
)
from swarmlet.manager.reconcile import Edit, ReconcilePlan, edit, patch
from swarmlet.placement.overlap import STAND_IN_DELAY, exclude_each_other, guarded_share
from swarmlet.rules.nodes.departure import HEARTBEAT_FAILURE
from swarmlet.rules.services.revision import Revision, is_held_back, is_unseen
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.slot_tasks import SlotTasks, may_follow, successors_of
from swarmlet.rules.tasks.stop_settings import grace_period_ns, stopped_until
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, data_of, slot_key
from swarmlet.store.volumes import claimed_keys

STOP_WAIT_MAX = timedelta(minutes=1)
"""How long beyond its grace period a predecessor is waited for (SwarmKit's TaskTimeout)."""


def plan_slot(context: PlanContext, slot: SlotTasks, plan: ReconcilePlan) -> None:
    """Plans one slot by itself: stops surplus tasks, and replaces or starts the task that remains."""
    plan_kept_tasks(context, slot, plan)
    desired = [*slot.current, *slot.outdated]
    if not desired:
        return
    new, old = pair_of(context, slot)
    if old is not None and not keeps_old_task(context, old, new, plan):
        old = None
    for task in [task for task in desired if task is not new and task is not old]:
        if context.budget.allows(task):
            plan.edits.append(retire(context, task))
        elif old is None:
            old = task
    if old is not None and _has_to_make_room(context, new, old):
        plan.edits.append(retire(context, new))
    elif not context.is_viable(new):
        _follow(context, new, old, slot, plan)
    elif new.desired_state == pb.TASK_STATE_READY:
        _start_when_due(context, new, old, slot, plan)


def _has_to_make_room(context: PlanContext, new: pb.Task, old: pb.Task) -> bool:
    """Whether `new` has to be shut down, because a missing replica may need the resources that it reserves.

    This applies while `new` waits on another node for `old` to stop, and the disruption budget forbids
    preparing a successor.
    """
    waits_on_other_node = new.takes_place_of == old.id and new.node_id != old.node_id
    return waits_on_other_node and context.stops_first(old) and not context.budget.allows_preparing(old)


def _start_when_due(
    context: PlanContext, task: pb.Task, beside: pb.Task | None, slot: SlotTasks, plan: ReconcilePlan
) -> None:
    """Plans to start a prepared task once no stop, delay, dependency or predecessor holds it back.

    `beside` is the slot's old task, if that keeps running for now.
    """
    if (held_until := stopped_until(context.service, context.now)) is not None:
        plan.requeue_at(held_until)
        return
    if not restart.start_is_due(task, context.now):
        plan.requeue_at(time_of(task.start_after))
        return
    if _waits_for_dependency(context, task, plan):
        return
    earlier = (*slot.tasks, *leftovers(context.view, data_of(task)))
    predecessors = [other for other in earlier if other.id != task.id and is_occupying(other)]
    if predecessors and task.status.state < pb.TASK_STATE_ASSIGNED:
        # Which predecessors the task has to wait for depends on the node that it gets.
        return
    if beside is not None and task.takes_place_of:
        return
    if predecessors and why_held(context.view, task):
        # The wait may take days. Replace the task by an unassigned task, which shows why it is pending and
        # reserves no resources.
        plan.edits.append(replace(context, task, like=task, is_canary=context.is_held_back))
        return
    if len(predecessors) == 1 and _has_overlapped(context, task, predecessors[0], slot):
        # The old task may have a grace period of hours.
        predecessors = []
    deadlines = (waits_until(context, task, old) for old in predecessors if old is not beside)
    until = max((deadline for deadline in deadlines if deadline), default=None)
    if until is None:
        missing_service = next((service.spec.name for service in context.missing_services), "")
        plan.edits.append(start_prepared(task.id, missing_service))
    else:
        plan.requeue_at(until)


def _waits_for_dependency(context: PlanContext, task: pb.Task, plan: ReconcilePlan) -> bool:
    """Whether `depends_on` keeps the task from starting. Plans to store the awaited service's name."""
    if task.status.state < pb.TASK_STATE_ASSIGNED:
        # The task may get a node only at the next boot, when its dependencies are missing.
        return bool(context.service.dependencies.needs)
    if task.awaited_service != context.awaited_service:
        plan.edits.append(patch(task, is_desired_ready, awaited_service=context.awaited_service))
    if context.awaited_service:
        plan.requeue_at(context.now + REPORT_POLL)
    return bool(context.awaited_service)


def waits_until(context: PlanContext, task: pb.Task, predecessor: pb.Task) -> datetime | None:
    """Returns until when, at least, `task` waits for a stopping predecessor; None if it need not wait."""
    is_same_node = predecessor.node_id == task.node_id
    is_guarded = all(guarded_share(context.view, writer, task.service_id) for writer in (task, predecessor))
    if is_guarded and context.node(predecessor.node_id) is not None:
        return context.now + STOP_WAIT_MAX
    if context.node_fit(predecessor) is NodeFit.LOST and not is_same_node:
        return _waits_for_lost(context, task, predecessor)
    grace_ns = grace_period_ns(predecessor)
    # A replica that was scaled away is not replaced: a new one may run beside it, as in any other slot.
    is_scaled_away = (
        predecessor.desired_state == pb.TASK_STATE_REMOVE and predecessor.service_id == task.service_id
    )
    longest = STOP_WAIT_MAX if is_scaled_away else restart.timedelta_from_ns(grace_ns) + STOP_WAIT_MAX
    until = max(time_of(task.created_at), time_of(predecessor.updated_at)) + longest
    if not is_over(until, longest, context.now):
        return until
    # Only the predecessor's node can confirm that the predecessor has released its resources and volumes.
    needs_its_place = is_same_node and (not is_scaled_away or bool(data_of(task) & data_of(predecessor)))
    has_to_wait = needs_its_place or exclude_each_other(task, predecessor)
    return context.now + STOP_WAIT_MAX if has_to_wait else None


def _waits_for_lost(context: PlanContext, task: pb.Task, predecessor: pb.Task) -> datetime | None:
    """Returns until when the task waits for a predecessor on a lost node; None if it need not wait."""
    node = context.node(predecessor.node_id)
    # A task with a claim is on another node only because a user has sent it there.
    if node is None or claimed_keys(context.view, task):
        return None
    is_prepared = task.status.state >= pb.TASK_STATE_READY
    if predecessor.may_return and not is_prepared and why_no_stand_in(context.view, predecessor):
        # Once a stand-in may start, its predecessor cannot return, so that is not allowed during the pull.
        return context.now + STOP_WAIT_MAX
    until = awaited_until(context.view, predecessor, node)
    return None if until is None or is_over(until, STAND_IN_DELAY, context.now) else until


def _has_overlapped(context: PlanContext, task: pb.Task, stopping: pb.Task, slot: SlotTasks) -> bool:
    """Whether `task` may start beside `stopping`, because a later task of the slot has run already.

    That happens after a start-first replacement, or the loss of a node.
    """
    if stopping.service_id != task.service_id or stopping.id == task.takes_place_of:
        return False
    if (
        stopping.node_id == task.node_id
        and data_of(task) & data_of(stopping)
        and context.stops_first(stopping)
    ):
        return False
    later = successors_of(stopping, slot.tasks)
    has_later_task_run = any(other.HasField("running_since") for other in later)
    return has_later_task_run and not (
        exclude_each_other(task, stopping) or guarded_share(context.view, task)
    )


def _follow(
    context: PlanContext, ended: pb.Task, beside: pb.Task | None, slot: SlotTasks, plan: ReconcilePlan
) -> None:
    """Replaces the slot's task, which has ended or cannot stay on its node, if another one may follow.

    `beside` is the slot's old task, which `ended` was meant to replace, if the old task keeps running.
    """
    fit = context.node_fit(ended)
    if context.is_global and fit is not NodeFit.FITS:
        plan.edits.append(retire(context, ended))
        return
    is_outdated = bool(slot.outdated) and ended is slot.outdated[0]
    is_spared = is_outdated and context.spares(ended)
    if is_outdated and context.is_rolling and not is_spared:
        # The rollout gives the slot the new revision at once; a restart delay would gain nothing.
        return
    lost_its_node = fit is not NodeFit.FITS or ended.status.state == pb.TASK_STATE_ORPHANED
    is_due = restart.start_is_due(ended, context.now)
    if not is_due and not lost_its_node:
        # The task failed while being prepared. Wait out its delay, so that the slot does not restart at once.
        plan.requeue_at(time_of(ended.start_after))
        return
    is_followed = may_follow(ended, slot.tasks)
    retry_at = None if lost_its_node or not is_followed else restart.retry_at(ended, context.now)
    if retry_at is not None and retry_at > context.now:
        plan.requeue_at(retry_at)
        return
    handover = handover_of(context, ended, slot) if is_followed else Handover.AT_ONCE
    if handover is not Handover.WHEN_READY and not context.budget.allows(ended):
        return
    if not is_followed:
        plan.edits.append(retire(context, ended))
        return
    if is_due:
        restarts = restart.restarts_after(ended)
        delay = restart.delay_before(restarts, ended.spec.restart_policy)
        start_after = context.now if lost_its_node or ended.status.ended_after_probe else context.now + delay
    else:
        # The ended task's restart delay is not over, so its successor waits for the remainder.
        restarts, start_after = ended.restarts, time_of(ended.start_after)
    waits_for = ended.takes_place_of if beside is not None else ""
    plan.edits.append(
        replace(
            context,
            ended,
            start_after=retry_at or (start_after if start_after > context.now else None),
            restarts=restarts,
            keep_revision=is_spared,
            stop_old=handover is Handover.AT_ONCE,
            waits_for=ended.id if handover is Handover.WHEN_PREPARED else waits_for,
        )
    )


@edit
def retire(tx: Transaction, context: PlanContext, planned: pb.Task) -> None:
    """Shuts a task down without creating a successor, unless the disruption budget forbids the stop."""
    task = tx.get(pb.Task, planned.id)
    if (
        task is not None
        and task.desired_state < pb.TASK_STATE_SHUTDOWN
        and budget.spend(tx, task, context.now)
    ):
        _take_out(tx, context, task)


def _take_out(tx: Transaction, context: PlanContext, task: pb.Task) -> None:
    """Sets the task's desired state to SHUTDOWN.

    A task on a node that is down may return: see `manager.returning_tasks`.
    """
    node = context.node(task.node_id)
    is_down = node is not None and node.status.state == pb.NODE_STATE_DOWN
    may_run = is_occupying(task) and task.desired_state != pb.TASK_STATE_READY
    if node is None or not (is_down and may_run):
        shut_down(tx, task, pb.TASK_STATE_SHUTDOWN, context.now)
        return
    with tx.edit(task) as changed:
        changed.desired_state = pb.TASK_STATE_SHUTDOWN
        changed.may_return = True
        changed.node_lost_at.FromDatetime(context.now)
        changed.status.err = f"node down: {node.status.message or HEARTBEAT_FAILURE}"


@edit
def replace(
    tx: Transaction,
    context: PlanContext,
    old: pb.Task,
    *,
    start_after: datetime | None = None,
    restarts: int = 0,
    keep_revision: bool = False,
    is_canary: bool = False,
    stop_old: bool = True,
    ignores_budget: bool = False,
    keeps_room: bool = False,
    waits_for: str = "",
    node_id: str = "",
    like: pb.Task | None = None,
) -> None:
    """Creates a task in the slot of `old`; its desired state is READY first if it has to wait.

    With `keep_revision`, the new task gets the old task's revision, because the service's current revision is
    not trusted yet. The same applies while an update is paused, and behind a gate unless `is_canary` is set.
    `like` is a task whose revision the new task gets instead, and `node_id` is the node that it must run on.

    With `stop_old`, the old task is shut down too. `waits_for` is the id of the task that has to stop before
    the new task starts: see `Task.takes_place_of`. `ignores_budget` is for a stop that a user has explicitly
    requested, as for a backup. With `keeps_room`, no other task gets the old task's resources.
    """
    current = tx.get(pb.Task, old.id)
    service = tx.get(pb.Service, old.service_id)
    if service is None or current is None or is_unseen(service):
        return
    if is_held_back(service):
        if is_canary and context.clock.service(service).gate != context.service.gate:
            return
        keep_revision = not is_canary and Revision(service, tx.view.nodes.get).is_outdated(current)
    elif context.is_paused and context.revision.is_outdated(current):
        is_good = context.is_good(current) and not is_verified(context.service)
        # The other outdated tasks of a paused rollback have the revision that had to be rolled back.
        keep_revision |= is_good or context.service.update_status.state == pb.UPDATE_STATE_PAUSED
        if like is None and context.fallback is not None and is_good:
            # Unlike the old task, the fallback has the placement rules that were changed during the update.
            like = numbered_model(context.fallback, service, [current])
    if is_desired_up(old):
        if not is_desired_up(current) or tx.fills(slot_key(current)):
            return
        if stop_old:
            if not (ignores_budget or budget.spend(tx, current, context.now)):
                return
            _take_out(tx, context, current)
    elif not slot_is_free(tx, old.service_id, old.slot, old.node_id):
        return
    known = (tx.get(pb.Task, task.id) for task in tx.view.tasks.find("slot", slot_key(old)))
    slot = [task for task in known if task is not None]
    if sum(map(is_desired_up, slot)) > 1:
        # Another plan has already created the old task's successor.
        return
    task = new_task(
        tx,
        service,
        slot=old.slot,
        node_id=old.node_id if context.is_global else node_id,
        has_to_wait=start_after is not None or any(map(is_occupying, slot)),
        start_after=start_after,
        restarts=restarts,
        like=like or (current if keep_revision else None),
        run=current.job_iteration.index if current.HasField("job_iteration") else None,
        now=context.now,
    )
    # If a budget has kept the task that `old` was waiting for, the new one waits for it too.
    is_still_up = any(other.id == current.takes_place_of and is_desired_up(other) for other in slot)
    task.takes_place_of = waits_for or (current.takes_place_of if is_still_up else "")
    if keeps_room:
        task.keeps_room_on = current.node_id
    tx.create(task)


def force_replace(view: Tables, task: pb.Task, now: datetime) -> Edit:
    """Returns an edit that replaces the task, whatever its restart policy and its budget.

    This takes a task off a copy of its data at a user's request. A one-off task, or the task of a
    removed service, is only stopped.
    """
    service = view.services.get(task.service_id)
    if task.one_off or service is None:
        return stop(task.id, now)
    return replace(PlanContext(view, service, now), task, ignores_budget=True)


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
    model = context.fallback if service == context.service else fallback_model(tx.view, service)
    like = None if model is None else numbered_model(model, service, tasks)
    data = context.data if like is None else data_of(like)
    has_to_wait = any(map(is_occupying, tasks)) or bool(leftovers(context.view, data))
    task = new_task(
        tx,
        service,
        slot=number,
        node_id=node_id,
        has_to_wait=has_to_wait,
        like=like,
        run=run,
        now=context.now,
    )
    tx.create(task)


def numbered_model(model: pb.Task, service: pb.Service, earlier: Sequence[pb.Task]) -> pb.Task:
    """Returns a copy of the template task `model` with the highest spec version among it and `earlier`.

    A task made from the copy thus sorts after the slot's `earlier` tasks: see `age_order`. The version is
    capped below the service's current one.
    """
    numbered = deepcopy(model)
    newest = max(task.spec_version.index for task in (model, *earlier))
    numbered.spec_version.index = min(newest, service.spec_version.index - 1)
    return numbered
