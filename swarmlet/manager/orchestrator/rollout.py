"""Rolling updates: which slots get the new revision, in what order, and when failures stop the update. Pure.

Nothing is kept between two plans, so a new leader continues where the old one stopped: `slot_updates` reads
the progress from the tasks and their `verdicts`, and each result is an event of `rules.services.updates`.

Unlike in SwarmKit (manager/orchestrator/update), the first batch acts as a canary: no other slot is updated
until it has stayed up for a moment. Slots in which nothing serves are replaced before those that serve, so
that a series of bad releases costs no more replicas than one.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta

from swarmlet.api import pb
from swarmlet.api.taskcause import has_cause
from swarmlet.api.taskstate import has_closed_port, is_ready, is_running, is_unhealthy
from swarmlet.api.updatestate import tolerates
from swarmlet.manager.orchestrator.actions import Act, Action, Wait, wait_for
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.replacement import Cause, ask_to_replace, ask_to_stop
from swarmlet.manager.orchestrator.slot import TAKEOVER_WAIT, is_changing
from swarmlet.manager.orchestrator.slot_updates import (
    SlotUpdate,
    classify_slot,
)
from swarmlet.manager.orchestrator.tasks import was_assigned
from swarmlet.manager.orchestrator.update_events import fail_update, send
from swarmlet.manager.orchestrator.update_waits import waits_of
from swarmlet.manager.orchestrator.verdicts import keep_running, no_node_until, waits_to_stay_up
from swarmlet.rules.services import updates
from swarmlet.rules.services.readiness import is_overdue
from swarmlet.rules.services.spec_changes import Change, classify
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import (
    Phase,
    Progress,
    SlotTasks,
    age_order,
    ended_by_itself,
    is_done,
    waits_for_node,
)
from swarmlet.rules.tasks.task_errors import name_with_node
from swarmlet.util.quantities import format_duration

FIRST_BATCH_WAIT_MAX = timedelta(seconds=10)
"""The first batch has to stay up for the monitor time, but at most for this long."""


def actions_at_rest(context: PlanContext, slots: Sequence[SlotTasks]) -> list[Action]:
    """Starts an update if tasks are outdated, or marks a revision as good once a task of it has stayed up."""
    service = context.service
    # Nearly always, comparing revisions is enough to see that there is nothing to do.
    suspects = (slot for slot in slots if slot.outdated or not slot.current)
    if any(classify_slot(context, slot).progress in (Progress.OUTDATED, Progress.IDLE) for slot in suspects):
        return [send(context, updates.Started())]
    if updates.is_verified(service):
        return []
    is_release = classify(updates.last_good_spec(service), service.spec) is Change.RELEASE
    has_nodes = bool(slots) and all(was_assigned(slot.task) for slot in slots)
    if is_release and has_nodes and not service.update_status.state:
        # A release to a stopped service finds no outdated task, and has to prove itself all the same.
        # Nothing shows that it is to blame for a replica without a node.
        return [send(context, updates.Started())]
    return [*_waits_to_run_well(context, slots)] or [send(context, updates.Verified())]


def update_actions(context: PlanContext, slots: list[SlotUpdate]) -> list[Action]:
    """Returns the next steps of a running update or rollback, or what it waits for."""
    if failure := failure_of(context, slots):
        return [failure]
    if slots and all(slot.has_no_capacity for slot in slots):
        # No slot has room for its task, so nothing that runs is updated yet.
        return [wait for slot in slots for wait in waits_of(context, slot)]
    if actions := batch_actions(context, slots) or monitor_waits(context, slots):
        return list(actions)
    if len(slots) < context.service.spec.mode.replicated.replicas:
        # This same plan creates the other slots.
        return [Wait()]
    is_verified = not any(slot.failed for slot in slots) and not _waits_to_run_well(
        context, (slot.slot for slot in slots)
    )
    return [send(context, updates.Completed(is_verified))]


def batch_actions(context: PlanContext, slots: list[SlotUpdate]) -> list[Action]:
    """Updates the first batch, and once that has passed the other slots. Empty if all have been updated."""
    if not context.awaits_first_batch:
        return advance(context, slots, pb.REPLACEMENT_CAUSE_UPDATE)
    batch = _first_batch(context, slots)
    waits = [wait for slot in batch for wait in _waits_to_pass(context, slot)]
    return (
        [*advance(context, batch, pb.REPLACEMENT_CAUSE_UPDATE), *waits]
        if waits
        else [send(context, updates.FirstBatchPassed())]
    )


def advance(context: PlanContext, slots: list[SlotUpdate], cause: Cause) -> list[Action]:
    """Asks to replace further tasks, as far as the parallelism and the delay allow. Empty if none is left."""
    if all(slot.progress is Progress.DONE and slot.replaced is None for slot in slots):
        return []
    for slot in () if context.awaits_first_batch else slots:
        if slot.progress is Progress.IDLE and context.spares(slot.task):
            slot.progress = Progress.OUTDATED
    waiting = [slot for slot in slots if slot.progress is Progress.OUTDATED]
    waiting.sort(key=lambda slot: _worth(context, slot.task))
    actions: list[Action] = []
    places = context.update_config.parallelism or len(slots)
    for slot in slots:
        if slot.progress is Progress.DONE and waits_for_node(slot.task):
            actions += waits_of(context, slot) if no_node_until(context, slot.task) > context.now else ()
        if slot.progress is Progress.IDLE:
            places -= 1
            actions += [ask_to_replace(context, slot.slot, slot.task, cause), *slot.waits]
        elif waits := _waits_in_batch(context, slot):
            places -= 1
            actions += waits
        elif cause == pb.REPLACEMENT_CAUSE_SECRET and (settling := settle_wait(context, slot)):
            # A rotation has no first batch that proves it.
            places -= 1
            actions += [settling, *slot.waits]
        elif slot.replaced is not None:
            stop = ask_to_stop(context, slot.replaced, "the next batch is due")
            places -= isinstance(stop, Wait)
            # If no other slot waits for its turn, the old task stays longer: see `slot.OVERLAP_MAX`.
            actions += [stop] if waiting else slot.waits
    for slot in waiting:
        if places <= 0:
            break
        actions.append(action := ask_to_replace(context, slot.slot, slot.task, cause))
        if isinstance(action, Act) or action.budget is None:
            places -= 1
            actions += slot.waits
    return actions or [Wait()]


def _worth(context: PlanContext, old: pb.Task) -> tuple[bool, bool, bool, int]:
    """Returns a sort key by which the task that an update should replace first is lowest.

    Tasks of a superseded release, and unready ones, come before those that are known to work. Among equals,
    those come first that a drain would replace anyway, and then those of the latest, least proven release.
    """
    is_good = context.is_good(old)
    return is_good, is_ready(old), not context.is_drained(old), 0 if is_good else -old.spec_version.index


def settle_wait(context: PlanContext, slot: SlotUpdate) -> Wait | None:
    """Returns the wait for a new task to run for so long that a wrong setting would have ended it."""
    if not slot.is_replaced or slot.reached_at is None:
        return None
    return wait_for(
        f"{slot.task.name} has to keep running for a moment.", slot.reached_at, SETTLE, context.now
    )


def _waits_in_batch(context: PlanContext, slot: SlotUpdate) -> list[Wait]:
    """Returns why a slot that has got its new task still counts against the parallelism."""
    if slot.progress is Progress.CHANGING or _awaits_readiness(slot):
        return waits_of(context, slot)
    if not slot.is_replaced or slot.reached_at is None:
        return []
    delay = timedelta_from_ns(delay_ns := context.update_config.delay_ns)
    if wait := wait_for(
        "", slot.reached_at, max(delay, context.overlap_min) if slot.replaced else delay, context.now
    ):
        return [
            wait._replace(reason=f"The next task follows after a delay of {format_duration(delay_ns)}.")
            if delay
            else wait,
            *slot.waits,
        ]
    return []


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


def _first_batch(context: PlanContext, slots: list[SlotUpdate]) -> list[SlotUpdate]:
    """Returns the slots of the first batch. Before it has started, returns those that may form it."""
    started = [slot for slot in slots if _has_started(slot)]
    if any(TAKEOVER_WAIT in slot.waits for slot in started):
        # Only those that have taken over count: the others may need what a held takeover would free.
        started = [slot for slot in started if is_changing(context, slot.slot)] or started
    serving = [slot for slot in slots if slot.progress is Progress.OUTDATED]
    idle = [slot for slot in slots if slot.progress is Progress.IDLE]
    broken = [slot for slot in idle if not context.spares(slot.task)]
    if started or broken:
        return [*started, *broken]
    unverified = [slot for slot in serving if not context.is_good(slot.task)]
    return unverified or [*idle[: context.update_config.parallelism or None], *serving]


def _has_started(slot: SlotUpdate) -> bool:
    """Whether the slot has got the new revision, and can show whether that revision works."""
    if slot.progress in (Progress.OUTDATED, Progress.IDLE):
        return False
    if slot.has_no_capacity:
        # This wait is short, and another first batch would cost another replica.
        return has_cause(slot.task.status, pb.TASK_CAUSE_KIND_AWAITS_RETURN)
    if not slot.slot.current:
        return ended_by_itself(slot.task)
    # An added replica may find room only after other replicas have been updated.
    return slot.is_replaced or not waits_for_node(slot.task)


def _waits_to_pass(context: PlanContext, slot: SlotUpdate) -> list[Wait]:
    """Returns why a slot of the first batch still blocks the update. A tolerated failure counts as passed."""
    if not _has_started(slot):
        return [Wait()]
    if slot.failed is not None or not slot.slot.current:
        return []
    attempts = (task for task in slot.slot.attempts() if not context.has_left_behind(task))
    waits = waits_to_stay_up(context, attempts, min(context.monitor, FIRST_BATCH_WAIT_MAX))
    return waits and [*waits, *waits_of(context, slot)]


def _waits_to_run_well(context: PlanContext, slots: Iterable[SlotTasks]) -> list[Wait]:
    """Returns no waits once a task of the current revision has stayed up for the monitor time, or is done."""
    tasks = (slot.task for slot in slots if slot.phase in (Phase.RUNNING, Phase.DONE))
    return waits_to_stay_up(
        context, (task for task in tasks if not context.revision.is_outdated(task)), context.monitor
    )


def monitor_waits(context: PlanContext, slots: list[SlotUpdate]) -> list[Wait]:
    """Returns no waits once the monitor time of all new tasks is over."""
    if again := [slot for slot in slots if slot.is_tried_again]:
        return [wait for slot in again for wait in waits_of(context, slot)]
    # Added slots began with the new revision, and restarts may have filled the history of others.
    watched = [slot for slot in slots if slot.is_replaced or context.owns(slot.task)]
    unproven = (slot for slot in watched if slot.task.verdict != pb.VERDICT_HEALTHY)
    done_at = max((slot.reached_at for slot in unproven if slot.reached_at), default=None)
    if done_at and (wait := wait_for(keep_running(context.monitor), done_at, context.monitor, context.now)):
        return [wait]
    unready = [wait for slot in filter(_awaits_readiness, watched) for wait in waits_of(context, slot)]
    return unready or [wait for slot in watched for wait in _waits_for_evidence(context, slot)]


def _waits_for_evidence(context: PlanContext, slot: SlotUpdate) -> list[Wait]:
    """Returns no waits once it is known how the slot's new task has fared in its monitor time.

    A task that has yet to start has shown nothing, and neither has one whose node was lost or rebooted.
    A slot without a node has its own deadline.
    """
    if slot.failed is not None or not slot.slot.current or waits_for_node(slot.task):
        return []
    if slot.reached_at is None:
        return [] if slot.slot.phase is Phase.BLOCKED else waits_of(context, slot)
    attempts = slot.slot.attempts()
    if any(task.HasField("node_lost_at") or task.status.interrupted for task in attempts):
        waits = waits_to_stay_up(context, attempts, context.monitor)
        return waits and [*waits, *waits_of(context, slot)]
    is_unproven = is_running(slot.task) and not slot.task.verdict
    wait = context.wait_for_report(slot.task, slot.reached_at + context.monitor) if is_unproven else None
    return [] if wait is None else [wait]


def failure_of(context: PlanContext, slots: list[SlotUpdate]) -> Act | None:
    """Returns the action that pauses or rolls back the update, if too many tasks have failed."""
    config = context.update_config
    failures = [slot.failed for slot in slots if slot.failed is not None]
    if not failures or config.failure_action == pb.FAILURE_ACTION_CONTINUE:
        return None
    involved = sum(slot.is_replaced or slot.progress is not Progress.DONE for slot in slots)
    if tolerates(config, len(failures) / max(involved, 1)):
        return None
    task = max(failures, key=age_order)
    failure = updates.TaskFailed(
        describe_failure(context, task),
        has_no_node=waits_for_node(task),
        is_rejected=task.status.state == pb.TASK_STATE_REJECTED,
        is_overdue=is_overdue(task, context.service),
        is_done=is_done(task),
    )
    return Act(failure.message, fail_update(context, failure))


def describe_failure(context: PlanContext, failed: pb.Task) -> str:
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
    error = (
        status.err or status.health_error or status.restarts_in_place.last_error or status.not_ready.reason
    )
    return f"{name}: {error.strip().rstrip('.') or 'failed without a reason'}"
