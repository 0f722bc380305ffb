"""Rolling updates: which slots get the new revision, in what order, and when failures cause a pause or a
rollback.

Called by the service planners with all slots of a service. Nothing is kept between two
calls: which tasks are being replaced, since when, and which failed is read from the tasks
and from the service's update status, so that a new leader continues where the old one
stopped. Behaviour and messages are SwarmKit's (manager/orchestrator/update), except for
slots in which nothing serves: those are replaced at once, before all others, and the
others wait for them. While the gate is at its canaries (`gate`), only their slots take part.
A `budget` may keep an old task running for longer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice

from swarmlet.api import pb
from swarmlet.api.features import CAUSES_LEVEL
from swarmlet.api.taskstate import ended_at, is_desired, is_periodic_run, is_running, is_terminal
from swarmlet.api.updatestate import CANNOT_ROLL_BACK
from swarmlet.control.resources.revisions import (
    network_names,
    rejoin_networks,
    revisions_of,
    with_present_safeguards,
)
from swarmlet.manager.orchestrator import gate
from swarmlet.manager.orchestrator.context import SETTLE, PlanContext
from swarmlet.manager.orchestrator.replacement import may_be_joined
from swarmlet.manager.orchestrator.restart import is_finally_complete, nanoseconds
from swarmlet.manager.orchestrator.secret_rotation import plan_rotation
from swarmlet.manager.orchestrator.slot import replace, retire
from swarmlet.manager.orchestrator.tasks import (
    CLOCK_SLACK,
    NodeFit,
    is_over,
    time_of,
    unchanged_service,
    was_assigned,
)
from swarmlet.manager.reconcile import Edit, ReconcilePlan, edit
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.privileges import spec_refusal
from swarmlet.rules.revision import IN_PROGRESS
from swarmlet.rules.slot_tasks import (
    Progress,
    SlotTasks,
    age_order,
    ended_by_itself,
    reached_running_at,
)
from swarmlet.rules.task_errors import name_with_node
from swarmlet.rules.waits import NO_NODE_SECONDS
from swarmlet.rules.writers import rollback_refusal
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.following import note_rollback
from swarmlet.store.opened_paths import opened_paths
from swarmlet.store.routes import route_conflict
from swarmlet.store.store import Transaction
from swarmlet.store.tables import REFERENCES, Tables

NO_NODE_MAX = timedelta(seconds=NO_NODE_SECONDS)
_KEEPS_CANARIES = (
    "that would drop the canaries, which ran well until a secret or config changed. Correct its data"
)


@dataclass
class _Slot:
    slot: SlotTasks
    progress: Progress
    old: pb.Task
    """What would be replaced."""
    is_replaced: bool = False
    """Whether it had a task of another revision before."""
    reached_at: datetime | None = None
    failed: pb.Task | None = None
    """The slot's first task that counts as a failure of this update."""
    replaced: pb.Task | None = None
    """The old task, if it still runs although the new one does too."""
    has_no_capacity: bool = False
    """Whether no node has room for the slot's task, nor had before the update."""
    is_tried_again: bool = False
    """Whether none of its new tasks has run or ended since the update was resumed, but some had before."""


def plan_rollout(s: PlanContext, slots: Iterable[SlotTasks], plan: ReconcilePlan) -> Iterator[None]:
    """Adds to `plan` the next steps of the service's update, and its beginning and end.

    Looks at one slot in each step.
    """
    if s.is_paused or s.service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        return
    if not s.is_updating:
        # Nearly always, comparing revisions is enough to see that there is nothing to do.
        suspects = (slot for slot in slots if slot.outdated or not slot.current)
        if any(_classify_slot(s, slot).progress in (Progress.OUTDATED, Progress.IDLE) for slot in suspects):
            plan.edits.append(_set_status(s, pb.UPDATE_STATE_UPDATING, IN_PROGRESS))
        return
    judged: list[_Slot] = []
    for slot in slots:
        judged.append(_classify_slot(s, slot))
        yield
    if s.is_held_back:
        _plan_canaries(s, judged, plan)
    elif _stop_on_failure(s, judged, plan):
        return
    elif any(map(_is_in_progress, judged)):
        _advance(s, judged, plan)
    elif not judged or not all(slot.has_no_capacity for slot in judged):
        # Otherwise no slot has room for its task, so nothing that runs is updated yet.
        _finish(s, judged, plan)


