"""Chooses one of the nodes that can run a task.

A task goes to the zone with the fewest replicas of its service, for each placement preference in order, and
then to the node with the fewest (`rules.nodes.spread`). Among equal nodes, a service that keeps failing tries
the one where it has not failed for longest. Then the most room in memory decides, then the fewest other
tasks, and last a hash, always in the same way.

Three kinds of nodes are avoided, each more than the kind before: impaired nodes, whose disk is nearly full or
which other nodes cannot reach; nodes that have rejected tasks with the same requirements, which are retried
round-robin; and nodes that are to blame for the service's failures (`placement.failures`).

All nodes are ranked, but only the best are filtered, so the cost of filtering grows with the number of tasks.
"""

import heapq
from collections.abc import Callable, Generator, Iterable, Iterator

from swarmlet.api import pb
from swarmlet.manager.scheduler.memory import MemoryRank
from swarmlet.placement.failures import NO_FAILURES, NodeFailures
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.node_set import NodeInfo
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.nodes.constraints import node_fact
from swarmlet.rules.nodes.spread import Spread

NODES_AT_A_TIME = 100

type _Rank = tuple[bool, int, bool, int, float, MemoryRank, int, bytes]
"""Blamed, turn after a rejection, impaired; replicas; last failure, memory, other tasks, hash."""
_REPLICAS = 3
type _Heap = list[tuple[_Rank, NodeInfo]]


class Ranking:
    """The nodes for a group of equivalent tasks. It offers no node until `add_nodes` has ranked them."""

    def __init__(
        self,
        task: pb.Task,
        pipeline: Pipeline,
        spread: Spread,
        turns: dict[str, int],
        failures: NodeFailures = NO_FAILURES,
        memory_rank: Callable[[NodeInfo], MemoryRank] = lambda _: MemoryRank(),
    ) -> None:
        """`turns` maps each node that has rejected such a task to its turn; the lowest is retried first."""
        self._task = task
        self._service_id = task.service_id
        self._pipeline = pipeline
        self._spread = spread
        self._turns = turns
        self._failures = failures
        self._memory_rank = memory_rank
        self._heaps: list[_Heap] = []
        """One for each group of nodes that are alike in all placement preferences."""
        self._fitting: set[str] = set()
        """The ids of the nodes that have passed the filters since they last got a task."""

    def add_nodes(self, accounts: Iterable[NodeInfo]) -> Iterator[None]:
        """Ranks the nodes. Yields regularly, so that planning may pause."""
        labels = self._spread.labels
        heaps: dict[tuple[str | None, ...], _Heap] = {}
        for number, account in enumerate(accounts, start=1):
            group = tuple([node_fact(account.node, label) for label in labels]) if labels else ()
            heaps.setdefault(group, []).append((self._rank(account), account))
            if number % NODES_AT_A_TIME == 0:
                yield
        self._heaps = list(heaps.values())
        for heap in self._heaps:
            heapq.heapify(heap)

    def best(self) -> Generator[None, None, NodeInfo | None]:
        """Returns the best node that passes the filters; None if there is none. Yields to pause."""
        for heap in self._heaps:
            if heap and heap[0][1].id not in self._fitting:
                yield from self._update_top(heap)
        tops = [heap[0] for heap in self._heaps if heap]
        if len(tops) > 1:
            return min(tops, key=lambda top: (self._spread_rank(*top), top[0][_REPLICAS:]))[1]
        return tops[0][1] if tops else None

    def spreads_as_well(self, account: NodeInfo, other: NodeInfo) -> bool:
        """Whether `account`'s node spreads the task as well as `other`'s, and is not avoided more."""
        return self._spread_rank(self._rank(account), account) <= self._spread_rank(self._rank(other), other)

    def drop(self, best: NodeInfo) -> None:
        """Stops offering the node that `best` has just returned."""
        for heap in self._heaps:
            if heap and heap[0][1] is best:
                heapq.heappop(heap)

    def count(self, account: NodeInfo) -> None:
        """Records that one of the tasks goes to the node."""
        self._spread.add(account.node)
        self._fitting.discard(account.id)
        if account.id in self._turns:
            self._turns[account.id] = max(self._turns.values()) + 1

    def _update_top(self, heap: _Heap) -> Iterator[None]:
        """Re-ranks or drops the heap's top node until that node has a current rank and passes the filters.

        A node's rank only gets worse, so the other nodes are updated only when they reach the top.
        """
        while heap:
            rank, account = heap[0]
            if rank[_REPLICAS] != self._spread.on_node.get(account.id, 0):
                heapq.heapreplace(heap, (self._rank(account), account))
            elif self._pipeline.passes(account):
                self._fitting.add(account.id)
                return
            else:
                heapq.heappop(heap)
                if len(heap) % NODES_AT_A_TIME == 0:
                    yield

    def _spread_rank(self, rank: _Rank, account: NodeInfo) -> tuple[tuple[bool, int, bool], tuple[int, ...]]:
        """Returns how much the node is avoided, and how crowded it and its zones are."""
        return rank[:3], self._spread.crowding(account.node)

    def _rank(self, account: NodeInfo) -> _Rank:
        """Returns the node's sort key within its group; the node with the lowest key is chosen."""
        node_id, service_id = account.id, self._service_id
        return (
            node_id in self._failures.blamed or service_id in account.avoided_by,
            self._turns.get(node_id, 0),
            (account.is_nearly_full or account.is_unreachable) and not self._has_data_on(account),
            self._spread.on_node.get(node_id, 0),
            self._failures.last_at.get(node_id, 0.0),
            self._memory_rank(account),
            account.tasks - account.tasks_by_service.get(service_id, 0),
            account.tie_breaker,
        )

    def _has_data_on(self, account: NodeInfo) -> bool:
        """Whether the node has one of the task's volumes: it is then used even if it is impaired."""
        return any(name in account.node.description.volumes.names for name in volume_names(self._task))
