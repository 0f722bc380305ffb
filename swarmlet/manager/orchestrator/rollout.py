"""Rolling updates: which slots get the new revision, in what order, and when failures cause a pause or a
rollback.

Called by the service planners with all slots of a service. Nothing is kept between two calls, so a new
leader continues where the old one stopped: `slot_updates` reads the progress from the tasks, and each
result is sent as an event to the state machine, `rules.services.updates`.

Unlike in SwarmKit (manager/orchestrator/update), the `first_batch` must pass before others start, and slots
in which nothing serves are replaced before those that serve. While the `gate` is at its canaries, only their
slots take part. A `budget` may keep an old task running for longer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from swarmlet.api import pb
from swarmlet.api.taskstate import has_closed_port, is_ready, is_running, is_unhealthy
from swarmlet.api.updatestate import tolerates
from swarmlet.manager.orchestrator import first_batch, gate
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.replacement import Handover, handover_of
from swarmlet.manager.orchestrator.restart import timedelta_from_ns
from swarmlet.manager.orchestrator.secret_rotation import plan_rotation
from swarmlet.manager.orchestrator.slot import replace, retire
from swarmlet.manager.orchestrator.slot_updates import SlotUpdate, classify_slot, is_of_update, no_node_until
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK, has_elapsed, is_over, time_of
from swarmlet.manager.orchestrator.update_events import fail_update, send_event
from swarmlet.manager.reconcile import Edit, ReconcilePlan
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.services import updates
from swarmlet.rules.services.readiness import is_overdue
from swarmlet.rules.tasks.slot_tasks import (
    Phase,
    Progress,
    SlotTasks,
    age_order,
    is_done,
    reached_running_at,
    waits_for_node,
)
from swarmlet.rules.tasks.task_errors import name_with_node


def plan_rollout(
    context: PlanContext, slot_tasks: Sequence[SlotTasks], plan: ReconcilePlan
) -> Iterator[None]:
    """Adds to `plan` the next steps of the service's update, and its beginning and end.

    Yields after classifying each slot, so that planning may pause.
    """
    if context.is_paused or context.service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        return
    if not context.is_updating:
        _plan_at_rest(context, slot_tasks, plan)
        return
    slots: list[SlotUpdate] = []
    for tasks in slot_tasks:
        slots.append(classify_slot(context, tasks))
        yield
    if context.is_held_back:
        _plan_canaries(context, slots, plan)
    elif _stop_on_failure(context, slots, plan):
        return
    elif slots and all(slot.has_no_capacity for slot in slots):
        # No slot has room for its task, so nothing that runs is updated yet.
        return
    elif context.awaits_first_batch:
        _plan_first_batch(context, slots, plan)
    elif any(map(_is_in_progress, slots)):
        _advance(context, slots, plan)
    elif _is_monitor_over(context, slots, plan):
        is_verified = not any(slot.failed for slot in slots) and _has_run_well(context, slot_tasks, plan)
        plan.edits.append(send_event(context, updates.Completed(is_verified)))


def _plan_at_rest(context: PlanContext, slots: Sequence[SlotTasks], plan: ReconcilePlan) -> None:
    """Plans to start an update if tasks are outdated, for a service with no update in progress.

    Otherwise plans to mark an unverified revision as good, once one of its tasks has stayed up for the
    monitor time or has completed.
    """
    # Nearly always, comparing revisions is enough to see that there is nothing to do.
    suspects = (slot for slot in slots if slot.outdated or not slot.current)
    if any(classify_slot(context, slot).progress in (Progress.OUTDATED, Progress.IDLE) for slot in suspects):
        plan.edits.append(send_event(context, updates.Started()))
    elif not updates.is_verified(context.service) and _has_run_well(context, slots, plan):
        plan.edits.append(send_event(context, updates.Verified()))


def _has_run_well(context: PlanContext, slots: Iterable[SlotTasks], plan: ReconcilePlan) -> bool:
    """Whether a task of the current revision has stayed up for the monitor time, or has done its work."""
    tasks = (slot.task for slot in slots if slot.phase in (Phase.RUNNING, Phase.DONE))
    current = (task for task in tasks if not context.revision.is_outdated(task))
    return any(first_batch.has_stayed_up(context, task, context.monitor, plan) for task in current)


def _plan_first_batch(context: PlanContext, slots: list[SlotUpdate], plan: ReconcilePlan) -> None:
    """Updates only the slots of the first batch, until all of them have passed."""
    batch = first_batch.members(context, slots)
    if all(first_batch.has_passed(context, slot, plan) for slot in batch):
        plan.edits.append(send_event(context, updates.FirstBatchPassed()))
    else:
        _advance(context, batch, plan)


def _plan_canaries(context: PlanContext, slots: list[SlotUpdate], plan: ReconcilePlan) -> None:
    """Updates as many slots as the spec wants canaries, and holds the update once the canaries run."""
    canaries = [slot for slot in slots if slot.progress in (Progress.CHANGING, Progress.DONE)]
    others = [slot for slot in slots if slot.progress in (Progress.OUTDATED, Progress.IDLE)]
    paused = _tasks_on_paused_nodes(context, slots)
    paused_canaries = sum(not context.revision.is_outdated(task) for task in paused)
    wanted = context.service.spec.canary.tasks - paused_canaries
    if len(canaries) < wanted:
        canaries += _candidates(context, others)[: wanted - len(canaries)]
    is_held = context.service.update_status.state == pb.UPDATE_STATE_HELD
    if _stop_on_failure(context, canaries, plan):
        return
    lack_nodes = bool(canaries) and all(slot.has_no_capacity for slot in canaries)
    # Slots that this same plan creates are not among `slots`.
    is_growing = 0 < len(slots) < context.service.spec.mode.replicated.replicas
    covers_all = len(canaries) == len(slots) and not is_growing and not _has_absent_nodes(context, slots)
    if covers_all and not context.service.gate.HasField("held_at"):
        # Nothing is left to hold back. Scaling down does not end a hold, however.
        plan.edits.append(send_event(context, updates.Promoted()))
    elif not is_held and lack_nodes:
        # No canary runs, so nothing shows that the revision works.
        return
    elif context.awaits_first_batch:
        _plan_first_batch(context, canaries, plan)
    elif any(map(_is_in_progress, canaries)):
        _advance(context, canaries, plan)
        if is_held:
            plan.edits.append(send_event(context, updates.Progressed()))
    elif not is_held and not _is_monitor_over(context, canaries, plan):
        return
    elif not context.service.gate.rotated_secrets:
        is_tested = (
            paused_canaries > 0 or not canaries or any(_has_lasted(context, slot) for slot in canaries)
        )
        _hold_at_canaries(context, len(canaries) + paused_canaries, len(slots) + len(paused), plan, is_tested)
    elif failed := plan_rotation(context, [slot.slot for slot in others], plan):
        failure = updates.TaskFailed(_reason(context, failed), is_done=is_done(failed))
        plan.edits.append(send_event(context, failure))


def _has_absent_nodes(context: PlanContext, slots: list[SlotUpdate]) -> bool:
    """Whether a global service has more nodes than canaries, counting nodes now left out of the update."""
    if not context.is_global or not slots:
        return False
    spec = context.service.spec
    used = {task.node_id for task in context.view.tasks.find("service", context.service.id)}
    nodes = (context.node(node_id) for node_id in used - {slot.task.node_id for slot in slots})
    constraints = spec.task_template.placement.constraints
    absent = sum(node is not None and node_matches(constraints, node) for node in nodes)
    return absent > 0 and len(slots) + absent > spec.canary.tasks


def _tasks_on_paused_nodes(context: PlanContext, slots: list[SlotUpdate]) -> list[pb.Task]:
    """Returns the running task of a global service on each node that takes no part in its update."""
    if not context.is_global:
        return []
    taking_part = {slot.task.node_id for slot in slots}
    tasks = sorted(context.view.tasks.find("service", context.service.id), key=age_order)
    running = (task for task in tasks if is_running(task) and context.is_viable(task))
    return list({task.node_id: task for task in running if task.node_id not in taking_part}.values())


def _candidates(context: PlanContext, outdated: list[SlotUpdate]) -> list[SlotUpdate]:
    """Returns the outdated slots in the order in which they become canaries.

    First come the canaries of a rollout that this one has superseded, then the slots that serve.
    """
    if context.is_global:
        constraints = context.service.spec.task_template.placement.constraints
        nodes = ((slot, context.view.nodes.get(slot.task.node_id)) for slot in outdated)
        outdated = [slot for slot, node in nodes if node is not None and node_matches(constraints, node)]
    stable = context.service.gate.stable.spec.container_spec
    return sorted(
        outdated, key=lambda slot: (slot.task.spec.container_spec == stable, slot.progress is Progress.IDLE)
    )


def _has_lasted(context: PlanContext, canary: SlotUpdate) -> bool:
    """Whether the canary has had a node and a ready task since the hold began, or has ended by itself."""
    if canary.has_no_capacity:
        return False
    if canary.failed is not None or any(map(is_done, canary.slot.recent)):
        return True
    since = reached_running_at(canary.task)
    return since is not None and is_over(since + context.canary_wait, context.canary_wait, context.now)


def _hold_at_canaries(
    context: PlanContext, canaries: int, slots: int, plan: ReconcilePlan, is_tested: bool
) -> None:
    """Plans to hold the update at its canaries, or to promote it once the canary wait is over.

    `canaries` and `slots` are the numbers of updated slots and of all slots, for the status message.
    Without `is_tested`, no canary has run throughout, and the wait begins again when it is over.
    """
    status, since = context.service.update_status, time_of(context.service.gate.held_at)
    is_due = bool(context.canary_wait) and context.now >= since + context.canary_wait
    # After a clock was set back the wait begins again: it must not end early.
    if (
        status.state != pb.UPDATE_STATE_HELD
        or since > context.now + CLOCK_SLACK
        or (is_due and not is_tested)
    ):
        plan.edits.append(gate.hold_at_canaries(context, canaries, slots, context.now))
    elif is_due:
        plan.edits.append(send_event(context, updates.Promoted()))
    elif status.message != gate.canary_hold_message(context, canaries, slots, since):
        plan.edits.append(gate.hold_at_canaries(context, canaries, slots, since))
    elif context.canary_wait:
        plan.requeue_at(since + context.canary_wait)


def _is_in_progress(slot: SlotUpdate) -> bool:
    """Whether the slot's update is unfinished, or its old task still runs."""
    return slot.progress is not Progress.DONE or slot.replaced is not None


