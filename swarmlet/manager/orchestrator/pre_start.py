"""The first stage of a rollout: its `pre_start` steps run as one-off tasks, one after the other.

A step's task is created in the same transaction that records it in the gate, and only when all earlier step
tasks of the service are known to have ended. So no leader runs a step twice concurrently. A failed step is
not retried until a user deploys again, unless its node has rejected it and another node may accept it.
"""

from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.defaults import PRE_START_TIMEOUT_NS
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.taskstate import is_terminal, is_to_run
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.gate import after_pre_start
from swarmlet.manager.orchestrator.tasks import has_elapsed, stop, time_of, unchanged_service
from swarmlet.manager.orchestrator.update_events import fail_update
from swarmlet.manager.orchestrator.verdicts import NO_NODE_MAX
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.registry.reference import ImageReference
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.rules.services import updates
from swarmlet.rules.services.privileges import spec_refusal
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import waits_for_node
from swarmlet.rules.tasks.stop_settings import stopped_until
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.one_off import one_off_task, override, place
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.updates import after_event
from swarmlet.util.quantities import format_duration


def plan_pre_start(context: PlanContext, plan: ReconcilePlan) -> None:
    """Plans the service's next `pre_start` step.

    Also stops the tasks of steps that are no longer wanted, as after a rollback.
    """
    gate = context.service.gate
    tasks = _step_tasks(context.view, context.service.id)
    plan.edits.extend(
        stop(task.id, context.now)
        for task in tasks
        if task.id != gate.step_task_id and is_to_run(task.desired_state)
    )
    if gate.stage != pb.ROLLOUT_STAGE_PRE_START or context.is_paused:
        return
    if gate.step_task_id:
        _watch(context, context.view.tasks.get(gate.step_task_id), plan)
    elif (held_until := stopped_until(context.service, context.now)) is not None:
        plan.requeue_at(held_until)
    elif (earlier := next((task for task in tasks if not is_terminal(task.status.state)), None)) is None:
        plan.edits.append(_create(context))
    elif _is_down_past_grace(context, earlier.node_id, plan):
        plan.edits.append(_fail(context, f"an earlier run {_unknown(context, earlier)}"))


def _step_tasks(view: Tables, service_id: str) -> list[pb.Task]:
    """Returns the one-off tasks of the service's `pre_start` steps, including the ended ones."""
    return [task for task in view.tasks.find("one_off", service_id) if task.one_off == pb.ONE_OFF_PRE_START]


def _watch(context: PlanContext, task: pb.Task | None, plan: ReconcilePlan) -> None:
    """Checks the current step's task, and plans the step's success, retry, failure or timeout."""
    if task is None:
        plan.edits.append(_fail(context, "its task is gone"))
        return
    task = context.clock.task(task)
    status, limit_ns = task.status, context.service.spec.pre_start.timeout_ns or PRE_START_TIMEOUT_NS
    if task.HasField("running_since"):
        since, verb = task.running_since, "end"
    else:
        # A short timeout must not cut off the image pull.
        since, verb, limit_ns = task.created_at, "start", max(limit_ns, PRE_START_TIMEOUT_NS)
    if status.state == pb.TASK_STATE_COMPLETE:
        plan.edits.append(_succeed(context))
    elif status.interrupted and cause_of(task):
        plan.edits.append(_try_again(context))
    elif is_terminal(status.state):
        late = f"it did not {verb} within {format_duration(limit_ns)}"
        reason = (status.err or status.message) if is_to_run(task.desired_state) else late
        where = f" (on {context.view.hostname(task.node_id)})" if cause_of(task) else ""
        plan.edits.append(
            _fail(context, reason + where, status.output, is_rejected=status.state == pb.TASK_STATE_REJECTED)
        )
    elif waits_for_node(task):
        if has_elapsed(time_of(task.created_at), NO_NODE_MAX, context.now, plan):
            plan.edits.append(_fail(context, status.err, has_no_node=True))
    elif status.state >= pb.TASK_STATE_ASSIGNED and _is_down_past_grace(context, task.node_id, plan):
        plan.edits.append(_fail(context, f"it {_unknown(context, task)}"))
    elif is_to_run(task.desired_state) and has_elapsed(
        time_of(since), timedelta_from_ns(limit_ns), context.now, plan
    ):
        # The step is failed only after its task has stopped, when the agent reports the task's output.
        plan.edits.append(stop(task.id, context.now))


