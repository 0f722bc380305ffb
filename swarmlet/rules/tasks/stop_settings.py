"""The signal and the grace period with which a task is stopped, also when its service has newer ones.

A newer setting applies only if it cannot cut the old program's shutdown short: a longer period, or a signal
that was chosen for the same image and command.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.defaults import STOP_GRACE_PERIOD_NS
from swarmlet.util.quantities import format_duration

REQUEST_WAIT_NS_MAX = 30 * 10**9
_SIGNAL = re.compile(
    r"0*[1-9][0-9]*|(SIG)?(ABRT|ALRM|BUS|CHLD|CLD|CONT|FPE|HUP|ILL|INT|IO|IOT|KILL|PIPE|POLL|PROF|PWR|QUIT|SEGV"
    r"|STKFLT|STOP|SYS|TERM|TRAP|TSTP|TTIN|TTOU|URG|USR1|USR2|VTALRM|WINCH|XCPU|XFSZ"
    r"|RTMIN(\+([1-9]|1[0-5]))?|RTMAX(-([1-9]|1[0-4]))?)"
)


def is_signal(text: str) -> bool:
    """Whether `text` names a Linux signal. Python's list is not used: the CLI may run on another OS."""
    return bool(_SIGNAL.fullmatch(text.upper()))


def grace_period_ns(task: pb.Task) -> int:
    """Returns the task's stop grace period: that of its spec, or a longer one that it was given later."""
    return max(_period_ns(task.spec.container_spec), task.stop_grace_period_ns)


def request_wait_ns(task: pb.Task) -> int:
    """Returns how long open requests may delay the stop signal. The whole grace period follows it."""
    return min(grace_period_ns(task), REQUEST_WAIT_NS_MAX)


def stop_signal(task: pb.Task) -> str:
    """Returns the signal's name or number; empty for that of the image."""
    return task.stop_signal or task.spec.container_spec.stop_signal


def take_stop_settings(task: pb.Task, service: pb.Service | None) -> None:
    """Copies the service's newer stop settings to a task that is being stopped, where that is safe.

    That is a longer grace period, and a signal that was chosen for the same image and command.
    """
    if service is None or task.one_off:
        return
    task_container, newer = task.spec.container_spec, service.spec.task_template.container_spec
    if _period_ns(newer) > grace_period_ns(task):
        task.stop_grace_period_ns = _period_ns(newer)
    if newer.stop_signal != task_container.stop_signal and _signal_counts(task_container, newer):
        task.stop_signal = newer.stop_signal


def stop_warnings(before: pb.ContainerSpec, after: pb.ContainerSpec) -> Iterator[str]:
    """Says which of the changed settings do not reach the running tasks."""
    period, signal = format_duration(_period_ns(before)), before.stop_signal or "their image's signal"
    has_new_signal = before.stop_signal != after.stop_signal
    if _period_ns(after) < _period_ns(before):
        yield f"the shorter stop grace period is for the new tasks: those that run now still get {period}"
    if has_new_signal and not _signal_counts(before, after):
        yield f"the new stop signal is for the new tasks: those that run now still get {signal}"


def _period_ns(container: pb.ContainerSpec) -> int:
    """Returns the container's stop grace period, or the default."""
    has_own = container.HasField("stop_grace_period_ns")
    return container.stop_grace_period_ns if has_own else STOP_GRACE_PERIOD_NS


def _signal_counts(task_container: pb.ContainerSpec, newer: pb.ContainerSpec) -> bool:
    """Whether the newer stop signal applies to an old task: it is valid, and for the same program."""
    is_same_program = (task_container.image, task_container.command, task_container.args) == (
        newer.image,
        newer.command,
        newer.args,
    )
    return is_same_program and is_signal(newer.stop_signal)


def stopped_until(service: pb.Service, now: datetime) -> datetime | None:
    """Returns until when the service's tasks must stay stopped, as for a backup; None if they may run."""
    if not service.backup_status.HasField("stopped_until"):
        return None
    until = service.backup_status.stopped_until.ToDatetime(UTC)
    return until if until > now else None
