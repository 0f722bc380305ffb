"""The canary stage of a rollout: updates only some slots, and then holds the update. Pure.

A secret that gets new data meanwhile reaches the canaries first. Once they have run for the monitor time, the
other tasks get it too and keep their revision, because they must not keep a password that is no longer valid.
"""

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.manager.orchestrator import gate, rollout
from swarmlet.manager.orchestrator.actions import Act, Action, Wait
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.slot_updates import SlotUpdate, classify_slot
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK, is_over, time_of
from swarmlet.manager.orchestrator.update_events import send
from swarmlet.manager.orchestrator.update_waits import waits_of
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.services import updates
from swarmlet.rules.tasks.slot_tasks import Progress, age_order, is_done, reached_running_at
from swarmlet.store.tables import slot_key


def canary_actions(context: PlanContext, slots: list[SlotUpdate]) -> list[Action]:
    """Updates as many slots as the spec wants canaries, and holds the update once the canaries run."""
    service = context.service
    canaries = [slot for slot in slots if slot.progress in (Progress.CHANGING, Progress.DONE)]
    others = [slot for slot in slots if slot.progress in (Progress.OUTDATED, Progress.IDLE)]
    paused = _tasks_on_paused_nodes(context, slots)
    paused_canaries = sum(not context.revision.is_outdated(task) for task in paused)
    missing_count = service.spec.canary.tasks - paused_canaries - len(canaries)
    canaries += _candidates(context, others)[: max(missing_count, 0)]
    if failure := rollout.failure_of(context, canaries):
        return [failure]
    # Slots that this same plan creates are not among `slots`.
    is_growing = 0 < len(slots) < service.spec.mode.replicated.replicas
    covers_all = len(canaries) == len(slots) and not is_growing and not _has_absent_nodes(context, slots)
    if covers_all and not service.gate.HasField("held_at"):
        # Nothing is left to hold back. Scaling down does not end a hold, however.
        return [send(context, updates.Promoted())]
    is_held = service.update_status.state == pb.UPDATE_STATE_HELD
    if not is_held and canaries and all(slot.has_no_capacity for slot in canaries):
        # No canary runs, so nothing shows that the revision works.
        return [wait for slot in canaries for wait in waits_of(context, slot)]
    if actions := rollout.batch_actions(context, canaries):
        return [*actions, send(context, updates.Progressed())] if is_held else actions
    if not is_held and (waits := rollout.monitor_waits(context, canaries)):
        return [*waits]
    if service.gate.rotated_secrets:
        return _rotate_secrets(context, others)
    is_tested = paused_canaries > 0 or not canaries or any(_has_lasted(context, slot) for slot in canaries)
    return [_hold(context, len(canaries) + paused_canaries, len(slots) + len(paused), is_tested)]


def _rotate_secrets(context: PlanContext, held_back: list[SlotUpdate]) -> list[Action]:
    """Rolls new secret data out to the slots that are no canaries, like an update of its own."""
    service = context.service
    if context.uses_old_secret(updates.last_good_spec(service).task_template):
        return [send(context, updates.SecretsRotated(service.gate.rotated_secrets))]
    slots = [
        classify_slot(
            context,
            sort_slot(context, context.view.tasks.find("slot", slot_key(slot.task)), context.has_old_secret),
            slot.waits,
        )
        for slot in held_back
    ]
    failed = next((slot.failed for slot in slots if slot.failed is not None), None)
    if failed is not None and context.update_config.failure_action != pb.FAILURE_ACTION_CONTINUE:
        return [
            send(
                context,
                updates.TaskFailed(rollout.describe_failure(context, failed), is_done=is_done(failed)),
            )
        ]
    if actions := rollout.advance(context, slots, pb.REPLACEMENT_CAUSE_SECRET):
        return actions
    settling = filter(None, (rollout.settle_wait(context, slot) for slot in slots))
    return [*settling] or [send(context, updates.RotationEnded())]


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
    stable = updates.last_good_spec(context.service).task_template.container_spec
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


def _hold(context: PlanContext, canaries: int, slots: int, is_tested: bool) -> Action:
    """Holds the update at its canaries, or promotes it once the canary wait is over.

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
        return Act("hold the update", gate.hold_at_canaries(context, canaries, slots, context.now))
    if is_due:
        return send(context, updates.Promoted())
    if status.message != gate.canary_hold_message(context, canaries, slots, since):
        return Act("count the canaries", gate.hold_at_canaries(context, canaries, slots, since))
    return Wait(status.message, until=since + context.canary_wait if context.canary_wait else None)
