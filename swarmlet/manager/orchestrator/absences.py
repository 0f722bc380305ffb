"""Counts how long each service that others depend on has been missing. `dependencies` acts on the count.

The count is stored, so that a new leader continues it. It is a sum of the short intervals between polls, not
the difference of two timestamps, so neither the swarm's downtime nor a clock step counts.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_running_healthy
from swarmlet.manager.orchestrator.dependencies import (
    WAIT_SECONDS_MAX,
    HasReported,
    has_node,
    is_missing,
    runs_once,
    servers_needed_by,
)
from swarmlet.manager.reconcile import Key, ReconcilePlan, patch
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

POLL = timedelta(seconds=1)
STEP_SECONDS_MAX = 2.0
"""The most that one interval between two polls adds to the count."""
STORED_SECONDS = 10
"""The count is stored in multiples of this, since each change is a write on all managers."""
STEADY_SECONDS = 10.0
"""How long a service must serve before its count is reset, so that a crash loop does not reset it."""


@dataclass
class _Count:
    at: datetime
    seconds: float
    seconds_with_node: float
    back_seconds: float = 0


class Absences:
    """Controller that counts absences. Keys are service ids, and ("needs", id) for their dependencies."""

    name = "absences"

    def __init__(self, has_reported: HasReported) -> None:
        self._has_reported = has_reported
        self._counts: dict[str, _Count] = {}

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the service's id if a stack's task starts or stops being running and healthy.

        For a changed service of a stack, returns its id and ("needs", id), which queues its dependencies.
        """
        match change.current:
            case pb.Task() as task if STACK_LABEL in task.service_labels:
                return [task.service_id] if change.differs(is_running_healthy) else []
            case pb.Service() as service:
                return _keys_of(service)
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns for each service of a stack its id, and ("needs", id), which queues its dependencies."""
        return [key for service in view.services for key in _keys_of(service)]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to store how long the service with the id `key` has had no healthy task, if others need it.

        A ("needs", id) key instead queues that service's dependencies. If the service has none stored, it
        also plans to restore them from the revision history.
        """
        plan = ReconcilePlan()
        match key:
            case ("needs", str(service_id)) if (service := view.services.get(service_id)) is not None:
                plan.others.extend(other.id for other in servers_needed_by(view, service))
                if _lacks_dependencies(service) and (recorded := _from_history(view, service_id)):
                    plan.edits.append(patch(service, _lacks_dependencies, dependencies=recorded))
            case str(service_id) if (service := view.services.get(service_id)) is not None:
                absence = self._count(view, service, now)
                if absence != service.absence:
                    plan.edits.append(patch(service, absence=absence if absence.seconds else None))
                if service_id in self._counts:
                    plan.requeue_at(now + POLL)
            case str(service_id):
                self._counts.pop(service_id, None)
        return plan

    def _count(self, view: Tables, service: pb.Service, now: datetime) -> pb.ServiceAbsence:
        """Updates and returns the count of seconds for which a needed service has had no healthy task.

        The count is reset once the service has been back for STEADY_SECONDS. The caller stores the result.
        """
        dependencies, stored = service.dependencies, service.absence
        is_needed = view.services.count("needs", (dependencies.stack, dependencies.key)) and not runs_once(
            service
        )
        is_absent = is_needed and is_missing(view, service, self._has_reported)
        if not (is_absent or service.id in self._counts or service.HasField("absence")):
            return pb.ServiceAbsence()
        count = self._counts.setdefault(service.id, _Count(now, stored.seconds, stored.seconds_with_node))
        step_seconds = min(max((now - count.at).total_seconds(), 0.0), STEP_SECONDS_MAX)
        count.at = now
        if is_absent:
            count.seconds += step_seconds
            count.seconds_with_node += step_seconds if has_node(view, service) else 0.0
        count.back_seconds = 0.0 if is_absent else count.back_seconds + step_seconds
        if count.back_seconds >= STEADY_SECONDS:
            del self._counts[service.id]
            return pb.ServiceAbsence()
        return pb.ServiceAbsence(
            seconds=_stored(count.seconds), seconds_with_node=_stored(count.seconds_with_node)
        )


def _keys_of(service: pb.Service) -> list[Key]:
    """Returns the service's id and ("needs", id), which queues its dependencies; empty outside a stack."""
    is_of_stack = STACK_LABEL in service.spec.labels or service.HasField("dependencies")
    return [service.id, ("needs", service.id)] if is_of_stack else []


def _lacks_dependencies(service: pb.Service) -> bool:
    return not service.HasField("dependencies")


def _stored(seconds: float) -> int:
    """Rounds the seconds down to a multiple of STORED_SECONDS, and caps them at WAIT_SECONDS_MAX."""
    return min(int(seconds) // STORED_SECONDS * STORED_SECONDS, WAIT_SECONDS_MAX)


def _from_history(view: Tables, service_id: str) -> pb.Dependencies | None:
    """Returns the dependencies of a service that an older leader has deployed, if its revisions have them.

    The dependencies of all revisions are merged, since an older version's `up --no-deps` recorded none.
    """
    recorded = (dependencies_of(revision.deployment) for revision in view.history.revisions_of(service_id))
    known_dependencies = [dependencies for dependencies in recorded if dependencies is not None]
    if not known_dependencies:
        return None
    known_dependencies[-1].needs[:] = sorted(
        {need for dependencies in known_dependencies for need in dependencies.needs}
    )
    return known_dependencies[-1]
