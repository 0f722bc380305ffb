"""Why the managers let a task wait or have stopped it, as data, so that no decision depends on a wording."""

import re

from swarmlet.api import pb


def cause_of(status: pb.TaskStatus) -> pb.TaskCause:
    """Returns the cause of a task's status, whichever release has stored it."""
    return status.cause if status.HasField("cause") else _cause_in_released_texts(status)


def has_cause(status: pb.TaskStatus, kind: pb.TaskCauseKind.ValueType) -> bool:
    return cause_of(status).kind == kind


def set_cause(status: pb.TaskStatus, cause: pb.TaskCause | None) -> None:
    """Replaces the cause of a status."""
    status.ClearField("cause")
    if cause is not None:
        status.cause.CopyFrom(cause)


def _cause_in_released_texts(status: pb.TaskStatus) -> pb.TaskCause:
    """Infers the cause from the status texts of releases up to 0.5, which store none. Keep their wording."""
    if status.message == "shut down before it was assigned to a node":
        return pb.TaskCause(kind=pb.TASK_CAUSE_KIND_NEVER_ASSIGNED)
    if not status.err:
        return pb.TaskCause()
    if status.err == "assigned node no longer meets constraints":
        return pb.TaskCause(kind=pb.TASK_CAUSE_KIND_MISPLACED)
    if status.err.startswith('waits until "swarmlet swarm restore" has finished'):
        return pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_RESTORE)
    if match := re.match(r"waits for (\S+), which has its (?:volume|path) ([\w./-]*)", status.err):
        is_inactive = re.search(r" \(the node is (?:drained|paused)\)", status.err)
        node = match[1] if is_inactive else ""
        return pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_DATA, data=match[2], inactive_node=node)
    return pb.TaskCause()
