"""Validates what agents send before any of it is stored.

Used by the dispatcher and by the collectors of logs, reports and answers. Agents are authenticated nodes
of the cluster, but one that is broken or taken over must not be able to fill the state of all managers,
or to put unreadable data into it. An honest agent stays within every bound.
"""

from copy import deepcopy

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.wire import DESCRIPTION_BYTES_MAX
from swarmlet.rules.services.callers import CALLS_MAX
from swarmlet.rules.services.readiness import PORTS_MAX
from swarmlet.rules.tasks.error_redaction import redact_error
from swarmlet.rules.tasks.restart_policy import CRASHES_MAX
from swarmlet.store.tables import Table

FIRST_MESSAGES = ("hello", "not_ready", "copy", "indirect_heartbeat")
ADDRESS_LENGTH_MAX = 256
RESOURCE_MAX = 1 << 60
UPDATES_MAX = 2_000
"""The most tasks in one report."""
TEXT_LENGTH_MAX = 4_096
"""The limit for a task's message or error. Longer text comes from programs, so it is cut, not refused."""
STATUS_BYTES_MAX = 64 << 10
"""The size limit for a task's status. It grows with the task's endpoint, since both list published ports."""
LOG_BATCH_BYTES_MAX = 2 << 20
LOG_SECONDS_MAX = 253_402_300_799
"""The end of the year 9999, the latest time that can be formatted."""
MEMORY_REPORT_BYTES_MAX = 128 << 10
NETWORK_REPORT_BYTES_MAX = 1 << 20
RESPONSE_BYTES_MAX = 2 << 20
"""The size limit for one message of an agent's response to a manager's request."""

_TASK_STATES = frozenset(pb.TaskState.values())


def check_hello(hello: pb.Hello) -> None:
    """Raises InvalidArgument if the address, boot id or description is beyond its limits."""
    if len(hello.address) > ADDRESS_LENGTH_MAX or len(hello.boot_id) > ADDRESS_LENGTH_MAX:
        raise InvalidArgument("the node's address or boot id is too long")
    check_description(hello.description)


def check_description(description: pb.NodeDescription) -> None:
    """Raises InvalidArgument if the description is too large, or claims impossible resources."""
    _check_size("the node's description", description, DESCRIPTION_BYTES_MAX)
    resources = description.resources
    amounts = (resources.nano_cpus, resources.memory_bytes, resources.pids)
    if not all(0 <= amount <= RESOURCE_MAX for amount in amounts):
        raise InvalidArgument("the node's description claims more resources than any machine has")


def check_log_batch(batch: pb.LogBatch) -> None:
    """Raises InvalidArgument if the batch is too large, or has an invalid timestamp."""
    _check_size("a batch of log lines", batch, LOG_BATCH_BYTES_MAX)
    if not all(_is_valid(line.timestamp) for line in batch.lines):
        raise InvalidArgument("a log line has an invalid timestamp")


def check_response(response: pb.AgentAnswer) -> None:
    """Raises InvalidArgument if the response is too large."""
    _check_size("an answer", response, RESPONSE_BYTES_MAX)


def check_network_report(report: pb.NetworkReport) -> None:
    """Raises InvalidArgument if the report is too large."""
    _check_size("a report of networks", report, NETWORK_REPORT_BYTES_MAX)


def check_memory_report(report: pb.MemoryReport) -> None:
    """Raises InvalidArgument if the report is too large, or of a node without memory."""
    _check_size("a report of memory", report, MEMORY_REPORT_BYTES_MAX)
    if not report.total_bytes or len(report.tasks) > UPDATES_MAX:
        raise InvalidArgument(f"a report of memory needs a total, and at most {UPDATES_MAX} tasks")


def valid_usage(report: pb.UsageReport) -> list[pb.TaskUsage]:
    """Returns the entries with a plausible CPU use. Raises InvalidArgument if there are too many."""
    if len(report.tasks) > UPDATES_MAX:
        raise InvalidArgument(f"a report of more than {UPDATES_MAX} tasks")
    return [task for task in report.tasks if 0 <= task.nano_cpus <= RESOURCE_MAX]


def valid_updates(report: pb.StatusReport, tasks: Table[pb.Task]) -> list[pb.TaskStatusUpdate]:
    """The updates of known tasks with known states, with their texts cut and redacted.

    Raises InvalidArgument.
    """
    if len(report.updates) > UPDATES_MAX:
        raise InvalidArgument(f"a report of more than {UPDATES_MAX} tasks")
    accepted_updates = []
    for update in report.updates:
        task, status = tasks.get(update.task_id), update.status
        if task is None or status.state not in _TASK_STATES:
            continue
        status.message = status.message[:TEXT_LENGTH_MAX]
        status.err = _redacted(status.err, task)
        status.health_error = _redacted(status.health_error, task)
        status.wait_reason = status.wait_reason[:TEXT_LENGTH_MAX]
        _bound_readiness(status)
        if status.HasField("restarts_in_place"):
            _bound_restarts(status.restarts_in_place, task)
        status.output = status.output[-TEXT_LENGTH_MAX:]
        _check_size("the status of a task", update, STATUS_BYTES_MAX + 4 * task.endpoint.ByteSize())
        accepted_updates.append(update)
    return accepted_updates


def _bound_readiness(status: pb.TaskStatus) -> None:
    """Truncates the status's readiness texts and port lists, and drops invalid port numbers."""
    if status.HasField("not_ready"):
        status.not_ready.reason = status.not_ready.reason[:TEXT_LENGTH_MAX]
    status.port_check_error = status.port_check_error[:TEXT_LENGTH_MAX]
    observed = status.observed_ports
    # Other nodes are told to check these ports.
    for ports in filter(
        None, (observed.listening, observed.called, observed.abandoned, observed.on_loopback)
    ):
        ports[:] = [port for port in ports[:PORTS_MAX] if 0 < port < 1 << 16]
    if observed.calls:
        del observed.calls[CALLS_MAX:]


def _bound_restarts(restarts: pb.RestartsInPlace, task: pb.Task) -> None:
    """Truncates the list of crashes, drops invalid times, and redacts the error."""
    restarts.last_error = _redacted(restarts.last_error, task)
    crashed_at = [deepcopy(time) for time in restarts.crashed_at[:CRASHES_MAX] if _is_valid(time)]
    del restarts.crashed_at[:]
    restarts.crashed_at.extend(crashed_at)


def _is_valid(time: Timestamp) -> bool:
    return 0 <= time.seconds <= LOG_SECONDS_MAX and 0 <= time.nanos < 10**9


def _redacted(error: str, task: pb.Task) -> str:
    """Returns the error truncated, and without sensitive values from the task's spec."""
    redacted = redact_error(error[:TEXT_LENGTH_MAX], task.spec.container_spec, names=[task.service_name])
    return redacted[:TEXT_LENGTH_MAX]


def _check_size(what: str, message: Message, bytes_max: int) -> None:
    if message.ByteSize() > bytes_max:
        raise InvalidArgument(f"{what} is larger than {bytes_max} bytes")