# ---- canaries


def _plan_canaries(s: PlanContext, judged: list[_Slot], plan: ReconcilePlan) -> None:
    """Keeps as many slots on the new revision as there are to be canaries, and holds once these run."""
    canaries = [slot for slot in judged if slot.progress in (Progress.CHANGING, Progress.DONE)]
    others = [slot for slot in judged if slot.progress in (Progress.OUTDATED, Progress.IDLE)]
    paused = _tasks_on_paused_nodes(s, judged)
    paused_canaries = sum(not s.revision.is_outdated(task) for task in paused)
    wanted = s.service.spec.canary.tasks - paused_canaries
    if len(canaries) < wanted:
        canaries += _candidates(s, others)[: wanted - len(canaries)]
    is_held = s.service.update_status.state == pb.UPDATE_STATE_HELD
    if _stop_on_failure(s, canaries, plan):
        return
    # Slots that this same plan creates are not among the judged.
    is_growing = 0 < len(judged) < s.service.spec.mode.replicated.replicas
    if len(canaries) == len(judged) and not is_growing and not s.service.gate.HasField("held_at"):
        # Nothing is left to hold back. Scaling down does not end a hold, however.
        plan.edits.append(gate.promote(s))
    elif any(map(_is_in_progress, canaries)):
        _advance(s, canaries, plan)
        if is_held:
            plan.edits.append(gate.interrupt_canary_hold(s))
    elif not is_held and not _is_monitor_over(s, canaries, plan):
        return
    elif not s.service.gate.rotated_secrets:
        _hold_at_canaries(s, len(canaries) + paused_canaries, len(judged) + len(paused), plan)
    elif failed := plan_rotation(s, [slot.slot for slot in others], plan):
        plan.edits.append(_set_status(s, pb.UPDATE_STATE_PAUSED, _reason(s, failed)))


def _tasks_on_paused_nodes(s: PlanContext, judged: list[_Slot]) -> list[pb.Task]:
    """Returns the running task of a global service on each node that takes no part in its update."""
    if not s.is_global:
        return []
    taking_part = {slot.old.node_id for slot in judged}
    tasks = sorted(s.view.tasks.find("service", s.service.id), key=age_order)
    running = (task for task in tasks if is_running(task) and s.is_healthy(task))
    return list({task.node_id: task for task in running if task.node_id not in taking_part}.values())


def _candidates(s: PlanContext, outdated: list[_Slot]) -> list[_Slot]:
    """Returns the outdated slots in the order in which they become canaries.

    First come the canaries of a rollout that this one has superseded, then the slots that serve.
    """
    if s.is_global:
        constraints = s.service.spec.task_template.placement.constraints
        nodes = ((slot, s.view.nodes.get(slot.old.node_id)) for slot in outdated)
        outdated = [slot for slot, node in nodes if node is not None and node_matches(constraints, node)]
    stable = s.service.gate.stable.spec.container_spec
    return sorted(
        outdated, key=lambda slot: (slot.old.spec.container_spec == stable, slot.progress is Progress.IDLE)
    )


def _hold_at_canaries(s: PlanContext, canaries: int, slots: int, plan: ReconcilePlan) -> None:
    status, since = s.service.update_status, time_of(s.service.gate.held_at)
    # After a clock was set back the wait begins again: it must not end early.
    if status.state != pb.UPDATE_STATE_HELD or since > s.now + CLOCK_SLACK:
        plan.edits.append(gate.hold_at_canaries(s, canaries, slots, s.now))
    elif s.canary_wait and s.now >= since + s.canary_wait:
        plan.edits.append(gate.promote(s))
    elif status.message != gate.canary_hold_message(s, canaries, slots, since):
        plan.edits.append(gate.hold_at_canaries(s, canaries, slots, since))
    elif s.canary_wait:
        plan.requeue_at(since + s.canary_wait)


# ---- judging


def _is_in_progress(slot: _Slot) -> bool:
    return slot.progress is not Progress.DONE or slot.replaced is not None