def _advance(context: PlanContext, slots: list[SlotUpdate], plan: ReconcilePlan) -> None:
    """Gives further slots their new tasks, as far as the parallelism, the delay and the budget allow."""
    config = context.update_config
    delay = timedelta_from_ns(config.delay_ns)
    busy = 0
    for slot in () if context.awaits_first_batch else slots:
        if slot.progress is Progress.IDLE and context.spares(slot.task):
            slot.progress = Progress.OUTDATED
    waiting = [slot for slot in slots if slot.progress is Progress.OUTDATED]
    # Tasks of a superseded release, and unready ones, are replaced before those that are known to work.
    # Among equals, those come first that a drain would replace anyway.
    waiting.sort(
        key=lambda slot: (context.is_good(slot.task), is_ready(slot.task), not context.is_drained(slot.task))
    )
    for slot in slots:
        pause = max(delay, context.overlap_min) if slot.replaced else delay
        replaced_at = slot.reached_at if slot.is_replaced else None
        is_unplaced = slot.slot.current and waits_for_node(slot.task)
        if is_unplaced and (until := no_node_until(context, slot.task)) > context.now:
            plan.requeue_at(until)
        if slot.progress is Progress.IDLE:
            busy += 1
            # The slot's task may still be running, on a node that it has to leave.
            overlaps = handover_of(context, slot.task, slot.slot) is Handover.WHEN_READY
            if overlaps or context.budget.allows(slot.task):
                plan.edits.append(_replace(context, slot))
        elif (
            slot.progress is Progress.CHANGING
            or _awaits_readiness(slot)
            or (replaced_at and not has_elapsed(replaced_at, pause, context.now, plan))
            or (slot.replaced and not context.budget.allows(slot.replaced))
        ):
            busy += 1
        elif slot.replaced and waiting:
            # If no other slot waits for its turn, the old task stays longer: see `replacement.OVERLAP_MAX`.
            plan.edits.append(retire(context, slot.replaced))
    limit = config.parallelism or len(slots)
    allowed = (
        slot
        for slot in waiting
        if not context.stops_first(slot.task) or context.budget.allows_preparing(slot.task)
    )
    for slot in islice(allowed, max(limit - busy, 0)):
        plan.edits.append(_replace(context, slot))


