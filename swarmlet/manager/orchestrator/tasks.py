"""Queries and edits of single tasks, shared by the orchestrators.

Queries are pure functions of the view. Edits check their preconditions again in the transaction.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.taskcause import has_cause, set_cause
from swarmlet.api.taskstate import MISPLACED, awaits_ports, is_desired_up, is_running, is_terminal
from swarmlet.manager.allocator import AllocationError
from swarmlet.manager.allocator.requirements import is_allocated, make_ready
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.rules.nodes.availability import availability_for
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import is_shutting_down
from swarmlet.rules.rollouts.records import newest_rollout
from swarmlet.rules.services.readiness import expected_ports
from swarmlet.rules.tasks.placement_rules import PlacementRules
from swarmlet.rules.tasks.stop_settings import stopped_until, take_stop_settings
from swarmlet.rules.tasks.task_image import complete_image
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key

CLOCK_SLACK = timedelta(minutes=1)
"""The tolerated clock skew between two leaders, or on one leader before and after a clock correction."""

NOT_ASSIGNED_MESSAGE = "shut down before it was assigned to a node"

type NodeLookup = Callable[[str], pb.Node | None]


class EarlierRevision(NamedTuple):
    """A revision other than a service's current one, from which a task is made."""

    spec: pb.ServiceSpec
    spec_version: int


class NodeFit(Enum):
    """Whether a task can stay on its node."""

    FITS = auto()
    LEAVING = auto()
    """The node is drained, or no longer satisfies the task's constraints. Its agent can still stop tasks."""
    LOST = auto()
    """The node is down or removed, so no status reports can be expected from it soon."""


def is_down(node: object) -> bool:
    """Whether the node is down, or was removed."""
    return not isinstance(node, pb.Node) or node.status.state == pb.NODE_STATE_DOWN


def is_drained(node: pb.Node, endpoint: pb.EndpointSpec) -> bool:
    """Whether tasks with this endpoint must leave the node: it is drained, or its host shuts down."""
    return availability_for(node, endpoint) == pb.NODE_AVAILABILITY_DRAIN or is_shutting_down(node)


def awaits_turn(task: pb.Task) -> bool:
    """Whether a drain of its node leaves the task alone for now: see `drain`.

    Tasks that have never served, and those of jobs, leave at once.
    """
    serves = is_running(task) and not awaits_ports(task)
    return serves and not (task.one_off or task.HasField("job_iteration") or task.drain.HasField("turn_at"))


def node_fit_of(task: pb.Task, service: pb.Service | None, node_of: NodeLookup) -> NodeFit:
    """Returns whether the task can stay on its node, by the node's state and the task's constraints."""
    fit = node_fit_for(task.node_id, task.endpoint.spec, node_of)
    return NodeFit.LEAVING if fit is NodeFit.FITS and _is_misplaced(task, service, node_of) else fit


def node_fit_for(node_id: str, endpoint: pb.EndpointSpec, node_of: NodeLookup) -> NodeFit:
    """Returns LOST if the node is down or removed, LEAVING if it is drained for this endpoint, else FITS.

    Placement constraints are not checked. An empty `node_id` gives FITS.
    """
    if not node_id:
        return NodeFit.FITS
    node = node_of(node_id)
    if node is None or node.status.state == pb.NODE_STATE_DOWN:
        return NodeFit.LOST
    return NodeFit.LEAVING if is_drained(node, endpoint) else NodeFit.FITS


def _is_misplaced(task: pb.Task, service: pb.Service | None, node_of: NodeLookup) -> bool:
    """Whether the task's node no longer meets the task's constraints.

    Tasks on a paused node are left alone, whatever its labels say now.
    """
    constraints = task.spec.placement.constraints
    node = node_of(task.node_id) if constraints else None
    if node is None or node_matches(constraints, node):
        return False
    if availability_for(node, task.endpoint.spec) != pb.NODE_AVAILABILITY_ACTIVE:
        return False
    # The service's placement may have changed before the orchestrator could store that in the task.
    return service is None or not node_matches(PlacementRules(service, node_of).of(task).constraints, node)


