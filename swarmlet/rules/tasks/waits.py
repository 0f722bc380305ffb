"""What a task that should run waits for, and when that counts as stalled. Pure.

The waiting commands, `service ps`, `status` and the dashboard all show this. Only the wait for a disruption
budget is stored instead, by the orchestrator.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import awaits_ports, in_state_since, is_desired_up, is_occupying
from swarmlet.rules.services.dependencies import awaited_service_of
from swarmlet.rules.tasks.closed_ports import advise_no_check
from swarmlet.rules.tasks.slot_tasks import Key, Phase, awaited_phase, is_awaited, slot_of

NO_NODE_SECONDS = 30.0
"""After this time without a node that can run it, an update's new task has failed."""
STALL_SECONDS = 300.0
"""How long a node may take for one step of a task, such as a pull, before its update counts as stalled."""
NOT_READY = "is not ready: "
OTHER_STARTS = "other tasks of its node to start"
_BUSY_NODE = ("waits for the Docker Engine", f"waits for {OTHER_STARTS}")

type Stopping = Mapping[tuple[str, Key], pb.Task]
"""The tasks that are stopping, by service id and slot."""


class Wait(NamedTuple):
    cause: str
    """Completes a sentence about the task, such as "waits for its image"."""
    hostname: str = ""
    """The hostname of the task's node; empty if the task has no node."""
    is_routine: bool = False
    """Whether this is an ordinary step of a start, for which no error or wait reason was reported."""
    stalled_at: float = math.inf
    """The Unix time from which the wait counts as stalled, because it may not end by itself."""
    remedy: str = ""
    """A sentence that says how to end the wait."""

    def sentence(self, name: str) -> str:
        """Returns a sentence like "web.1 on node1 is starting.", for the task called `name`."""
        location = f" on {self.hostname}" if self.hostname else ""
        return f"{name}{location} {self.cause.rstrip('.')}. {self.remedy}".rstrip()


def is_stopping(task: pb.Task) -> bool:
    """Whether the task was told to stop, and its end is not known yet."""
    return is_occupying(task) and not is_desired_up(task) and not task.one_off


def stopping_tasks(tasks: Iterable[pb.Task]) -> Stopping:
    """Returns the stopping tasks that a successor may wait for, by service and slot.

    Tasks that were lost with their node are left out: they only seem to run.
    """
    awaited = (task for task in tasks if is_stopping(task) and not task.HasField("node_lost_at"))
    return {(task.service_id, slot_of(task)): task for task in awaited}


def waits_for_busy_node(task: pb.Task) -> bool:
    """Whether the task waits in its node's work queue, as opposed to waiting for a pull or its program."""
    return task.status.wait_reason.startswith(_BUSY_NODE)


def wait_of(task: pb.Task, stopping: Stopping, hostname: Callable[[str], str]) -> Wait | None:
    """Returns what the task waits for; None unless it should run and has not been ready yet."""
    status = task.status
    if not is_awaited(task):
        return None
    if status.state < pb.TASK_STATE_ASSIGNED:
        if not status.err:
            return Wait("has no node yet", is_routine=True)
        return Wait(f"has no node yet: {status.err}", stalled_at=task.created_at.seconds + NO_NODE_SECONDS)
    host, stalled_at = hostname(task.node_id), status.timestamp.seconds + STALL_SECONDS
    if awaits_ports(task):
        # Slow to import for commands that only list tasks.
        from swarmlet.rules.services import readiness

        stalled_at = in_state_since(task).seconds + readiness.stall_seconds(task)
        remedy = advise_no_check(task.service_name) if status.not_ready.is_slow else ""
        return Wait(NOT_READY + status.not_ready.reason, host, stalled_at=stalled_at, remedy=remedy)
    if status.wait_reason:
        return Wait(status.wait_reason, host, stalled_at=stalled_at)
    if status.state == pb.TASK_STATE_STARTING:
        return Wait("is starting", host, True, stalled_at)
    if status.state != pb.TASK_STATE_READY:
        return Wait("is being prepared: its image may have to be pulled", host, True, stalled_at)
    if (old := stopping.get((task.service_id, slot_of(task)))) is not None:
        reason_clause = f", which {old.status.wait_reason}" if old.status.wait_reason else ""
        cause = f"waits for the end of task {old.id[:12]} on {hostname(old.node_id)}{reason_clause}"
        return Wait(cause, host, stalled_at=old.updated_at.seconds + STALL_SECONDS)
    if dependency := awaited_service_of(task):
        return Wait(f"waits for service {dependency}, which it depends on", host)
    if task.takes_place_of:
        return Wait("starts when the old task has stopped", host, is_routine=True)
    if awaited_phase(task) is Phase.DELAYED:
        return Wait("starts after its restart delay", host, is_routine=True)
    return Wait("is about to start", host, is_routine=True)
