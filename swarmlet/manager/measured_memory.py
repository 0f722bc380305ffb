"""The memory of nodes and tasks, as agents report it.

Filled by the dispatcher, read by the scheduler. Not stored: agents send it again in every session.
"""

from collections import Counter
from dataclasses import dataclass, field
from itertools import islice
from statistics import median_high, median_low
from typing import Final

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.store.tables import Tables

REPLICAS_SAMPLED: Final = 25


@dataclass
class NodeMemory:
    """A node's last report, corrected for the tasks that have come and gone since."""

    total_bytes: int
    available_bytes: int
    unmeasured_tasks: int = 0
    new_tasks: Counter[str] = field(default_factory=Counter)
    """By service id: the tasks that may not have their full size yet."""
    new_bytes: Counter[str] = field(default_factory=Counter)
    """By service id: what these tasks use so far."""


class MeasuredMemory:
    def __init__(self) -> None:
        self._reports: dict[str, pb.MemoryReport] = {}
        self._tasks: dict[str, dict[str, pb.TaskMemory]] = {}
        """By node id first, so that a node speaks only for its own tasks."""
        self._largest: dict[str, int] = {}
        """By node id: the typical size of its largest task."""
        self._nodes: dict[str, tuple[int, NodeMemory]] = {}
        """A cache, with the revision of each node's tasks."""

    def __bool__(self) -> bool:
        return bool(self._reports)

    def note(self, node_id: str, report: pb.MemoryReport) -> None:
        """Stores a node's report in place of its last one."""
        self.forget(node_id)
        self._reports[node_id] = report
        self._tasks[node_id] = {task.task_id: task for task in report.tasks}
        self._largest[node_id] = max((task.typical_bytes for task in report.tasks), default=0)

    def forget(self, node_id: str) -> None:
        for table in (self._reports, self._tasks, self._largest, self._nodes):
            table.pop(node_id, None)

    def clear(self) -> None:
        for node_id in list(self._reports):
            self.forget(node_id)

    def of_task(self, task: pb.Task) -> pb.TaskMemory | None:
        return self._tasks.get(task.node_id, {}).get(task.id)

    def typical_bytes(self, view: Tables, service_id: str) -> int:
        """Returns the size of the service's median replica; 0 if none is measured."""
        replicas = view.tasks.find("service", service_id)
        running = (task for task in replicas if task.status.state == pb.TASK_STATE_RUNNING)
        measured = list(islice(filter(None, map(self.of_task, running)), REPLICAS_SAMPLED))
        if settled := [task.typical_bytes for task in measured if not task.is_new]:
            return median_low(settled)
        return median_high(task.typical_bytes for task in measured) if measured else 0

    def largest_typical_bytes(self) -> int:
        """Returns an upper bound for `typical_bytes` of every service."""
        return max(self._largest.values(), default=0)

    def of_node(self, view: Tables, node_id: str) -> NodeMemory | None:
        """Returns the node's memory, corrected for task changes since its report; None without a report."""
        if node_id not in self._reports:
            return None
        revision = view.tasks.revision("node", node_id)
        if node_id not in self._nodes or self._nodes[node_id][0] != revision:
            self._nodes[node_id] = revision, self._corrected(view, node_id)
        return self._nodes[node_id][1]

    def _corrected(self, view: Tables, node_id: str) -> NodeMemory:
        """Computes the node's memory from its report, and the tasks that have ended or are new."""
        report = self._reports[node_id]
        present = {task.id: task for task in view.tasks.find("node", node_id) if is_occupying(task)}
        freed = sum(task.used_bytes for task in report.tasks if task.task_id not in present)
        node = NodeMemory(report.total_bytes, report.available_bytes + freed)
        for task in present.values():
            measured = self.of_task(task) or pb.TaskMemory(is_new=True)
            if measured.is_new and not task.one_off and task.takes_place_of not in present:
                node.unmeasured_tasks += not measured.task_id
                node.new_tasks[task.service_id] += 1
                node.new_bytes[task.service_id] += measured.used_bytes
        return node
