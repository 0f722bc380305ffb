"""The results of waiting for a service: its status so far, or the error with which the wait has ended."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.rollouts.replicas import Replicas
from swarmlet.rules.rollouts.takeover import UPGRADE_ADVICE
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


class CannotAwait(NotConverged):
    """The leader stores no rollouts, so the outcome of a change is unknown."""

    def __init__(self) -> None:
        super().__init__(f"cannot wait for the result: {UPGRADE_ADVICE}")


@dataclass
class ConvergenceStatus(Replicas):
    """How far a service has converged."""

    is_over: bool = False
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
    gate: str = ""
    """What holds the update back: a running pre_start step, or a decision that the user has to make."""
    is_before_start: bool = False
    """Whether no task may get the new revision yet."""
    troubles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Reasons, with the names of the tasks that they affect."""

    @classmethod
    def of(cls, replicas: Replicas) -> ConvergenceStatus:
        """Returns the status of these replicas, with their errors grouped."""
        pairs = [(slot.name, slot.trouble) for slot in replicas.slots.values() if slot.trouble]
        if replicas.total and replicas.note:
            pairs.append((f"service {replicas.service.spec.name}", replicas.note))
        return cls(**vars(replicas), troubles=together(pairs))

    @property
    def all_up(self) -> bool:
        """Whether the service is past pre_start and has exactly its desired slots, all healthy or done."""
        return not self.is_before_start and self.up == self.total == len(self.slots)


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
