"""The results of waiting for a service: its status so far, or the error with which the wait has ended."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.modes import is_global
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.tasks.slot_tasks import Key, Phase
from swarmlet.rules.tasks.task_errors import format_failures, together
from swarmlet.util.plurals import plural

REQUEUE_SECONDS = 1.0


class NotConverged(FailedPrecondition):
    """A service has not reached the requested state. The text names its tasks, with the cause first."""


class GaveUp(NotConverged):
    """A service has made no progress for as long as the user is willing to wait."""

    def __init__(self, name: str, reasons: Mapping[str, Sequence[str]], after: WaitTimeout, *, is_new: bool):
        self.name, self.reasons, self.after, self.is_new = name, reasons, after, is_new
        super().__init__(failure_message([self], f"service ps {name}"))


@dataclass
class Slot:
    """A replica, or a node of a global service, with the state of its current task."""

    name: str
    """"web.1", or "web on node1"."""
    task: pb.Task
    phase: Phase
    hostname: str = ""
    """Where a global service's task is."""
    is_up: bool = False
    """Whether the task has completed, or runs, is healthy and has not failed before."""
    is_settled: bool = False
    is_looping: bool = False
    """Whether two tasks in a row have ended too early, and the running one has not outlasted them."""
    is_between_runs: bool = False
    """Whether the last task has done its work and exited with 0, and another follows."""
    trouble: str = ""
    """Why the task does not run, unless it is only about to start."""
    running_seconds: float = 0
    """How long the task has been running; 0 when it does not run."""
    left_seconds: float = 0
    """How long a running task must keep running to count as stable."""
    slow_step: str = ""
    """The task's state and what it waits for, if there is no progress, but no error either."""

    @property
    def is_stable(self) -> bool:
        return self.is_settled and not self.is_looping

    @property
    def is_done(self) -> bool:
        """Whether the slot's task has completed successfully, and no other is to follow it soon."""
        return self.phase is Phase.DONE


@dataclass
class ConvergenceStatus:
    """How far a service has converged."""

    service: pb.Service
    slots: Mapping[Key, Slot]
    total: int
    is_over: bool = False
    note: str = ""
    """Why the service gets no task."""
    stopping: Sequence[pb.Task] = ()
    """The tasks that should stop and have not ended, once nothing else is waited for."""
    still_stopping: Sequence[str] = ()
    """The names of such tasks that have outlasted the timeout."""
    has_stopped_tasks: bool = False
    """Whether `stopping` has had any tasks during this wait."""
    unpublished: str = ""
    """Which published ports do not answer yet, although all tasks run."""
    unplaced: str = ""
    """The slots that had no node before the command and have none now, with the reason."""
    tolerated: str = ""
    """The slots that keep failing within the update's failure ratio, with the reason."""
    outdated: str = ""
    """Which paused nodes keep an earlier revision of a global service."""
    gate: str = ""
    """What holds the update back: a running pre_start step, or a decision that the user has to make."""
    is_before_start: bool = False
    """Whether no task may get the new revision yet."""
    troubles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Reasons, with the names of the tasks that they affect."""
    requeue_after_seconds: float = REQUEUE_SECONDS
    """The time after which the result may change without an event."""

    @property
    def is_global(self) -> bool:
        """Whether the service or job runs one task per node, rather than a number of replicas."""
        return is_global(self.service.spec.mode)

    @property
    def up(self) -> int:
        """The number of slots whose task has completed, or is healthy and need not run to completion.

        A slot with a current error or an unresolved failure does not count.
        """
        return sum(slot.is_up for slot in self.slots.values())

    @property
    def all_up(self) -> bool:
        """Whether the service is past pre_start and has exactly its desired slots, all healthy or done."""
        return not self.is_before_start and self.up == self.total == len(self.slots)

    @property
    def running_seconds(self) -> float:
        """How long all tasks have been running: the time of the youngest."""
        return min((slot.running_seconds for slot in self.slots.values() if not slot.is_done), default=0)

    @property
    def left_seconds(self) -> float:
        """How long all tasks must keep running to count as stable."""
        return max((slot.left_seconds for slot in self.slots.values()), default=0)


def failure_message(services: Sequence[GaveUp], see: str) -> str:
    """Returns the error for services whose wait timed out: each reason once, then advice.

    `see` is the command that shows the services' tasks.
    """
    pairs = [
        (name, reason) for service in services for reason, names in service.reasons.items() for name in names
    ]
    names = [service.name for service in services]
    text = (
        f"{format_failures(together(pairs), at_least=len(services))}\n"
        f"Gave up waiting for {plural(len(names), 'service')} {', '.join(names)} after {services[0].after} "
        f"without progress (--wait-timeout). The cluster keeps trying: see `swarmlet {see}`"
    )
    if all(service.is_new for service in services):
        return text
    return f"{text}, or go back with `swarmlet service rollback {names[0] if len(names) == 1 else 'SERVICE'}`"
