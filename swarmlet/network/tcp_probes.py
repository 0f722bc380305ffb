"""Finds the nodes that answer pings through the overlay, but no TCP, as with a faulty checksum offload.

The result is only reported. A probe goes to a closed port of the other node's ingress address. Its kernel
refuses that without a daemon, no program notices, and no container's own firewall is in the way.
"""

import asyncio
import socket
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from ipaddress import IPv4Address, IPv4Interface
from typing import Final

from swarmlet.network.diagnostics import probes
from swarmlet.network.path_probes import WAITS_SECONDS, Source
from swarmlet.network.table import EndpointTable

PAUSE_SECONDS: Final = 10.0
NODES_MAX: Final = 16
"""How many nodes a round probes in turn. It also probes as many that have failed the last one."""
CONNECTIONS: Final = 8
"""How many are tried to a node that has failed the last round, so that a lossy link explains no silence."""
FAILURES_MIN: Final = 3
"""A node is reported after so many failed rounds in a row."""
_SYN_SENT: Final = 2
"""The state of a socket, from the kernel's net/tcp_states.h."""


class TcpProbes:
    """Counts the rounds in which each of the other nodes has answered only pings."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._last_id = node_id
        self._failures: dict[str, int] = {}

    @property
    def failing(self) -> list[str]:
        """The ids of the nodes to report."""
        return sorted(node_id for node_id, count in self._failures.items() if count >= FAILURES_MIN)

    async def probe(self, table: EndpointTable | None, source: Source | None) -> None:
        """Probes other nodes once from this node's ingress address, if any. Raises OSError and NotFound."""
        if table is None or source is None or not (targets := self._next_targets(table)):
            self._failures = {}
            return
        # Pings before and after: a link that goes down or comes back meanwhile is another fault.
        suspects = await _pinged(source, targets, self._failures.keys() & targets.keys())
        counts = {node_id: CONNECTIONS if node_id in suspects else 1 for node_id in targets}
        failed = await _pinged(source, targets, await _without_tcp(source, targets, counts))
        tracked_node_ids = sorted(failed, key=lambda node_id: (node_id not in suspects, node_id))[:NODES_MAX]
        self._failures = {
            node_id: self._failures[node_id] + 1 if node_id in suspects else 1 for node_id in tracked_node_ids
        }

    def _next_targets(self, table: EndpointTable) -> dict[str, IPv4Address]:
        """Returns the ingress addresses of the nodes that are due, or have failed the last round."""
        nodes = table.nodes
        others = {node.node_id for node in nodes.values() if node.ingress_address} - {self._node_id}
        due = sorted(others, key=lambda node_id: (node_id <= self._last_id, node_id))[:NODES_MAX]
        self._last_id = due[-1] if due else self._node_id
        chosen = (*due, *others.intersection(self._failures))
        return {node_id: IPv4Interface(nodes[node_id].ingress_address).ip for node_id in chosen}


async def _pinged(source: Source, targets: Mapping[str, IPv4Address], node_ids: Collection[str]) -> set[str]:
    """Returns those of the nodes that answer a ping."""
    if not node_ids:
        return set()
    with await source.run(probes.echo_socket) as sock:
        sock.bind((str(source.address), 0))
        answers = await probes.ping(
            sock, {node_id: [targets[node_id]] for node_id in node_ids}, WAITS_SECONDS
        )
    return {node_id for node_id, has_answered in answers.items() if has_answered}


async def _without_tcp(
    source: Source, targets: Mapping[str, IPv4Address], counts: Mapping[str, int]
) -> set[str]:
    """Opens that many connections to each node, and returns the nodes for which none has had a response.

    The sockets are read after the wait, so a busy daemon cannot miss a response that its kernel has had.
    """
    with ExitStack() as stack:
        attempts: list[tuple[str, socket.socket]] = []
        for node_id, count in counts.items():
            for _ in range(count):
                sock = stack.enter_context(await source.run(probes.tcp_socket))
                sock.bind((str(source.address), 0))
                sock.connect_ex((str(targets[node_id]), probes.DISCARD_PORT))
                attempts.append((node_id, sock))
        await asyncio.sleep(probes.CONNECT_TIMEOUT_SECONDS)
        return counts.keys() - {node_id for node_id, sock in attempts if not _is_connecting(sock)}


def _is_connecting(sock: socket.socket) -> bool:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _SYN_SENT
