"""The nodes on which a group of services can have its new volumes, as the scheduler's filters judge them."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from copy import copy
from functools import cache
from typing import Self

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.placement.fit import ROOM_FILTERS, model_task, room_for, why_never_fit, why_unfit
from swarmlet.rules.data.created_paths import created_paths, describe_holders, lacks_path, path_holders

REPLICAS_TRIED_MAX = 100


class VolumeNodes:
    """Finds the nodes that can run a group: a sequence of specs whose tasks must all run on one node."""

    def __init__(
        self,
        nodes: Collection[pb.Node],
        list_tasks: Callable[[], Iterable[pb.Task]] = tuple,
        networks: Iterable[pb.Network] = (),
        *,
        one_off: str = "",
    ) -> None:
        """Models the given nodes.

        `list_tasks` returns the swarm's tasks. It is called once, and only if a node has to be chosen.
        `one_off` is the name of a service that is about to get a one-off task.
        """
        self._one_off = one_off
        self.nodes = nodes
        self._networks = {key: network for network in networks for key in (network.id, network.spec.name)}
        self._present = cache(lambda: _by_node(list_tasks()))
        self._planned: list[pb.Task] = []

    def refusal(self, node: pb.Node, group: Sequence[pb.ServiceSpec]) -> str:
        """Says why the node could not run one of the services even if it had no tasks; else empty."""
        if reason := why_never_fit(node, map(self._task, group)):
            return reason
        if reason := self.why_no_path(node, group):
            return reason
        return "" if _has_engine(node) else f"{node.description.hostname} has no Docker Engine"

    def why_no_path(self, node: pb.Node, group: Sequence[pb.ServiceSpec]) -> str:
        """Says which path of the services the node lacks, although another has files there; else empty."""
        for spec in group:
            for path in created_paths(spec):
                holders = path_holders(path, self.nodes, spec.task_template.placement.constraints)
                if holders and lacks_path(node, path):
                    reason = describe_holders(path, holders)
                    return f"service {spec.name} cannot run on {node.description.hostname} ({reason})"
        return ""

    def why_too_small(self, node: pb.Node, group: Sequence[pb.ServiceSpec]) -> str:
        """Says why even the empty node could not meet a service's reservations; else empty."""
        return why_never_fit(node, map(self._task, group), filters=ROOM_FILTERS)

    def best(self, group: Sequence[pb.ServiceSpec]) -> list[pb.Node]:
        """Returns the nodes that can run the group, and have the most room for all its replicas."""
        tasks = self._tasks(group)
        able = [node for node in self.nodes if not self.refusal(node, group)]
        rooms = [room_for(node, tasks, self._others(node, group)) for node in able]
        most = max(rooms, default=None)
        return [node for node, room in zip(able, rooms, strict=True) if room == most]

    def open_to_first(self, group: Sequence[pb.ServiceSpec]) -> list[pb.Node]:
        """Returns the nodes on which the scheduler could start the group's first task, whichever that is."""
        firsts = [(spec, self._first_task(spec)) for spec in group]
        return [
            node
            for node in filter(_has_engine, self.nodes)
            if not all(
                self.why_no_path(node, [spec]) or why_unfit(node, [task], beside=self._others(node, group))
                for spec, task in firsts
            )
        ]

    def with_group(self, node: pb.Node, group: Sequence[pb.ServiceSpec]) -> Self:
        """Returns a copy in which the group's tasks count as assigned to the node."""
        tasks = self._tasks(group)
        for task in tasks:
            task.id = f"{task.service_name}.{task.slot}"
            task.node_id = node.id
            task.status.state = pb.TASK_STATE_ASSIGNED
        changed = copy(self)
        changed._planned = [*self._planned, *tasks]
        return changed

    def _others(self, node: pb.Node, group: Sequence[pb.ServiceSpec]) -> list[pb.Task]:
        """The tasks that the node has beside the group's own."""
        group_names = {spec.name for spec in group}
        replaced = group_names.union(task.service_name for task in self._planned)
        present = [task for task in self._present()[node.id] if task.service_name not in replaced]
        return present + [task for task in self._planned if task.node_id == node.id]

    def _tasks(self, group: Sequence[pb.ServiceSpec]) -> list[pb.Task]:
        """Returns a model task for each replica of the group's services."""
        return [self._task(spec, slot) for spec in group for slot in range(1, _replicas(spec) + 1)]

    def _first_task(self, spec: pb.ServiceSpec) -> pb.Task:
        """Returns a model of the service's first task; without reservations and ports if it is one-off."""
        task = self._task(spec)
        if spec.pre_start.steps or spec.name == self._one_off:
            # A one-off task claims the volumes too, but fits on a full node.
            task.spec.resources.ClearField("reservations")
            task.ClearField("endpoint")
        return task

    def _task(self, spec: pb.ServiceSpec, slot: int = 1) -> pb.Task:
        """Builds a model of the service's task in that slot, for the scheduler's filters."""
        return model_task(pb.Service(id=spec.name, spec=spec), (slot, ""), self._networks.get)


def _has_engine(node: pb.Node) -> bool:
    return node.description.engine.runtime == "docker"


def _replicas(spec: pb.ServiceSpec) -> int:
    """Returns the replicas to plan for, capped. At least one, since a stopped service will run later."""
    return min(max(spec.mode.replicated.replicas, 1), REPLICAS_TRIED_MAX)


def _by_node(tasks: Iterable[pb.Task]) -> defaultdict[str, list[pb.Task]]:
    """Groups the tasks that occupy resources by node id."""
    tasks_by_node = defaultdict(list)
    for task in filter(is_occupying, tasks):
        tasks_by_node[task.node_id].append(task)
    return tasks_by_node
