"""Decides when the tasks of removed services have ended, for the command line and the dashboard.

Until then they may still write to their volumes, so nothing may be deployed in their place.
"""

from collections.abc import Iterable, Mapping

from swarmlet.api import pb
from swarmlet.api.taskstate import is_to_run, needs_no_service
from swarmlet.rules.tasks.slot_tasks import grace_of


def of_removed_services(tasks: Iterable[pb.Task], services: Iterable[pb.Service]) -> list[pb.Task]:
    """Returns those of a stack's tasks that belong to none of its present `services`, and so will end."""
    present = {service.id for service in services}
    return [task for task in tasks if task.service_id not in present and not _is_undeployed_run(task)]


class EndingTasks:
    """Tracks tasks until they have ended. Feed it watch responses and nodes until none is `left`."""

    def __init__(self, tasks: Iterable[pb.Task]) -> None:
        self.left = {task.id: task for task in tasks}
        self.lost: dict[str, pb.Task] = {}
        """The tasks on nodes that are down, which cannot report their end."""
        self.service_ids = {task.service_id for task in self.left.values()}
        self.grace_seconds = max(map(grace_of, self.left.values()), default=0)
        self._nodes: Mapping[str, pb.Node] = {}
        self._listed: set[str] | None = None
        """The ids in the parts of a snapshot that is not complete yet."""

    def take(self, response: pb.WatchResponse) -> None:
        """Applies a response of a watch of `service_ids`."""
        if response.snapshot:
            self._listed = set()
        for event in response.events:
            task = event.object.task
            if event.kind == pb.CHANGE_KIND_DELETE:
                self.left.pop(task.id, None)
            elif task.id in self.left:
                self.left[task.id] = task
            if self._listed is not None:
                self._listed.add(task.id)
        if self._listed is not None and not response.continues:
            self.left = {task_id: task for task_id, task in self.left.items() if task_id in self._listed}
            self._listed = None

    def take_nodes(self, nodes: Iterable[pb.Node]) -> list[pb.Task]:
        """Moves the tasks whose nodes are down from `left` to `lost`, and returns them."""
        self._nodes = {node.id: node for node in nodes}
        down = {node.id for node in self._nodes.values() if node.status.state == pb.NODE_STATE_DOWN}
        lost = [task for task in self.left.values() if task.node_id in down]
        self.lost.update((task.id, self.left.pop(task.id)) for task in lost)
        return lost

    def describe_late(self) -> str:
        """Returns the message that the remaining tasks did not end in time."""
        return f"{self.names(self.left.values())} did not end in time"

    def names(self, tasks: Iterable[pb.Task]) -> str:
        return ", ".join(sorted(map(self._display_name, tasks)))

    def _display_name(self, task: pb.Task) -> str:
        if task.slot or task.one_off:
            return task.name
        node = self._nodes.get(task.node_id, pb.Node())
        return f"{task.service_name} on {node.description.hostname or task.node_id[:12]}"


def _is_undeployed_run(task: pb.Task) -> bool:
    """Whether the task runs without a deployed service, so that only its client's exit ends it."""
    return needs_no_service(task.service_id) and is_to_run(task.desired_state)
