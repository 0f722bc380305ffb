"""Finds the services whose replicas all share one node, although `service rebalance` could move some.

That is a note and no problem: all replicas serve, and moving a healthy task is the user's choice.
"""

from collections import defaultdict
from collections.abc import Callable, Collection
from copy import deepcopy
from typing import Final

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_occupying, is_running
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.placement.failures import FAILURES_WINDOW
from swarmlet.placement.fit import model_task, why_unfit
from swarmlet.placement.node_set import host_ports
from swarmlet.placement.overlap import why_stays
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.rules.services.revision import is_held_back
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.store.created_paths import missed_path
from swarmlet.store.tables import Tables
from swarmlet.util.plurals import first_few

_NAMES_MAX: Final = 5
_KINDS: Final = ("cluster", "node", "service", "network", "volume_claim")


class Bunching:
    """Tracks what decides whether a replica could move. Call `apply` with every event."""

    def __init__(self) -> None:
        self._view = Tables()
        """Without tasks, of which there are thousands."""
        self._reservations: defaultdict[str, dict[str, pb.Task]] = defaultdict(dict)
        """Small copies of the tasks that reserve resources or host ports, by node id and task id."""
        self._fits: defaultdict[str, dict[str, bool]] = defaultdict(dict)
        """Whether a node could take a replica, by node id and service id, until either changes."""

    def apply(self, event: pb.WatchEvent) -> None:
        kind, is_gone = str(event.object.WhichOneof("object")), event.kind == pb.CHANGE_KIND_DELETE
        if kind == "task":
            self._note_task(event.object.task, is_gone=is_gone)
        elif kind in _KINDS:
            value, table = getattr(event.object, kind), self._view.table_of_kind(kind)
            if is_gone:
                table.remove(value.id)
            else:
                # A part of a message would keep the whole response in memory.
                table.put(deepcopy(value))
            self._fits.pop(value.id, None)
            for fits in self._fits.values() if kind == "service" else ():
                fits.pop(value.id, None)

    def _note_task(self, task: pb.Task, *, is_gone: bool) -> None:
        """Records what the task reserves on its node, or that it no longer does."""
        if not (task.spec.resources.reservations.ByteSize() or any(host_ports(task))):
            return
        reservations = self._reservations[task.node_id]
        holds_room = is_occupying(task) and not is_gone
        if holds_room != (task.id in reservations):
            self._fits.pop(task.node_id, None)
            if reservations.pop(task.id, None) is None:
                reservations[task.id] = _reservation_of(task)
        if not reservations:
            del self._reservations[task.node_id]

    def notes(self, slots_of: Callable[[str], Collection[SlotTasks]], now: float) -> list[str]:
        """Returns one note on all such services, or none. `slots_of` returns a service's slots by its id."""
        services = (service for service in self._view.services if _is_at_rest(service))
        names = sorted(
            service.spec.name for service in services if self._is_bunched(service, slots_of(service.id), now)
        )
        if not names:
            return []
        subject = names[0] if len(names) == 1 else f"each of {first_few(names, _NAMES_MAX)}"
        command = " ".join(["swarmlet service rebalance", *(names if len(names) <= _NAMES_MAX else ())])
        return [
            f"All replicas of {subject} run on one node, although another could take some. "
            f'Spread them with "{command}".'
        ]

    def _is_bunched(self, service: pb.Service, slots: Collection[SlotTasks], now: float) -> bool:
        """Whether several replicas all run on one node, may be moved, and another node could take one."""
        tasks: list[pb.Task] = []
        for task in (slot.task for slot in slots if is_running(slot.task)):
            if tasks and task.node_id != tasks[0].node_id:
                return False
            tasks.append(task)
        if not 1 < len(tasks) == service.spec.mode.replicated.replicas:
            return False
        home = self._view.nodes.get(tasks[0].node_id)
        if home is None or not takes_tasks(home):
            return False
        avoided = {home.id} | {
            task.node_id
            for slot in slots
            for task in slot.failures
            if cause_of(task) or now - ended_at(task).timestamp() < FAILURES_WINDOW.total_seconds()
        }
        replica = _with_spec(tasks[0], service)
        has_target = any(
            self._could_take(node, service) and not missed_path(self._view, replica, node)
            for node in self._view.nodes
            if node.id not in avoided
        )
        return has_target and not any(
            why_stays(self._view, service.spec, _with_spec(task, service)) for task in tasks
        )

    def _could_take(self, node: pb.Node, service: pb.Service) -> bool:
        """Whether a new replica of the service would fit on the node, and its disk has room."""
        fits = self._fits[node.id]
        if service.id not in fits:
            model = model_task(service, (1, ""), self._view.networks.get)
            reason = why_unfit(node, [model], beside=self._reservations.get(node.id, {}).values())
            fits[service.id] = not (reason or node.description.disk.nearly_full)
        return fits[service.id]


def _is_at_rest(service: pb.Service) -> bool:
    """Whether the service is neither being updated nor rebalanced."""
    is_updated = service.update_status.state in (*UPDATING, *PAUSED) or is_held_back(service)
    return not (is_updated or service.HasField("rebalance_asked"))


def _reservation_of(task: pb.Task) -> pb.Task:
    """Returns a copy of the task with only what it uses of its node."""
    return pb.Task(
        id=task.id,
        node_id=task.node_id,
        status=pb.TaskStatus(state=task.status.state),
        spec=pb.TaskSpec(resources=task.spec.resources),
        endpoint=pb.Endpoint(ports=task.endpoint.ports),
        assigned_generic_resources=task.assigned_generic_resources,
    )


def _with_spec(task: pb.Task, service: pb.Service) -> pb.Task:
    """Returns a copy of a slot's task with the service's spec, which the slots leave out."""
    complete = deepcopy(task)
    complete.spec.CopyFrom(service.spec.task_template)
    complete.service_labels.update(service.spec.labels)
    return complete