def was_assigned(task: pb.Task) -> bool:
    """Whether the scheduler has ever assigned the task. Global tasks have a node id even before that."""
    is_waiting = task.status.state < pb.TASK_STATE_ASSIGNED
    return (
        bool(task.node_id)
        and not is_waiting
        and not has_cause(task.status, pb.TASK_CAUSE_KIND_NEVER_ASSIGNED)
    )


def mode_of(service: pb.Service) -> str:
    """Returns "replicated", "global", "replicated_job" or "global_job"."""
    return service.spec.mode.WhichOneof("mode") or "replicated"


def time_of(stamp: Timestamp) -> datetime:
    """Converts a protobuf timestamp to a timezone-aware datetime in UTC."""
    return stamp.ToDatetime(tzinfo=UTC)


def is_over(end: datetime, duration: timedelta, now: datetime) -> bool:
    """Whether a wait of `duration` that ends at `end` is over.

    The wait also counts as over if more than `duration` plus CLOCK_SLACK is left. `end` was then written by a
    clock that was ahead, and no leader has recorded the clock step, as happens across a reboot.
    """
    remaining = end - now
    return remaining <= timedelta(0) or remaining > duration + CLOCK_SLACK


def has_elapsed(since: datetime, duration: timedelta, now: datetime, plan: ReconcilePlan) -> bool:
    """Whether `duration` has elapsed after `since`. If not, requeues the plan for that time."""
    if not (is_due := is_over(since + duration, duration, now)):
        plan.requeue_at(since + duration)
    return is_due


def new_task(
    tx: Transaction,
    service: pb.Service,
    *,
    slot: int,
    node_id: str = "",
    has_to_wait: bool = False,
    start_after: datetime | None = None,
    restarts: int = 0,
    revision: EarlierRevision | None = None,
    run: int | None = None,
    now: datetime,
) -> pb.Task:
    """Builds a task of the service's current revision, or of an earlier one. The caller stores the task.

    For a job, `run` is the task's iteration. With `has_to_wait`, the task is only prepared until
    `start_prepared` starts it. The task is PENDING if its addresses can be allocated in this transaction.
    Otherwise it is NEW, and waits for the allocator.
    """
    spec = service.spec
    task = task_of_spec(tx.view, *(revision or (spec, service.spec_version.index)))
    if revision is not None:
        PlacementRules(service, tx.view.nodes.get).apply(task)
    task.rollout = newest_rollout(service).number
    task.id, task.name = tx.new_id(), f"{spec.name}.{slot or node_id}"
    task.service_id, task.service_name = service.id, spec.name
    task.service_labels.MergeFrom(spec.labels)
    task.slot, task.node_id, task.restarts = slot, node_id, restarts
    task.sequence = next_sequence(tx.view, task)
    if run is not None:
        task.job_iteration.index = run
        task.is_scheduled = schedule_of(spec.mode) is not None
    is_stopped = stopped_until(ClockSteps(tx.view).service(service), now) is not None
    has_to_wait = has_to_wait or is_stopped or bool(service.dependencies.needs)
    task.desired_state = pb.TASK_STATE_READY if has_to_wait else target_state(task)
    complete_image(task, service)
    if (expected := expected_ports(service, task.endpoint.spec)).ByteSize():
        task.expected_ports.CopyFrom(expected)
    if start_after is not None:
        task.start_after.FromDatetime(start_after)
    if is_allocated(tx.view, service):
        with suppress(AllocationError):
            make_ready(tx, service, task, now)
            return task
    task.status.state = pb.TASK_STATE_NEW
    task.status.message = "created"
    task.status.timestamp.FromDatetime(now)
    return task


def next_sequence(view: Tables, task: pb.Task) -> int:
    """Returns a new task's sequence number in its slot."""
    return max((other.sequence for other in view.with_archived(slot_key(task))), default=0) + 1


