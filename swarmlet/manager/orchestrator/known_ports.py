"""Stores the ports of each service's last good revision, and keeps its tasks' expected ports up to date.

The rules are in `rules.services.readiness`. A new task gets its expected ports when it is created.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_ready, is_running
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, patch
from swarmlet.rules.routes.spec import target_ports
from swarmlet.rules.services.readiness import expected_ports, learn_ports
from swarmlet.rules.services.revision import Revision, revision_digest
from swarmlet.rules.services.updates import is_verified
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange


class KnownPorts:
    """Controller of known and expected ports. Keys are service ids."""

    name = "known-ports"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the id of a changed service, or of one whose task's observed ports or readiness changed."""
        match change.current:
            case pb.Task() as task if change.differs(_task_inputs):
                return [task.service_id]
            case pb.Service() as service:
                return [service.id]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the ids of all services."""
        return [service.id for service in view.services]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to store the ports on which the last good revision of the service with the id `key` listens.

        If these are up to date, plans to update the ports on which its tasks must listen to be ready.
        """
        service = view.services.get(str(key))
        return ReconcilePlan(gradual=() if service is None else _plan_service(view, service))


def _task_inputs(task: pb.Task) -> object:
    """Returns the task's fields whose change makes this controller plan the service again."""
    if not (is_running(task) and task.status.HasField("observed_ports")):
        return None
    return task.status.observed_ports, is_ready(task), task.status.not_ready.is_overdue


def _plan_service(view: Tables, service: pb.Service) -> Iterator[Edit | None]:
    """Yields an edit that stores the ports of the service's last good revision, if they have changed.

    Otherwise yields edits that update the ports on which its tasks must listen to be ready. Yields None where
    planning may pause.
    """
    revision = Revision(service, view.nodes.get)
    current: list[pb.Task] = []
    outdated: list[pb.Task] = []
    for task in list(view.tasks.find("service", service.id)):
        if is_desired(task) and not task.one_off:
            (outdated if revision.is_outdated(task) else current).append(task)
        yield None

    def is_unchanged(stored: pb.Service) -> bool:
        has_same_digest = stored.fatal_probe_digest == service.fatal_probe_digest
        return has_same_digest and stored.spec_version == service.spec_version

    if service.spec.no_port_check and (service.skips_probe or service.fatal_probe_digest):
        yield patch(service, is_unchanged, skips_probe=False, fatal_probe_digest=None)
    elif service.fatal_probe_digest and is_verified(service):
        # The probe was the cause only if the revision has run well without it.
        is_confirmed = service.fatal_probe_digest == revision_digest(service.spec)
        yield patch(
            service, is_unchanged, skips_probe=service.skips_probe or is_confirmed, fatal_probe_digest=None
        )
    if service.spec.no_port_check:
        known_ports = pb.KnownPorts()
    elif is_verified(service) and not outdated:
        known_ports = _learn(service, current)
    else:
        known_ports = service.known_ports
    if known_ports != service.known_ports:
        yield patch(service, is_unchanged, known_ports=known_ports)
        return
    expected = expected_ports(service, service.spec.endpoint_spec)
    tasks_to_update = current + outdated if expected.is_disabled else current
    routed = target_ports(service.spec.endpoint_spec.routes)
    for task in tasks_to_update:
        task_ports = expected
        # Changes of routes replace no task.
        if unrouted := set(target_ports(task.endpoint.spec.routes)).difference(routed):
            task_ports = deepcopy(expected)
            task_ports.unrouted.extend(sorted(unrouted))
        yield (
            patch(task, is_desired, expected_ports=task_ports) if task.expected_ports != task_ports else None
        )


def _learn(service: pb.Service, tasks: Sequence[pb.Task]) -> pb.KnownPorts:
    """Returns the service's known ports, updated from the tasks of its last good revision.

    Nothing is learned until all assigned tasks run. With several replicas, at least two must have been
    observed, to show that a port is not open only on the application's leader.
    """
    placed = [task for task in tasks if task.status.state >= pb.TASK_STATE_ASSIGNED]
    observed = [task.status.observed_ports for task in placed if task.status.HasField("observed_ports")]
    replicas = max(len(tasks), service.spec.mode.replicated.replicas, 1)
    if len(observed) < min(replicas, 2) or not all(map(is_running, placed)):
        return service.known_ports
    known_ports, digest = deepcopy(service.known_ports), revision_digest(service.spec)
    if known_ports.listening and known_ports.revision_digest != digest and not all(map(is_ready, placed)):
        # A fault of one replica must not make the service forget its ports.
        return known_ports
    if known_ports.is_tentative and any(map(is_ready, placed)):
        # The service was scaled up from one replica. Added replicas that never open its port are standbys.
        overdue = (task.status for task in placed if task.status.not_ready.is_overdue)
        closed = {port for status in overdue for port in status.closed_ports.ports}
        known_ports.listening[:] = [port for port in known_ports.listening if port not in closed]
    return learn_ports(known_ports, digest, service.spec.endpoint_spec, observed)
