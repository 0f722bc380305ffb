"""Keeps traffic away from nodes that do not answer, while no leader can mark them as down.

A node without a session probes the nodes that have tasks in its endpoint table. The tasks of those that do
not answer are marked as unreachable in the table, which routers, balancers, names and the proxy all follow.
Probes are answered by the other node's kernel, so a node counts as reachable while only its daemon is down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable, ServiceReader

CUT_OFF_SECONDS_MIN: Final = 1.0
"""Without a session, before probing begins. Most elections are over by then."""
PAUSE_SECONDS: Final = 0.5
"""Between two rounds of probes."""
PROBES_MAX: Final = 128
"""In one round. Each takes a socket or an entry of the kernel's neighbour table."""
_SERVING: Final = (pb.ENDPOINT_STATE_ACTIVE, pb.ENDPOINT_STATE_UNREACHABLE)

Probe = Callable[[EndpointTable, Sequence[str]], Awaitable[Collection[str]]]
"""Returns those of the given nodes that do not answer, without any that it has no way to probe."""

log = structlog.get_logger(__name__)


class Reachability:
    """Has the node's newest endpoint table, and knows which of the nodes in it do not answer."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._last_probed = node_id
        """Rounds go on from here. So in a large swarm, nodes do not all probe the same ones at once."""
        self._received = EndpointTable()
        self._peers: list[str] | None = None
        self._marker = ServiceReader(partial(_marked, frozenset()))
        self.unreachable: frozenset[str] = frozenset()
        self.table: EndpointTable | None = None
        """The newest table, with the tasks of unreachable nodes marked."""

    def update(self, table: EndpointTable) -> EndpointTable:
        """Records the leader's table, and returns it with the tasks of unreachable nodes marked."""
        self._received, self._peers = table, None
        self.table = self._mark(table) if self.unreachable else table
        return self.table

    def restore(self, table: EndpointTable) -> EndpointTable:
        """As `update`, for a table that an earlier daemon saved: its marks hold until the nodes answer."""
        self._set_unreachable(frozenset(_nodes_with(table, (pb.ENDPOINT_STATE_UNREACHABLE,))))
        return self.update(table)

    async def run(
        self,
        probe: Probe,
        cut_off_seconds: Callable[[], float],
        changed: Callable[[EndpointTable], Awaitable[None]],
    ) -> None:
        """Probes until cancelled, and calls `changed` with the new table when the result differs.

        With a session, only unreachable nodes are probed: a new leader takes a while to mark them as down.
        """
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            is_cut_off = cut_off_seconds() >= CUT_OFF_SECONDS_MIN
            if self.table is None or not (is_cut_off or self.unreachable):
                continue
            probed = self._next_round([n for n in self._peer_ids() if is_cut_off or n in self.unreachable])
            try:
                if self._record(probed, await probe(self._received, probed)):
                    await changed(self.table)
            except OSError as error:
                log.warning("cannot probe the other nodes", error=str(error))
            except Exception:
                # A defect must not leave nodes marked for good.
                log.exception("cannot follow which nodes answer")

    def _record(self, probed: Collection[str], silent: Collection[str]) -> bool:
        """Updates `table` by the result of a round. Returns whether it has changed."""
        unreachable = self.unreachable.difference(probed).union(silent).intersection(self._peer_ids())
        if unreachable == self.unreachable:
            return False
        if lost := unreachable - self.unreachable:
            log.warning("nodes do not answer, avoiding their tasks", nodes=sorted(lost))
        if back := self.unreachable - unreachable:
            log.info("nodes answer again, or have no tasks any more", nodes=sorted(back))
        self._set_unreachable(unreachable)
        self.table = self._mark(self._received)
        return True

    def _peer_ids(self) -> list[str]:
        if self._peers is None:
            self._peers = sorted(_nodes_with(self._received, _SERVING) - {self._node_id})
        return self._peers

    def _next_round(self, node_ids: list[str]) -> list[str]:
        chosen = sorted(node_ids, key=lambda each: each <= self._last_probed)[:PROBES_MAX]
        self._last_probed = chosen[-1] if chosen else self._last_probed
        return chosen

    def _set_unreachable(self, node_ids: frozenset[str]) -> None:
        self.unreachable = node_ids
        self._marker = ServiceReader(partial(_marked, node_ids))

    def _mark(self, table: EndpointTable) -> EndpointTable:
        return replace(table, services=self._marker.read(table.services))


def task_ports(table: EndpointTable, node_ids: Collection[str]) -> Mapping[str, pb.EndpointAddress]:
    """Returns a TCP port of a task on each of these nodes, if one is reached at its node's address."""
    return {
        endpoint.node_id: address
        for service in table.services
        for endpoint in service.endpoints
        if endpoint.node_id in node_ids and endpoint.state in _SERVING
        for address in endpoint.addresses
        if address.protocol == pb.PORT_PROTOCOL_TCP
    }


def _nodes_with(table: EndpointTable, states: Collection[int]) -> set[str]:
    return {task.node_id for service in table.services for task in service.endpoints if task.state in states}


def _marked(unreachable: frozenset[str], service: pb.ServiceEndpoints) -> pb.ServiceEndpoints:
    """Returns the service with its tasks on these nodes marked, and no others; itself if they are already.

    A service that would have no task left keeps them all: that is no worse, and the probes may be wrong.
    """
    serving = {index: task for index, task in enumerate(service.endpoints) if task.state in _SERVING}
    has_others = any(task.node_id not in unreachable for task in serving.values())
    marked = service
    for index, task in serving.items():
        is_left_out = has_others and task.node_id in unreachable
        state = pb.ENDPOINT_STATE_UNREACHABLE if is_left_out else pb.ENDPOINT_STATE_ACTIVE
        if state != task.state:
            marked = deepcopy(service) if marked is service else marked
            marked.endpoints[index].state = state
    return marked
