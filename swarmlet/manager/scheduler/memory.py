"""Filters and ranks nodes by their measured memory, for one pass of the scheduler.

A task is expected to use as much as its service's median replica. An unmeasured node is assumed to have room.
"""

import math
from collections.abc import Callable, Collection, Mapping
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready
from swarmlet.manager.measured_memory import MeasuredMemory
from swarmlet.placement.filters import Check, Filter
from swarmlet.placement.node_set import NodeInfo
from swarmlet.rules.nodes.memory import NO_ROOM, nearly_full_bytes
from swarmlet.store.tables import Tables

RECHECK: Final = timedelta(seconds=5)
"""How often a waiting task is planned again: no stored change says that a node has room."""
FIRST_REPORTS: Final = timedelta(seconds=15)
"""How long the nodes may take to send their measurements to a new leader."""
CLEARLY_SHARE: Final = 0.9
"""A task clearly does not fit where less than this share of its size is available."""
PLENTY_BYTES: Final = 4 << 30
"""Nodes rank equally if this much memory, or half of their total, stays available."""
STEPS: Final = 4
"""The number of ranks for fuller nodes. It is small, so that the task count decides among similar nodes."""
NOMINAL_BYTES: Final = 32 << 20
"""The size that the ranking assumes for an unmeasured task, so that such tasks do not all go to one node."""


class MemoryRank(NamedTuple):
    """How well a node suits a task; lower is better."""

    becomes_nearly_full: bool = False
    has_oom_killed: bool = False
    shortage: int = 0


_ROOMY: Final = MemoryRank()


class MemoryRoom:
    def __init__(self, view: Tables, measured: MeasuredMemory, now: datetime) -> None:
        self._now = now
        self._view = view
        self._measured = measured
        self._typical_bytes = cache(partial(measured.typical_bytes, view))
        self._largest_bytes = cache(measured.largest_typical_bytes)
        self.filter = Filter("resources", f"{NO_ROOM} on {{}}", self._check_for)
        self.has_refused = False
        """Whether the filter has rejected a node."""

    def is_judged(self, task: pb.Task) -> bool:
        """Whether the memory filter applies to the task. A user's reservation overrides measurements."""
        is_exempt = task.spec.resources.reservations.memory_bytes or task.HasField("job_iteration")
        return not is_exempt and self._expected_bytes(task) > 0

    def fits(self, task: pb.Task, account: NodeInfo) -> bool:
        """Whether the node's free memory is at least CLEARLY_SHARE of the task's expected use.

        Also true if the node is unmeasured, or if the memory filter does not apply to the task.
        """
        if not self.is_judged(task):
            return True
        return self._available_bytes(account) >= CLEARLY_SHARE * self._expected_bytes(task)

    def ranking(self, task: pb.Task, stopping: Mapping[str, int]) -> Callable[[NodeInfo], MemoryRank]:
        """Returns the function that ranks nodes for the task.

        `stopping` counts, by node, the service's tasks that stop before this one starts.
        """
        return partial(self._rank, task.service_id, self._expected_bytes(task), stopping)

    def _rank(self, service_id: str, size: int, stopping: Mapping[str, int], account: NodeInfo) -> MemoryRank:
        """Returns the node's sort key by free memory and recent OOM kills of the service; lower is better.

        `size` is the new task's expected memory use in bytes. `stopping` counts, by node, the service's tasks
        that stop before the new task starts.
        """
        has_oom_killed = account.has_oom_killed(service_id, self._now)
        node = self._measured.of_node(self._view, account.id)
        if node is None:
            return MemoryRank(has_oom_killed=True) if has_oom_killed else _ROOMY
        booked_tasks = sum(account.booked.values())
        nominal = NOMINAL_BYTES * (node.unmeasured_tasks + booked_tasks)
        plenty = min(node.total_bytes / 2, PLENTY_BYTES)
        # Every service ranks every node. For most nodes, this upper bound avoids summing up their new tasks.
        growth_max = (sum(node.new_tasks.values()) + booked_tasks) * self._largest_bytes()
        if node.available_bytes - growth_max - size - nominal >= plenty and not has_oom_killed:
            return _ROOMY
        free_bytes = self._available_bytes(account) + (stopping.get(account.id, 0) - 1) * size
        step = math.floor(STEPS * (1 - (free_bytes - nominal) / plenty))
        return MemoryRank(free_bytes < nearly_full_bytes(node.total_bytes), has_oom_killed, max(0, step))

    def _expected_bytes(self, task: pb.Task) -> int:
        """Returns the task's expected memory use, capped at its limit; 0 if unknown or a one-off task."""
        if not self._measured or task.one_off:
            return 0
        resources = task.spec.resources
        size = self._typical_bytes(task.service_id) or resources.reservations.memory_bytes
        return min(size, resources.limits.memory_bytes or size)

    def _available_bytes(self, account: NodeInfo) -> float:
        """Returns the node's free memory once its new tasks have typical sizes; infinite if unmeasured."""
        node = self._measured.of_node(self._view, account.id)
        if node is None:
            return math.inf
        growth = sum(
            max(0, count * self._typical_bytes(service_id) - node.new_bytes[service_id])
            for service_id, count in node.new_tasks.items()
        )
        booked = sum(count * self._typical_bytes(service_id) for service_id, count in account.booked.items())
        return node.available_bytes - growth - booked

    def _check_for(self, task: pb.Task) -> Check:
        """Returns the filter check that rejects nodes with clearly too little memory for the task."""

        def check(account: NodeInfo) -> Collection[str]:
            if self.fits(task, account):
                return ()
            self.has_refused = True
            # The message has no number: it is stored, and must not change with every measurement.
            return ["it needs as much as its running replicas use, unless it has --reserve-memory"]

        return check


def serving_slots(view: Tables, service_id: str) -> set[int]:
    """Returns up to two slots whose tasks serve. Two suffice to show, for any slot, that another serves."""
    slots = set()
    for task in view.tasks.find("service", service_id):
        node = view.nodes.get(task.node_id)
        is_node_up = node is not None and node.status.state == pb.NODE_STATE_READY
        if is_node_up and task.desired_state == pb.TASK_STATE_RUNNING and is_ready(task):
            slots.add(task.slot)
        if len(slots) > 1:
            break
    return slots