def _classify_slot(s: PlanContext, slot: SlotTasks) -> _Slot:
    """Adds to the slot's progress what depends on time: since when it is done, and what has failed."""
    recent, serving = slot.recent, slot.attempts(s.is_healthy)
    earlier = [at for t in serving if _ended_before(s, t) and (at := reached_running_at(t)) is not None]
    now = [at for t in serving if not _ended_before(s, t) and (at := reached_running_at(t)) is not None]
    now += (_no_node_until(s, t) for t in recent if _has_no_node(s, t))
    reached = now or earlier
    failed = next((t for t in recent if _is_of_update(s, t) and _has_failed(s, t)), None)
    if slot.current:
        new = slot.current[0]
        if _waits_for_node(new) and slot.is_replaced and _had_no_node(s, slot):
            # There was no room for it before the update either: no reason to hold the update up.
            return _Slot(slot, Progress.DONE, new, has_no_capacity=True)
        is_tried_again = slot.is_replaced and bool(earlier) and not now
        progress = Progress.DONE if reached else slot.progress(s.is_healthy)
        if is_tried_again and any(map(s.is_up, slot.outdated)):
            # The earlier attempts have left the old task in place, so the slot is still to be changed.
            progress = Progress.CHANGING
        runs = new.status.state == pb.TASK_STATE_RUNNING and s.is_healthy(new)
        replaced = next((t for t in slot.outdated if runs and s.is_up(t)), None)
        reached_at = min(reached, default=None)
        return _Slot(
            slot, progress, new, slot.is_replaced, reached_at, failed, replaced, is_tried_again=is_tried_again
        )
    if recent and ended_by_itself(slot.newest) and _was_tried(s, slot.newest):
        # Tried, failed and given up: the old task, if there still is one, goes on.
        return _Slot(slot, Progress.DONE, slot.newest, True, ended_at(slot.newest), failed)
    return _Slot(slot, slot.progress(s.is_healthy), slot.outdated[0] if slot.outdated else slot.newest)


def _had_no_node(s: PlanContext, slot: SlotTasks) -> bool:
    """Whether the slot was without a node when the update reached it, and has found none since.

    A slot also counts if its old task was lost with its node before a new one was tried: that node may have
    been dead already, or may only just have returned.
    """
    earlier = slot.tasks[: len(slot.tasks) - len(slot.recent)]
    old, was_tried = earlier[-1], map(reached_running_at, slot.recent)
    if old.HasField("node_lost_at") and not is_desired(old) and not any(was_tried):
        return True
    if any(map(was_assigned, slot.recent)):
        return False
    placed = [task for task in earlier if was_assigned(task) and s.node_fit(task) is not NodeFit.LOST]
    return not any(task is old or is_desired(task) for task in placed)


def _is_of_update(s: PlanContext, task: pb.Task) -> bool:
    """Whether a task that is up to date belongs to the present update.

    Scaling, a label and the like make spec versions of their own, and the update goes on through them.
    """
    first = s.service.update_status.first_spec_version or s.service.spec_version.index
    return s.is_held_back or task.spec_version.index >= first


def _was_tried(s: PlanContext, ended: pb.Task) -> bool:
    """Whether the task ended in this update: what ended before a paused one was resumed does not count."""
    status = s.service.update_status
    if not _is_of_update(s, ended) or status.state == pb.UPDATE_STATE_NONE:
        return False
    began = time_of(status.started_at)
    # A beginning in the future was written by a clock that has been set back since.
    return ended_at(ended) >= began or began > s.now + CLOCK_SLACK


def _has_failed(s: PlanContext, task: pb.Task) -> bool:
    if _has_no_node(s, task):
        return True
    if not ended_by_itself(task) or is_finally_complete(task) or is_periodic_run(task):
        return False
    if ended_at(task) < time_of(s.service.update_status.started_at):
        # The user who resumed a paused update knew what had failed before.
        return False
    if s.is_held_back or not task.HasField("running_since"):
        # Canaries are monitored for as long as the update is held.
        return True
    return ended_at(task) - time_of(task.running_since) <= s.monitor


def _ended_before(s: PlanContext, task: pb.Task) -> bool:
    """Whether the task had ended when the update began, or was resumed."""
    return is_terminal(task.status.state) and ended_at(task) < time_of(s.service.update_status.started_at)


