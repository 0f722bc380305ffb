"""Chooses one of the nodes that can run a task.

Placement preferences make a tree: each level divides the nodes by the value of a label, and a task goes to
the branch with the fewest tasks of its service. In a branch it goes to the node with the fewest tasks of the
service, then the most room in memory, then the fewest tasks; ties are broken by a hash, always in the same
way.

Three kinds of nodes are avoided, each more than the kind before: impaired nodes, whose disk is nearly full or
which other nodes cannot reach; nodes that have rejected tasks with the same requirements, which are retried
round-robin; and nodes on which the service keeps failing.

All nodes are ranked, but only the best are filtered, so the cost of filtering grows with the number of tasks.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from datetime import datetime

from swarmlet.api import pb
from swarmlet.manager.scheduler.memory import MemoryRank
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.node_set import NodeInfo, Reservation
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.nodes.constraints import node_fact

_ANY_NODE = pb.Node()

FAILURES_MAX = 5
"""A node is avoided once the task's revision has recently failed there this many times."""

NODES_AT_A_TIME = 100

_Rank = tuple[int, int, bool, int, MemoryRank, int, bytes]
"""A node's sort key: failures, turn after a rejection, impaired, service's tasks, memory, all tasks, hash."""


class Branch:
    """A subtree of the preference tree: the nodes that have the same values for all preferences above it."""

    def __init__(
        self,
        task: pb.Task,
        accounts: Iterable[NodeInfo],
        preferences: list[str],
        replaced: Mapping[str, int],
        turns: dict[str, int],
        memory_rank: Callable[[NodeInfo], MemoryRank] = lambda _: MemoryRank(),
    ) -> None:
        """Builds the tree of the placement preferences. It offers no node until `grow` has ranked them.

        `replaced` counts, by node, the tasks that the new tasks replace, which do not count as load. `turns`
        maps each node that has rejected such a task to its turn; the lowest turn is retried first.
        """
        self._task = task
        self._service_id = task.service_id
        self._children: list[Branch] = []
        self._heap: list[tuple[_Rank, NodeInfo]] = []
        self._accounts = list(accounts)
        self._replaced = replaced
        self._turns = turns
        self._memory_rank = memory_rank
        self.tasks = 0
        """The number of the service's tasks in this branch. The root does not count existing tasks."""
        if preferences:
            groups: dict[str, list[NodeInfo]] = {}
            for account in self._accounts:
                groups.setdefault(node_fact(account.node, preferences[0]) or "", []).append(account)
            self._accounts = []
            for _, group in sorted(groups.items()):
                self._children.append(Branch(task, group, preferences[1:], replaced, turns, memory_rank))
                self._children[-1].tasks = sum(map(self._own_tasks, group))

    def grow(self, pipeline: Pipeline, now: datetime) -> Iterator[None]:
        """Ranks the nodes of this branch and its sub-branches, so that `take` can choose the best node.

        Yields regularly, so that planning may pause.
        """
        for child in self._children:
            yield from child.grow(pipeline, now)
        for number, account in enumerate(self._accounts, start=1):
            failures = account.recent_failures(self._task, now)
            failures += FAILURES_MAX if self._service_id in account.avoided_by else 0
            self._heap.append((self._rank(account, failures if failures >= FAILURES_MAX else 0), account))
            if number % NODES_AT_A_TIME == 0:
                yield
        heapq.heapify(self._heap)
        yield from self._drop_unfit(pipeline)

    def take(self, task: pb.Task, pipeline: Pipeline) -> Generator[None, None, Reservation | None]:
        """Reserves the best node that passes the filters for the task; returns None if there is none."""
        for child in sorted(self._children, key=lambda child: (child._handicap(), child.tasks)):
            reservation = yield from child.take(task, pipeline)
            if reservation is not None:
                self.tasks += 1
                return reservation
        if not self._heap:
            return None
        (failures, *_), account = self._heap[0]
        reservation = account.reserve(task)
        self.tasks += 1
        if account.id in self._turns:
            self._turns[account.id] = max(self._turns.values()) + 1
        heapq.heapreplace(self._heap, (self._rank(account, failures), account))
        yield from self._drop_unfit(pipeline)
        return reservation

    def _drop_unfit(self, pipeline: Pipeline) -> Iterator[None]:
        """Drops the best-ranked node from this pass's candidates, until the best one passes the filters.

        Yields regularly, so that planning may pause.
        """
        while self._heap and not pipeline.passes(self._heap[0][1]):
            heapq.heappop(self._heap)
            if len(self._heap) % NODES_AT_A_TIME == 0:
                yield

    def _rank(self, account: NodeInfo, failures: int) -> _Rank:
        """Returns the node's sort key for the task; the node with the lowest key is chosen."""
        return (
            failures,
            self._turns.get(account.id, 0),
            (account.is_nearly_full or account.is_unreachable) and not self._has_data_on(account),
            self._own_tasks(account),
            self._memory_rank(account),
            account.tasks - self._replaced.get(account.id, 0),
            account.tie_breaker,
        )

    def _has_data_on(self, account: NodeInfo) -> bool:
        """Whether the node has one of the task's volumes: it is then used even if it is impaired."""
        return any(name in account.node.description.volumes.names for name in volume_names(self._task))

    def _handicap(self) -> tuple[float, ...]:
        """Returns how much the branch's best node is avoided, as in its rank; infinite if none is left."""
        if self._children:
            return min(child._handicap() for child in self._children)
        if not self._heap:
            return (math.inf,)
        (failures, turn, is_impaired, *_), _ = self._heap[0]
        return failures, turn, is_impaired

    def _own_tasks(self, account: NodeInfo) -> int:
        """Counts the service's tasks on the node, without the tasks that are being replaced."""
        count = account.tasks_by_service.get(self._service_id, 0)
        return count - self._replaced.get(account.id, 0)


def spread_labels(task: pb.Task) -> list[str]:
    """Returns the keys of the spread preferences, without unknown keys, which Docker ignores too."""
    descriptors = (preference.spread.spread_descriptor for preference in task.spec.placement.preferences)
    return [descriptor for descriptor in descriptors if node_fact(_ANY_NODE, descriptor) is not None]
