"""`depends_on` for the tasks that the swarm starts by itself, as after a boot or the loss of a node.

Such a task is prepared, but not started while a service that it depends on is missing. It therefore neither
fails nor uses up a restart attempt. `absences` counts how long a service has been missing, which limits the
wait. A task that is started after this timeout uses up no attempt either. `stack.deployment` orders the
services within a deployment.
"""

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.modes import is_global, is_job
from swarmlet.api.taskstate import is_desired_up, is_running_healthy
from swarmlet.manager.orchestrator.tasks import NodeFit, node_fit_for
from swarmlet.rules.tasks.slot_tasks import group_slots
from swarmlet.store.tables import Tables

WAIT_SECONDS_MAX = 120


class HasReported(Protocol):
    def __call__(self, node_id: str, since: datetime | None = None, /) -> bool:
        """Whether the stored states of a node's tasks are up to date. After a boot they still say Running.

        With `since`, the node must also have sent a message after that time.
        """


def assume_reported(_node_id: str, _since: datetime | None = None) -> bool:
    """The default `HasReported`: treats the stored task states of every node as up to date."""
    return True


def missing_services(view: Tables, service: pb.Service, has_reported: HasReported) -> list[pb.Service]:
    """Returns the service's dependencies that lack a running, healthy task, except circular ones.

    Tasks wait for such a dependency until it has been missing for too long: see `is_overdue`.
    """
    missing = (other for other in servers_needed_by(view, service) if is_missing(view, other, has_reported))
    # Deployments of parts of a stack can leave a cycle, whose services would all wait.
    return [
        other
        for other in missing
        if all(dependency.id != service.id for dependency in all_needed_by(view, other))
    ]


def all_needed_by(view: Tables, service: pb.Service) -> Iterator[pb.Service]:
    """Yields the service's direct and indirect dependencies."""
    return _reachable(view, service, lambda _: True)


def servers_needed_by(view: Tables, service: pb.Service) -> list[pb.Service]:
    """Returns the long-running dependencies that must be healthy before the service's tasks start.

    A service that runs once is not run again after a boot, so its own dependencies take its place: an
    application often depends on its database only through a migration.
    """
    return [other for other in _reachable(view, service, runs_once) if not runs_once(other)]


def runs_once(service: pb.Service) -> bool:
    """Whether the service is a job, or another service's `depends_on` waits for its completion."""
    return service.dependencies.must_complete or is_job(service.spec.mode)


def is_missing(view: Tables, service: pb.Service, has_reported: HasReported) -> bool:
    """Whether the service should have a running, healthy task, but has none."""
    if not is_global(service.spec.mode) and not service.spec.mode.replicated.replicas:
        return False
    tasks = view.tasks.find("service", service.id)
    for task in tasks:
        if is_running_healthy(task) and _fit(view, task) is not NodeFit.LOST and has_reported(task.node_id):
            return False
    return any(map(is_desired_up, tasks)) or not any(slot.is_taken for slot in group_slots(tasks))


def has_node(view: Tables, service: pb.Service) -> bool:
    """Whether a node that has or had a task of the service is up, and not drained."""
    tasks = view.tasks.find("service", service.id)
    return any(task.node_id and _fit(view, task) is NodeFit.FITS for task in tasks)


def is_overdue(view: Tables, service: pb.Service) -> bool:
    """Whether a service has been missing for so long that its dependents start without it.

    Hosts are shut down and booted one after the other. So if the service has a node again, the time during
    which that node was down does not count.
    """
    absence = service.absence
    return (absence.seconds_with_node if has_node(view, service) else absence.seconds) >= WAIT_SECONDS_MAX


def _fit(view: Tables, task: pb.Task) -> NodeFit:
    """Returns whether the task can stay on its node, has to leave it, or has lost it. Ignores constraints."""
    return node_fit_for(task.node_id, task.endpoint.spec, view.nodes.get)


def _reachable(
    view: Tables, start: pb.Service, through: Callable[[pb.Service], bool]
) -> Iterator[pb.Service]:
    """Yields each dependency of `start` once, recursing into the services that `through` accepts."""
    visited_ids: set[str] = set()
    queue = [start]
    for service in queue:
        for key in service.dependencies.needs:
            for other in view.services.find("key", (service.dependencies.stack, key)):
                if other.id not in visited_ids:
                    visited_ids.add(other.id)
                    yield other
                    if through(other):
                        queue.append(other)