def _has_no_node(s: PlanContext, task: pb.Task) -> bool:
    """Whether the new task has waited long enough for a node, or for an address."""
    return _waits_for_node(task) and is_over(_no_node_until(s, task), NO_NODE_MAX, s.now)


def _waits_for_node(task: pb.Task) -> bool:
    return task.status.state < pb.TASK_STATE_ASSIGNED and bool(task.status.err)


def _no_node_until(s: PlanContext, task: pb.Task) -> datetime:
    return max(time_of(task.created_at), time_of(s.service.update_status.started_at)) + NO_NODE_MAX


# ---- steps


def _advance(s: PlanContext, judged: list[_Slot], plan: ReconcilePlan) -> None:
    config = s.update_config
    delay = nanoseconds(config.delay_ns)
    busy = 0
    waiting = [slot for slot in judged if slot.progress is Progress.OUTDATED]
    for slot in judged:
        pause = max(delay, SETTLE) if slot.replaced else delay
        if slot.progress is Progress.IDLE:
            busy += 1
            # It may still run, on a node that it has to leave.
            if may_be_joined(s, slot.old, slot.slot) or s.budget.allows(slot.old):
                plan.edits.append(_replace(s, slot))
        elif slot.progress is Progress.CHANGING:
            busy += 1
            if _waits_for_node(slot.old):
                plan.requeue_at(_no_node_until(s, slot.old))
        elif slot.is_replaced and slot.reached_at and not is_over(slot.reached_at + pause, pause, s.now):
            busy += 1
            plan.requeue_at(slot.reached_at + pause)
        elif slot.replaced and not s.budget.allows(slot.replaced):
            busy += 1
        elif slot.replaced and waiting:
            # If no other slot waits for its turn, the old task stays longer: see `replacement.OVERLAP_MAX`.
            plan.edits.append(retire(s, slot.replaced))
    limit = config.parallelism or len(judged)
    allowed = (slot for slot in waiting if not s.stops_first(slot.old) or s.budget.allows_preparing(slot.old))
    for slot in islice(allowed, max(limit - busy, 0)):
        plan.edits.append(_replace(s, slot))


def _replace(s: PlanContext, slot: _Slot) -> Edit:
    """Gives the slot its new task. The one that serves there goes on until the new one has taken over."""
    if not s.is_up(slot.old):
        return replace(
            s, slot.old, is_canary=s.is_held_back, stop_old=not may_be_joined(s, slot.old, slot.slot)
        )
    waits_for = slot.old.id if s.stops_first(slot.old) else ""
    return replace(s, slot.old, is_canary=s.is_held_back, stop_old=False, waits_for=waits_for)


def _is_monitor_over(s: PlanContext, judged: list[_Slot], plan: ReconcilePlan) -> bool:
    """Whether the monitor time of all new tasks is over."""
    if again := [slot.old for slot in judged if slot.is_tried_again]:
        for task in filter(_waits_for_node, again):
            plan.requeue_at(_no_node_until(s, task))
        return False
    watched = [slot for slot in judged if slot.is_replaced]
    if not watched and s.service.update_status.first_spec_version:
        # Scaling has left only slots that began with the new revision.
        watched = [slot for slot in judged if _is_of_update(s, slot.old)]
    done_at = max((slot.reached_at for slot in watched if slot.reached_at), default=None)
    monitor = s.monitor
    if done_at is not None and not is_over(done_at + monitor, monitor, s.now):
        plan.requeue_at(done_at + monitor)
        return False
    return True


def _finish(s: PlanContext, judged: list[_Slot], plan: ReconcilePlan) -> None:
    if not _is_monitor_over(s, judged, plan):
        return
    if s.service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED:
        plan.edits.append(_set_status(s, pb.UPDATE_STATE_ROLLBACK_COMPLETED, "rollback completed"))
    else:
        plan.edits.append(_set_status(s, pb.UPDATE_STATE_COMPLETED, "update completed"))