def _is_down_past_grace(context: PlanContext, node_id: str, plan: ReconcilePlan) -> bool:
    """Whether the node has been Down for NO_NODE_MAX.

    A daemon that is back sooner reports how the task has ended. The task of a removed node is orphaned.
    """
    node = context.view.nodes.get(node_id)
    if node is None or node.status.state != pb.NODE_STATE_DOWN:
        return False
    return has_elapsed(context.clock.time_of(node, node.updated_at), NO_NODE_MAX, context.now, plan)


def _unknown(context: PlanContext, task: pb.Task) -> str:
    """Returns the error text for a step that may still run on a node that is down, with the remedy."""
    hostname = context.view.hostname(task.node_id)
    return (
        f"may still be running on {hostname}, which is down: "
        f"bring that node back, or remove it with `swarmlet node rm {hostname}`"
    )


def _step_name(service: pb.Service) -> str:
    """Names the current step for messages: "pre_start step 2 of 3", or "pre_start" if it is the only one."""
    count = len(service.spec.pre_start.steps)
    return f"pre_start step {service.gate.step + 1} of {count}" if count > 1 else "pre_start"


@edit
def _create(tx: Transaction, context: PlanContext) -> None:
    """Creates the current step's task. Fails the update if the task is refused or cannot be placed."""
    service = unchanged_service(tx, context.service)
    if service is None or not all(
        is_terminal(earlier.status.state) for earlier in _step_tasks(tx.view, service.id)
    ):
        return
    if stopped_until(ClockSteps(tx.view).service(service), context.now) is not None:
        return
    if refusal := spec_refusal(tx.view.cluster(), service.spec):
        _fail(context, refusal)(tx)
        return
    step = service.spec.pre_start.steps[service.gate.step]
    task = one_off_task(tx.view, service, pb.ONE_OFF_PRE_START, tx.new_id(), context.now)
    if step.image:
        _use_image(task.spec, step.image)
    override(task.spec.container_spec, step)
    try:
        place(tx.view, service, task)
    except FailedPrecondition as error:
        _fail(context, error.message)(tx)
        return
    tx.create(task)
    changed = after_event(
        tx.view, service, updates.Progressed(f"{_step_name(service)} is running"), context.now
    )
    changed.gate.step_task_id = task.id
    tx.update(changed)


def _use_image(spec: pb.TaskSpec, image: str) -> None:
    """Sets the spec's image, and clears the user, command, platforms and another registry's login."""
    container = spec.container_spec
    is_same_registry = False
    with suppress(ValueError):
        is_same_registry = ImageReference.parse(image).host == ImageReference.parse(container.image).host
    if not is_same_registry:
        container.ClearField("pull_auth")
    container.image, container.user = image, ""
    del container.command[:], spec.placement.platforms[:]


@edit
def _try_again(tx: Transaction, context: PlanContext) -> None:
    """Clears the step's task from the gate, so that the next plan creates a new task."""
    if (service := unchanged_service(tx, context.service)) is not None:
        with tx.edit(service) as changed:
            changed.gate.ClearField("step_task_id")


@edit
def _succeed(tx: Transaction, context: PlanContext) -> None:
    """Advances the gate to the next `pre_start` step, or to the next stage after the last step."""
    if (service := unchanged_service(tx, context.service)) is None:
        return
    stop(service.gate.step_task_id, context.now)(tx)
    with tx.edit(service) as changed:
        changed.gate.step += 1
        changed.gate.ClearField("step_task_id")
        if changed.gate.step == len(service.spec.pre_start.steps):
            progressed = after_event(tx.view, changed, updates.Progressed(), context.now)
            changed.CopyFrom(after_pre_start(tx.view, progressed, context.now))


@edit
def _fail(
    tx: Transaction,
    context: PlanContext,
    reason: str,
    output: str = "",
    *,
    has_no_node: bool = False,
    is_rejected: bool = False,
) -> None:
    """Pauses or rolls back the update for a failed step, even if the failure action is "continue".

    The failure records the step's `output`, and whether its task found no node or was rejected by its node.
    """
    if (service := unchanged_service(tx, context.service)) is None:
        return
    message = f"{service.spec.name}: {_step_name(service)} failed: {reason.strip().rstrip('.')}"
    fail_update(context, updates.TaskFailed(message, output, has_no_node, is_rejected))(tx)