def task_of_spec(view: Tables, spec: pb.ServiceSpec, spec_version: int) -> pb.Task:
    """Returns a task with only the fields that all tasks of the spec have in common."""
    task = pb.Task(spec=spec.task_template, spec_version=pb.Version(index=spec_version))
    task.endpoint.spec.CopyFrom(spec.endpoint_spec)
    cluster = view.cluster()
    default = cluster.spec.task_defaults.log_driver if cluster is not None else pb.Driver()
    if default.name and not (task.spec.log_driver.name or task.spec.log_driver.options):
        task.spec.log_driver.CopyFrom(default)
        task.spec.has_default_log_driver = True
    return task


def target_state(task: pb.Task) -> pb.TaskState.ValueType:
    """Returns the desired state that starts the task: COMPLETE for a job's task, else RUNNING."""
    return pb.TASK_STATE_COMPLETE if task.HasField("job_iteration") else pb.TASK_STATE_RUNNING


def shut_down(tx: Transaction, task: pb.Task, desired: pb.TaskState.ValueType, now: datetime) -> None:
    """Sets a task's desired state so that it stops. A task without a node is SHUTDOWN at once."""
    with tx.edit(task) as changed:
        changed.desired_state = desired
        changed.may_return = False
        if task.status.state < pb.TASK_STATE_ASSIGNED:
            changed.status.state = pb.TASK_STATE_SHUTDOWN
            changed.status.message = NOT_ASSIGNED_MESSAGE
            changed.status.ClearField("err")
            set_cause(changed.status, pb.TaskCause(kind=pb.TASK_CAUSE_KIND_NEVER_ASSIGNED))
            changed.status.timestamp.FromDatetime(now)
        elif not is_terminal(task.status.state):
            service = tx.get(pb.Service, task.service_id)
            take_stop_settings(changed, service)
            if _is_misplaced(task, service, lambda node_id: tx.get(pb.Node, node_id)):
                changed.status.err = MISPLACED
                set_cause(changed.status, pb.TaskCause(kind=pb.TASK_CAUSE_KIND_MISPLACED))


@edit
def stop(
    tx: Transaction, task_id: str, now: datetime, desired: pb.TaskState.ValueType = pb.TASK_STATE_SHUTDOWN
) -> None:
    """Raises the task's desired state to `desired`, so that the task stops. Never lowers the state."""
    task = tx.get(pb.Task, task_id)
    if task is not None and task.desired_state < desired:
        shut_down(tx, task, desired, now)


@edit
def start_prepared(tx: Transaction, task_id: str, missing_service: str = "") -> None:
    """Starts a task that waits in READY. `missing_service` names a dependency that it starts without."""
    task = tx.get(pb.Task, task_id)
    if task is None or task.desired_state != pb.TASK_STATE_READY or is_terminal(task.status.state):
        return
    with tx.edit(task) as changed:
        changed.desired_state = target_state(changed)
        changed.awaited_service, changed.started_without = "", missing_service


def slot_is_free(tx: Transaction, service_id: str, slot: int, node_id: str) -> bool:
    """Whether the slot has no desired task, either in the store or created by this transaction."""
    key = slot_key(pb.Task(service_id=service_id, slot=slot, node_id=node_id))
    # Several keys of one round may plan the same task.
    return not tx.fills(key) and not any(is_desired_up(task) for task in tx.view.tasks.find("slot", key))


def unchanged_service(tx: Transaction, planned: pb.Service) -> pb.Service | None:
    """Returns the stored service; None if it is gone, or its spec, gate or status differs from `planned`."""
    current = tx.get(pb.Service, planned.id)
    if current is None or current.spec != planned.spec or current.job_status != planned.job_status:
        return None
    # The timestamps of `planned` are corrected for clock steps, so compare with a corrected copy.
    moved = ClockSteps(tx.view).service(current)
    if moved.gate != planned.gate or moved.update_status != planned.update_status:
        return None
    return current