def _stop_on_failure(s: PlanContext, judged: list[_Slot], plan: ReconcilePlan) -> bool:
    """Pauses or rolls back the update if too many tasks have failed. Returns whether that is so."""
    config = s.update_config
    if config.failure_action == pb.FAILURE_ACTION_CONTINUE:
        return False
    failures = [slot.failed for slot in judged if slot.failed is not None]
    involved = sum(slot.is_replaced or slot.progress is not Progress.DONE for slot in judged)
    if not failures or len(failures) / max(involved, 1) <= config.max_failure_ratio:
        return False
    reason = _reason(s, max(failures, key=age_order))
    if s.service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED:
        plan.edits.append(_set_status(s, pb.UPDATE_STATE_ROLLBACK_PAUSED, reason))
    elif config.failure_action == pb.FAILURE_ACTION_ROLLBACK and s.service.HasField("previous_spec"):
        plan.edits.append(roll_back(s, reason))
    else:
        plan.edits.append(_set_status(s, pb.UPDATE_STATE_PAUSED, reason))
    return True


def _reason(s: PlanContext, failed: pb.Task) -> str:
    """Names the task and its error. What followed for the update is in the update's state."""
    node = s.view.nodes.get(failed.node_id)
    # A global service's tasks are named by the ids of their nodes, which mean nothing to users.
    hostname = node.description.hostname if node is not None else ""
    name = f"{failed.service_name} on {hostname}" if hostname and not failed.slot else failed.name
    name = name_with_node(name, failed, s.view.nodes.get)
    if failed.started_without:
        name = f"{name}, which was started while {failed.started_without} was missing"
    if failed.status.state == pb.TASK_STATE_COMPLETE:
        return f"{name}: ended after its start, with exit code 0"
    return f"{name}: {failed.status.err.strip().rstrip('.') or 'failed without a reason'}"


# ---- the service's own fields


@edit
def _set_status(tx: Transaction, s: PlanContext, state: pb.UpdateState.ValueType, message: str) -> None:
    service = unchanged_service(tx, s.service)
    if service is None:
        return
    with tx.edit(service) as changed:
        status = changed.update_status
        if state == pb.UPDATE_STATE_UPDATING:
            status.Clear()
            status.started_at.FromDatetime(s.now)
        elif state in (pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED):
            status.completed_at.FromDatetime(s.now)
        status.state = state
        status.message = message
        status.cannot_roll_back = False


@edit
def roll_back(tx: Transaction, s: PlanContext, message: str) -> None:
    service = unchanged_service(tx, s.service)
    if service is None or not service.HasField("previous_spec"):
        return
    previous = with_present_safeguards(service.previous_spec, service.spec)
    obstacle = (
        (_KEEPS_CANARIES if service.gate.keeps_canaries else "")
        or rejoin_networks(tx.view, previous, network_names(revisions_of(tx.view, service)))
        or _missing(tx.view, previous)
        or spec_refusal(tx.view.cluster(), previous)
        or route_conflict(tx.view, previous)
        or rollback_refusal(service.spec, previous)
    )
    with acting_as(controller("auto-rollback")), tx.edit(service) as changed:
        if obstacle:
            changed.update_status.state = pb.UPDATE_STATE_PAUSED
            changed.update_status.message = f"{message}. {CANNOT_ROLL_BACK}: {obstacle}"
            changed.update_status.cannot_roll_back = tx.view.feature_level >= CAUSES_LEVEL
            return
        # A revision of its own, so that failures of the tasks that ran before it do not count.
        changed.spec_version.index = max(service.version.index, service.spec_version.index + 1)
        changed.spec.CopyFrom(previous)
        changed.ClearField("previous_spec")
        note_rollback(changed, service.spec)
        changed.update_status.first_spec_version = 0
        changed.update_status.failure = message
        opened = opened_paths(tx.view, pb.PreviewLossesRequest(specs=[previous]))
        changed.update_status.opened_paths[:] = [loss.text for loss in opened]
        changed.update_status.failed_image = service.spec.task_template.container_spec.image
        changed.update_status.state = pb.UPDATE_STATE_ROLLBACK_STARTED
        changed.update_status.message = message


def _missing(view: Tables, spec: pb.ServiceSpec) -> str:
    """Names something that the spec refers to and that was removed; else empty.

    The store would refuse such a spec.
    """
    for kind in REFERENCES:
        for object_id in view.services.keys(kind, pb.Service(spec=spec)):
            if view.table_of_kind(kind).get(str(object_id)) is None:
                return f"{kind} {object_id} was removed"
    return ""
