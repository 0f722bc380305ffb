"""Decides the next step of one slot: when its old task stops, when its new one starts, and what follows a
task that has ended or cannot stay on its node. Pure.

A slot is a number (replicated) or a node (global). It has one desired task, or two during a replacement.
The old task keeps running until the new one has been ready for a moment. If it has to stop first, it runs
until the new one is prepared, so an image that cannot be pulled causes no downtime.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import (
    is_desired_ready,
    is_occupying,
    is_ready,
    is_starting,
    is_unhealthy,
    ready_since,
)
from swarmlet.manager.allocator.requirements import is_allocated, lacks_further_network
from swarmlet.manager.orchestrator import restart
from swarmlet.manager.orchestrator.actions import Act, Action, Wait, wait_for
from swarmlet.manager.orchestrator.context import REPORT_POLL, SETTLE, PlanContext
from swarmlet.manager.orchestrator.earlier_leaders import missing_record
from swarmlet.manager.orchestrator.kept_tasks import kept_task_actions
from swarmlet.manager.orchestrator.replacement import ask_to_replace, ask_to_stop, budget_wait, replace
from swarmlet.manager.orchestrator.stand_ins import awaited_until, leftovers, why_held, why_no_stand_in
from swarmlet.manager.orchestrator.tasks import NodeFit, is_over, start_prepared, time_of
from swarmlet.manager.reconcile import patch
from swarmlet.placement.overlap import STAND_IN_DELAY, exclude_each_other, guarded_share
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.restart_policy import delay_before, policy_of, timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import (
    SlotTasks,
    ended_by_itself,
    may_follow,
    successors_of,
    waits_for_node,
)
from swarmlet.rules.tasks.stop_settings import grace_period_ns, stopped_until
from swarmlet.store.tables import data_of, slot_key
from swarmlet.store.volumes import claimed_keys

OVERLAP_MAX = timedelta(seconds=10)
"""The longest time that an old task runs beside its ready successor, if no other slot awaits its update."""
LEAVE_WAIT_MAX = timedelta(minutes=2)
"""How long a task that has to leave its node keeps serving while its successor is not ready."""
STOP_WAIT_MAX = timedelta(minutes=1)
"""How long beyond its grace period a predecessor is waited for (SwarmKit's TaskTimeout)."""
TAKEOVER_WAIT = Wait("Another replica has to start before the next one stops.")
"""What a prepared successor waits for while `takeovers_left` allows none."""

_LEAVING_CAUSES = (pb.REPLACEMENT_CAUSE_DRAIN, pb.REPLACEMENT_CAUSE_CONSTRAINT)
"""After a failed successor, the old task stops if the budget allows it. A rebalance gives up instead, and
with any other cause the old task stays. Either way, `_follow` retries after the restart delay."""


def slot_actions(context: PlanContext, slot: SlotTasks) -> Iterator[Action]:
    """Yields the slot's next steps: stops surplus tasks, and replaces or starts the task that remains."""
    yield from kept_task_actions(context, slot)
    desired = [*slot.current, *slot.outdated]
    if not desired:
        return
    if record := missing_record(context, desired):
        yield record
        return
    new, old = _pair_of(context, desired)
    kept = None
    for task in desired:
        if task is not new:
            action = _hand_over(context, task, new) if task is old else ask_to_stop(context, task, "surplus")
            kept = kept or (task if isinstance(action, Wait) or action.is_takeover else None)
            yield action
    if kept is not None and _gives_way(context, new, kept):
        yield ask_to_stop(context, new, "its predecessor stays")
    elif not context.is_viable(new):
        yield from _follow(context, new, kept, slot)
    elif is_desired_ready(new):
        yield from _start_when_due(context, new, kept, slot)


def takeovers_left(context: PlanContext, slots: Sequence[SlotTasks]) -> int:
    """Returns how many more old tasks may now stop before their successors run.

    The rollout already limits how many slots it begins at a time. But if the new image was missing, many
    slots may be waiting for it, and all their tasks become prepared at once when the image appears. Old
    tasks that are still starting all get successors at once too, and may serve before those are prepared.
    """
    return (context.update_config.parallelism or len(slots)) - sum(
        is_changing(context, slot) for slot in slots
    )


def is_changing(context: PlanContext, slot: SlotTasks) -> bool:
    """Whether the slot is amid a stop-first takeover: no old task is up, and the new task is starting.

    A takeover in the first batch lasts until that batch has passed.
    """
    # The new task may belong to an update that the current update has superseded.
    new = next(iter(slot.current or slot.outdated), None)
    if (
        new is None
        or not new.takes_place_of
        or any(context.is_up(task) for task in slot.outdated if task is not new)
    ):
        return False
    # A task that was not ready in time has failed, although it keeps running.
    is_unproven = is_starting(new) and not new.status.not_ready.is_overdue
    return _is_prepared(context, new) and (is_unproven or (context.awaits_first_batch and bool(slot.current)))


def _is_prepared(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task has reached the state READY, and its restart delay is over."""
    return task.status.state >= pb.TASK_STATE_READY and restart.start_is_due(task, context.now)


def _pair_of(context: PlanContext, desired: list[pb.Task]) -> tuple[pb.Task, pb.Task | None]:
    """Returns the task that the slot keeps, and the old task that may serve meanwhile, if any.

    `desired` has the best task first. That one stays unless a stored replacement is still wanted.
    """
    pairs = ((new, old) for new in desired for old in desired if new.replaces.task_id == old.id)
    new, old = next(pairs, (desired[0], None))
    if old is not None and new.replaces.cause == pb.REPLACEMENT_CAUSE_REBALANCE:
        if not context.is_viable(new) or context.is_updating:
            return old, None
    elif old is None or not _is_wanted(context, new, old):
        new = desired[0]
        old = next((task for task in desired[1:] if _is_wanted(context, new, task)), None)
    if old is None or not (context.is_up(old) or context.serves_while_leaving(old)):
        return new, None
    has_taken_over = context.is_done(new) or (
        context.is_viable(new) and not (is_starting(new) or is_unhealthy(new))
    )
    if not context.is_paused or has_taken_over:
        return new, old
    # While the update is paused, the old task stays. If it has to move, it gets a successor that works.
    is_worse = context.is_good(old) and not context.is_good(new) and not is_verified(context.service)
    return (old, None) if context.is_up(old) or is_worse else (new, old)


def _is_wanted(context: PlanContext, new: pb.Task, old: pb.Task) -> bool:
    """Whether there is still a reason for `new` to take over from `old`."""
    if not context.revision.is_outdated(new):
        return context.revision.is_outdated(old) or context.serves_while_leaving(old)
    if not context.revision.is_outdated(old):
        return False
    if context.serves_while_leaving(old):
        # A running update gives the slot another successor, and retries no outdated one.
        return context.is_viable(new) or not context.is_rolling or context.spares(new)
    return context.has_old_secret(old) and not context.has_old_secret(new)


def _gives_way(context: PlanContext, new: pb.Task, old: pb.Task) -> bool:
    """Whether `new` is abandoned: it has to leave its node too, or reserves room that a replica lacks."""
    if context.serves_while_leaving(new):
        return is_ready(old) and context.is_viable(old) and new.replaces.task_id == old.id
    waits_elsewhere = new.takes_place_of == old.id and new.node_id != old.node_id and context.stops_first(old)
    return waits_elsewhere and budget_wait(context, old, is_prepared_for=True) is not None


def _hand_over(context: PlanContext, old: pb.Task, new: pb.Task) -> Action:
    """Decides whether the old task stops now, or keeps running while the new task replaces it."""
    if context.is_done(new):
        return ask_to_stop(context, old, "its successor has completed")
    if context.serves_while_leaving(new) and not _gives_way(context, new, old):
        return ask_to_stop(context, old, "its successor serves")
    if context.is_viable(new) and not is_starting(new) and not is_unhealthy(new):
        overlap = (
            max(context.overlap_min, min(context.monitor, OVERLAP_MAX)) if context.is_updating else SETTLE
        )
        reason = f"{new.name} has to keep running for a moment before its predecessor stops."
        wait = wait_for(reason, time_of(ready_since(new)), overlap, context.now)
        if wait is None and context.awaits_first_batch:
            wait = context.wait_for_report(new, time_of(ready_since(new)) + overlap)
        return wait or ask_to_stop(context, old, "its successor is ready")
    if context.node_fit(old) is NodeFit.LEAVING:
        return _leave(context, old, new)
    if (
        new.status.state == pb.TASK_STATE_NEW
        and new.status.err
        and is_allocated(context.view, context.service)
    ):
        # A rebalance is not worth the downtime, and the stop is of no use if it frees no needed address.
        is_useless = new.moves_from or lacks_further_network(context.view, new, old)
        return Wait() if is_useless else ask_to_stop(context, old, "its successor needs its address")
    if (
        new.takes_place_of
        and context.is_viable(new)
        and _is_prepared(context, new)
        and not context.awaited_service
    ):
        return ask_to_stop(context, old, "its successor is prepared", is_takeover=True)
    return Wait()


def _leave(context: PlanContext, old: pb.Task, new: pb.Task) -> Action:
    """Decides whether a task that must leave its node stops although its successor is not ready."""
    record = new.replaces
    if record.cause in _LEAVING_CAUSES and (ended_by_itself(new) or record.attempt > 1):
        return ask_to_stop(context, old, "its successor has failed")
    if waits_for_node(new) and (new.takes_place_of or new.status.state == pb.TASK_STATE_PENDING):
        # A drained node is emptied even if no other node can run its tasks.
        return ask_to_stop(context, old, "its successor finds no node or address")
    # `drain` allows the stop once the new task is prepared.
    if new.takes_place_of and (old.drain.may_stop if context.is_drained(old) else _is_prepared(context, new)):
        return ask_to_stop(context, old, "its successor is prepared")
    since = max(time_of(record.began_at), time_of(old.drain.turn_at))
    wait = wait_for(
        f"{old.name} keeps serving until its successor can start.", since, LEAVE_WAIT_MAX, context.now
    )
    return wait or ask_to_stop(context, old, "it has waited long enough")


def _start_when_due(
    context: PlanContext, task: pb.Task, beside: pb.Task | None, slot: SlotTasks
) -> Iterator[Action]:
    """Starts a prepared task once no stop, delay, dependency or predecessor holds it back.

    `beside` is the slot's old task, if that keeps running for now.
    """
    if (held_until := stopped_until(context.service, context.now)) is not None:
        yield Wait(f"{task.name} starts when the backup of its service has ended.", until=held_until)
        return
    if not restart.start_is_due(task, context.now):
        yield _restart_delay(task, time_of(task.start_after))
        return
    earlier = (*slot.tasks, *leftovers(context.view, data_of(task)))
    predecessors = [other for other in earlier if other.id != task.id and is_occupying(other)]
    if task.status.state < pb.TASK_STATE_ASSIGNED:
        # Its node decides whom it waits for. It may get one only at the next boot, without its dependencies.
        if predecessors or context.service.dependencies.needs:
            return
    elif task.awaited_service != context.awaited_service:
        yield Act(
            f"show the dependency of {task.name}",
            patch(task, is_desired_ready, awaited_service=context.awaited_service),
        )
    if context.awaited_service:
        yield Wait(until=context.now + REPORT_POLL)
    elif beside is None or not task.takes_place_of:
        yield _start_after_predecessors(context, task, predecessors, beside, slot)


def _start_after_predecessors(
    context: PlanContext, task: pb.Task, predecessors: list[pb.Task], beside: pb.Task | None, slot: SlotTasks
) -> Action:
    """Starts the task unless it has to wait for one of `predecessors` other than `beside`."""
    if predecessors and why_held(context.view, task):
        # The wait may take days. An unassigned task shows why it is pending, and reserves no resources.
        return ask_to_replace(context, slot, task, pb.REPLACEMENT_CAUSE_REQUEUE)
    if len(predecessors) == 1 and _has_overlapped(context, task, predecessors[0], slot):
        # The old task may have a grace period of hours.
        predecessors = []
    stopping = (old for old in predecessors if old is not beside)
    if deadlines := [(until, old) for old in stopping if (until := waits_until(context, task, old))]:
        until, old = max(deadlines, key=lambda deadline: deadline[0])
        hostname = context.view.hostname(old.node_id)
        reason = f"{task.name} waits for {hostname}, where its predecessor may still run."
        # `wait_of` explains the wait for a task of the same slot whose node can report.
        is_explained = slot_key(old) == slot_key(task) and context.node_fit(old) is not NodeFit.LOST
        return Wait("" if is_explained else reason, until=until)
    missing_service = next((service.spec.name for service in context.missing_services), "")
    return Act(f"start {task.name}", start_prepared(task.id, missing_service))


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
    longest = STOP_WAIT_MAX if is_scaled_away else timedelta_from_ns(grace_ns) + STOP_WAIT_MAX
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


def _follow(context: PlanContext, task: pb.Task, beside: pb.Task | None, slot: SlotTasks) -> Iterator[Action]:
    """Replaces a task that has ended or cannot stay on its node, if another may follow. Owns all retries.

    `beside` is the slot's old task, which `task` was meant to replace, if the old task keeps running.
    """
    fit = context.node_fit(task)
    if context.is_global and fit is not NodeFit.FITS:
        yield ask_to_stop(context, task, "its node is drained or down")
    elif context.is_rolling and context.revision.is_outdated(task) and not context.spares(task):
        # The rollout gives the slot the new revision at once; a restart delay would gain nothing.
        return
    elif may_follow(task, slot.tasks):
        has_lost_node = fit is not NodeFit.FITS or task.status.state == pb.TASK_STATE_ORPHANED
        yield _move_on(context, task, slot) if has_lost_node else _restart(context, task)
    elif beside is None or not (task.replaces.cause in _LEAVING_CAUSES or context.is_done(task)):
        # Without its last attempt, a task that a budget keeps would get a first successor again, or stay.
        yield ask_to_stop(context, task, "no task may follow it")


def _move_on(context: PlanContext, task: pb.Task, slot: SlotTasks) -> Action:
    """Replaces a task that has lost its node or has to leave it. Its restart delay carries over."""
    cause = pb.REPLACEMENT_CAUSE_NODE_LOSS
    if context.node_fit(task) is NodeFit.LEAVING:
        cause = pb.REPLACEMENT_CAUSE_DRAIN if context.is_drained(task) else pb.REPLACEMENT_CAUSE_CONSTRAINT
    if context.serves_while_leaving(task):
        return ask_to_replace(context, slot, task, cause)
    is_due = restart.start_is_due(task, context.now)
    start_after, restarts = (
        (None, restart.restarts_after(task)) if is_due else (time_of(task.start_after), task.restarts)
    )
    return Act(f"move {task.name}", replace(context, task, cause, start_after=start_after, restarts=restarts))


def _restart(context: PlanContext, ended: pb.Task) -> Action:
    """Replaces a task that has ended by one that starts after the restart delay."""
    # A task that failed while being prepared waits out its own delay, or the slot would restart at once.
    if not restart.start_is_due(ended, context.now):
        return _restart_delay(ended, time_of(ended.start_after))
    start_after = restart.retry_at(ended, context.now)
    if start_after is not None and start_after > context.now:
        return _restart_delay(ended, start_after)
    restarts = restart.restarts_after(ended)
    delay = delay_before(restarts, policy_of(ended))
    if start_after is None and delay and not ended.status.ended_after_probe:
        start_after = context.now + delay
    successor = replace(
        context, ended, pb.REPLACEMENT_CAUSE_ENDED, start_after=start_after, restarts=restarts
    )
    return Act(f"restart {ended.name}", successor)


def _restart_delay(task: pb.Task, until: datetime) -> Wait:
    return Wait(f"{task.name} starts after its restart delay.", time_of(task.created_at), until)
