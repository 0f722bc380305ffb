"""The actions that the orchestrator decides on, each with its reason, and how they become edits.

`slot` and `rollout` only return actions. `carry_out` alone adds them to a plan, and sets its timer.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import NamedTuple

import structlog

from swarmlet.api import pb
from swarmlet.manager.orchestrator.tasks import is_over
from swarmlet.manager.reconcile import Edit, ReconcilePlan

log = structlog.get_logger(__name__)


class Wait(NamedTuple):
    """Nothing can be done until a time, or until something outside changes."""

    reason: str = ""
    """A sentence for users. Empty if the state of a task says why."""
    since: datetime | None = None
    until: datetime | None = None
    """When to plan again, even if nothing has changed."""
    is_stall: bool = False
    """Whether it awaits neither a time nor something outside, so that it might never end."""
    overdue_at: datetime | None = None
    """From when `status` reports it."""
    budget: pb.BudgetWait | None = None


class Act(NamedTuple):
    """A change of a task or of the update's state."""

    reason: str
    edit: Edit
    is_takeover: bool = False
    """Whether it stops a serving task before its successor runs, which counts against the parallelism."""


type Action = Wait | Act


def wait_for(reason: str, since: datetime, duration: timedelta, now: datetime) -> Wait | None:
    """Returns the wait for the end of `duration`, which began at `since`; None if it has elapsed."""
    return None if is_over(since + duration, duration, now) else Wait(reason, since, since + duration)


def carry_out(actions: Iterable[Action], plan: ReconcilePlan) -> None:
    """Adds the edits of the actions to the plan, and requeues it for the end of the first wait."""
    for action in actions:
        if isinstance(action, Act):
            log.debug("planned", action=action.reason)
            plan.edits.append(action.edit)
        elif action.until is not None:
            plan.requeue_at(action.until)