def _awaits_readiness(slot: SlotUpdate) -> bool:
    """Whether the slot's new task is unhealthy, has a closed port, or has never accepted a connection.

    A task that is only busy does not hold the update back.
    """
    return (
        slot.progress is Progress.DONE
        and slot.failed is None
        and is_running(slot.task)
        and (has_closed_port(slot.task) or is_unhealthy(slot.task))
        and not slot.task.status.not_ready.is_overdue
    )


def _replace(context: PlanContext, slot: SlotUpdate) -> Edit:
    """Returns the edit that creates the slot's new task. An old task that is up is not stopped yet."""
    if context.is_up(slot.task):
        handover = Handover.WHEN_PREPARED if context.stops_first(slot.task) else Handover.WHEN_READY
    else:
        handover = handover_of(context, slot.task, slot.slot)
    return replace(
        context,
        slot.task,
        is_canary=context.is_held_back,
        stop_old=handover is Handover.AT_ONCE,
        waits_for=slot.task.id if handover is Handover.WHEN_PREPARED else "",
    )


def _is_monitor_over(context: PlanContext, slots: list[SlotUpdate], plan: ReconcilePlan) -> bool:
    """Whether the monitor time of all new tasks is over."""
    if again := [slot.task for slot in slots if slot.is_tried_again]:
        for task in filter(waits_for_node, again):
            plan.requeue_at(no_node_until(context, task))
        return False
    watched = [slot for slot in slots if slot.is_replaced]
    if not watched:
        # Scaling has left only slots that began with the new revision, or restarts have filled their history.
        watched = [slot for slot in slots if is_of_update(context, slot.task)]
    done_at = max((slot.reached_at for slot in watched if slot.reached_at), default=None)
    if done_at is not None and not has_elapsed(done_at, context.monitor, context.now, plan):
        return False
    if any(map(_awaits_readiness, watched)):
        return False
    return all(context.is_confirmed(slot.task, plan) for slot in watched if is_running(slot.task))


