"""The order of task states, and predicates on a task's actual and desired state.

States are numbered in the order in which a task passes them (SwarmKit's
numbering), so "at least running" is a comparison.
"""

from datetime import UTC, datetime

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.pb import TaskState

MISPLACED = "assigned node no longer meets constraints"
"""The error of a task that is stopped for this reason, as in Docker."""
UNDEPLOYED_PREFIX = "swarmlet-run-"
"""Begins the service id of a one-off task whose service is not deployed."""
BACKUP_SERVICE = "swarmlet-backup"
"""The service id and name of the one-off tasks that run restic. There is no such service."""
PERIOD_NS_MIN = 60 * 10**9


def is_terminal(state: TaskState.ValueType) -> bool:
    """Whether a task observed in `state` has ended for good."""
    return state > pb.TASK_STATE_RUNNING


def may_move(old: TaskState.ValueType, new: TaskState.ValueType) -> bool:
    """Whether an observed state may follow another: never backwards, and nothing follows an end."""
    return new >= old and not (is_terminal(old) and new != old)


def is_to_run(desired: TaskState.ValueType) -> bool:
    """Whether the desired state is to run: indefinitely, or to completion for a job."""
    return desired <= pb.TASK_STATE_COMPLETE


def has_completed(task: pb.Task) -> bool:
    """Whether this is a job's task in the state Complete. Other tasks are not meant to end."""
    return task.status.state == pb.TASK_STATE_COMPLETE and task.HasField("job_iteration")


def is_periodic(task: pb.Task) -> bool:
    """Whether a long restart delay repeats the task: Docker's way to schedule work.

    The clients of a server would wait all that time.
    """
    return task.spec.restart_policy.delay_ns >= PERIOD_NS_MIN and not is_server(task)


def is_periodic_run(task: pb.Task) -> bool:
    """Whether the task is periodic, and has succeeded."""
    return task.status.state == pb.TASK_STATE_COMPLETE and is_periodic(task)


def is_server(task: pb.Task) -> bool:
    """Whether the task has a published port or a route."""
    return bool(task.endpoint.spec.ports or task.endpoint.spec.routes)


def is_desired_up(task: pb.Task) -> bool:
    """Whether the task's desired state is to run, now or later, even if it has failed.

    False for a job's task that has completed.
    """
    return is_to_run(task.desired_state) and not has_completed(task)


def is_desired(task: pb.Task) -> bool:
    """Whether the task's desired state is to run, now or later, and it has not ended."""
    return is_to_run(task.desired_state) and not is_terminal(task.status.state)


def is_desired_ready(task: pb.Task) -> bool:
    """Whether the task is only to be prepared for now: its desired state is Ready."""
    return task.desired_state == pb.TASK_STATE_READY


def has_run(task: pb.Task) -> bool:
    """Whether the task runs, or once did. Only such a task can have written data."""
    return task.HasField("running_since") or task.status.state == pb.TASK_STATE_RUNNING


def is_running(task: pb.Task) -> bool:
    """Whether the task is in the state Running, and is not meant to stop."""
    return task.status.state == pb.TASK_STATE_RUNNING and is_to_run(task.desired_state)


def is_unhealthy(task: pb.Task) -> bool:
    """Whether the task fails its health check, or is being stopped for that."""
    return bool(task.status.health_error) or task.evicted


def is_running_healthy(task: pb.Task) -> bool:
    """Whether the task runs and is not unhealthy. Unlike `is_ready`, this does not wait for its ports."""
    return is_running(task) and not is_unhealthy(task)


def is_ready(task: pb.Task) -> bool:
    """Whether the task runs, is wanted, and can serve. Where a node cannot tell, running means ready."""
    return is_running_healthy(task) and not task.status.HasField("not_ready")


def has_been_ready(task: pb.Task) -> bool:
    """Whether the task is ready, or once was."""
    return has_run(task) and not task.status.not_ready.is_starting


def awaits_ports(task: pb.Task) -> bool:
    """Whether the task is in the state Running, and has not been ready yet."""
    return task.status.state == pb.TASK_STATE_RUNNING and task.status.not_ready.is_starting


def has_served(task: pb.Task) -> bool:
    """Whether the task is in the state Running, and has been ready."""
    return task.status.state == pb.TASK_STATE_RUNNING and not task.status.not_ready.is_starting


def has_closed_port(task: pb.Task) -> bool:
    """Whether an expected port is closed, or has never accepted. A task that is only busy has none."""
    status = task.status
    return status.HasField("not_ready") and (status.not_ready.is_starting or bool(status.closed_ports.ports))


def is_starting(task: pb.Task) -> bool:
    """Whether the task has neither ended nor been ready yet."""
    return task.status.state < pb.TASK_STATE_RUNNING or awaits_ports(task)


def ready_since(task: pb.Task) -> Timestamp:
    """Returns when a task that `has_been_ready` first became so, by the managers' clock."""
    return task.ready_since if task.HasField("ready_since") else task.running_since


def is_occupying(task: pb.Task) -> bool:
    """Whether the task uses, or may still use, resources of the node it was given to."""
    return bool(task.node_id) and pb.TASK_STATE_ASSIGNED <= task.status.state <= pb.TASK_STATE_RUNNING


def in_state_since(task: pb.Task) -> Timestamp:
    """Returns since when the task has been in its state.

    A daemon that has restarted reports its running tasks again, with a new timestamp.
    """
    if task.status.state == pb.TASK_STATE_RUNNING and task.HasField("running_since"):
        return min(task.status.timestamp, task.running_since, key=Timestamp.ToNanoseconds)
    return task.status.timestamp


def ended_at(task: pb.Task) -> datetime:
    """Returns when the task ended: by the agent's clock, but within the managers' times for the task."""
    stamps = (task.status.timestamp, task.created_at, task.updated_at)
    at, earliest, latest = (stamp.ToDatetime(UTC) for stamp in stamps)
    return max(earliest, min(at, latest)) if task.HasField("updated_at") else max(earliest, at)


def place_of(task: pb.Task) -> str:
    """Returns the part of a task's name after the service: slot, node (global), or one-off kind."""
    if task.one_off:
        return "run" if task.one_off == pb.ONE_OFF_RUN else "pre_start"
    return str(task.slot or task.node_id)


def needs_no_service(service_id: str) -> bool:
    """Whether the id is that of one-off tasks which run although the store has no such service."""
    return service_id == BACKUP_SERVICE or service_id.startswith(UNDEPLOYED_PREFIX)