def _stop_on_failure(context: PlanContext, slots: list[SlotUpdate], plan: ReconcilePlan) -> bool:
    """Pauses or rolls back the update if too many tasks have failed. Returns whether that is so."""
    config = context.update_config
    if config.failure_action == pb.FAILURE_ACTION_CONTINUE:
        return False
    failures = [slot.failed for slot in slots if slot.failed is not None]
    involved = sum(slot.is_replaced or slot.progress is not Progress.DONE for slot in slots)
    if not failures or tolerates(config, len(failures) / max(involved, 1)):
        return False
    task = max(failures, key=age_order)
    failure = updates.TaskFailed(
        _reason(context, task),
        has_no_node=waits_for_node(task),
        is_rejected=task.status.state == pb.TASK_STATE_REJECTED,
        is_overdue=is_overdue(task, context.service),
        is_done=is_done(task),
    )
    plan.edits.append(fail_update(context, failure))
    return True


def _reason(context: PlanContext, failed: pb.Task) -> str:
    """Returns a message with the failed task's name and error. The update's state says what followed."""
    node = context.view.nodes.get(failed.node_id)
    # A global service's tasks are named by the ids of their nodes, which mean nothing to users.
    hostname = node.description.hostname if node is not None else ""
    name = f"{failed.service_name} on {hostname}" if hostname and not failed.slot else failed.name
    name = name_with_node(name, failed, context.view.nodes.get)
    if failed.started_without:
        name = f"{name}, which was started while {failed.started_without} was missing"
    if failed.status.state == pb.TASK_STATE_COMPLETE:
        setting = f"--{context.kind}-failure-action continue (in a stack: deploy.{context.kind}_config)"
        hint = f". If it is meant to end, use {setting}" if is_done(failed) else ""
        return f"{name}: ended after its start, with exit code 0{hint}"
    status = failed.status
    error = status.err or status.health_error or status.not_ready.reason
    return f"{name}: {error.strip().rstrip('.') or 'failed without a reason'}"
