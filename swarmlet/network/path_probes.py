"""Probes the paths to other nodes through the overlays, as requests take them.

So no firewall needs another rule. Each node has an address of its own on the ingress network. On the other
networks only containers have one, so there a container of this node pings tasks of the other node. Either way
a kernel answers, and no program notices.

A probe must come from an address in the endpoint table. The other node cannot answer any other, such as that
of a starting task on the ingress network. Its kernel would try ARP for three seconds, and then reject all
packets that wait for this address, including those of the task's first clients.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache, partial
from ipaddress import IPv4Address
from typing import NamedTuple

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound
from swarmlet.network.connections.rules import NodePath, is_probed
from swarmlet.network.diagnostics.probes import echo_socket, ping
from swarmlet.network.table import EndpointTable, ServiceReader

WAITS_SECONDS = (0.08,) * 15
"""The wait after each echo request to a node that has not answered yet.

Where a fifth of all packets are lost, one probe in five million goes unanswered. Counting requests, and not
the time, also keeps a node that is slow itself from blaming the others.
"""
SPARE_SECONDS = 2.0
TASKS_MAX = 4
"""How many tasks of a node are pinged in turn, as one may be ending or have a firewall of its own."""


class Source(NamedTuple):
    """A network namespace of this node, and its address on one network."""

    run: Callable[[Callable[[], socket.socket]], Awaitable[socket.socket]]
    """Makes a socket there."""
    address: IPv4Address


class PathProbes:
    def __init__(self) -> None:
        self._reader = ServiceReader(_serving_tasks)
        self._spare: dict[Source, socket.socket] = {}
        """The sockets of the last round. Making one in its namespace costs more than the probe."""
        self._expiry: asyncio.TimerHandle | None = None
        self._table: EndpointTable | None = None
        self._tasks: dict[tuple[str, str], list[IPv4Address]] = {}
        """Addresses of the serving tasks of `_table`, by network and node."""

    async def probe(
        self, table: EndpointTable, sources: Mapping[str, Source], paths: Sequence[NodePath]
    ) -> dict[NodePath, bool]:
        """Returns whether each path answers, for those that can be probed.

        `table`: the one that the kernel has. `sources`: by network id; the earlier ones are preferred.
        """
        targets: dict[str, dict[NodePath, Sequence[IPv4Address]]] = defaultdict(dict)
        encryption = {
            network_id: networks.is_encrypted(table.networks[network_id])
            for network_id in sources
            if network_id in table.networks
        }
        for path in paths:
            # Over several networks if need be: a single task may have crashed without the table showing it.
            room = TASKS_MAX
            for network_id, encrypted in encryption.items():
                if encrypted == path.encrypted and (
                    addresses := self._targets(table, network_id, path.node_id)
                ):
                    targets[network_id][path] = addresses[:room]
                    room -= len(addresses)
                    if room <= 0 or network_id == table.ingress_id:
                        break
        for unused in self._spare.keys() - {sources[network_id] for network_id in targets}:
            self._spare.pop(unused).close()
        pings = [self._ping_from(sources[network_id], by_path) for network_id, by_path in targets.items()]
        # Usually there is one, which needs no task of its own.
        answers = [await pings[0]] if len(pings) == 1 else await asyncio.gather(*pings)
        return {path: any(by_path.get(path) for by_path in answers) for path in set().union(*answers)}

    def covers(self, table: EndpointTable, network_id: str, paths: Sequence[NodePath]) -> bool:
        """Whether all these paths can be probed over this network, so that no other source is needed."""
        network = table.networks.get(network_id)
        return network is not None and all(
            path.encrypted == networks.is_encrypted(network)
            and self._targets(table, network_id, path.node_id)
            for path in paths
        )

    def close(self) -> None:
        """Closes the spare sockets, which keep their namespaces alive. A later probe makes new ones."""
        while self._spare:
            self._spare.popitem()[1].close()

    async def _ping_from(
        self, source: Source, targets: Mapping[NodePath, Sequence[IPv4Address]]
    ) -> Mapping[NodePath, bool]:
        """Pings the targets, and returns whether each path responds; nothing if the source is gone."""
        try:
            sock = self._take_spare(source) or await source.run(partial(echo_socket, 4))
        except NotFound:
            # The container has just ended.
            return {}
        try:
            try:
                # Else, once the container's interface is gone, requests would leave by its default route.
                sock.bind((str(source.address), 0))
            except OSError:
                return {}
            answers = await ping(sock, targets, WAITS_SECONDS)
            self._spare.setdefault(source, sock)
            if self._expiry is not None:
                self._expiry.cancel()
            self._expiry = asyncio.get_running_loop().call_later(SPARE_SECONDS, self.close)
            return answers
        finally:
            if self._spare.get(source) is not sock:
                sock.close()

    def _take_spare(self, source: Source) -> socket.socket | None:
        """Returns the source's spare socket, unless it has received what could pass for a new answer."""
        sock = self._spare.pop(source, None)
        if sock is not None:
            try:
                sock.recvfrom(1)
            except OSError as error:
                if isinstance(error, BlockingIOError):
                    return sock
            sock.close()
        return None

    def _targets(self, table: EndpointTable, network_id: str, node_id: str) -> Sequence[IPv4Address]:
        """Returns the addresses to ping on a node: its ingress address, or those of a few of its tasks."""
        node = table.nodes.get(node_id)
        if node is None:
            return ()
        if table.networks[network_id].spec.ingress:
            return [_ip_of(node.ingress_address)] if node.ingress_address else ()
        if table is not self._table:
            self._table, self._tasks = table, defaultdict(list)
            for tasks in self._reader.read(table.services):
                for location, address in tasks:
                    self._tasks[location].append(address)
        return self._tasks.get((network_id, node_id), [])


@lru_cache(1024)
def _ip_of(interface: str) -> IPv4Address:
    return IPv4Address(interface.partition("/")[0])


def _serving_tasks(service: pb.ServiceEndpoints) -> list[tuple[tuple[str, str], IPv4Address]]:
    """Returns ((network id, node id), IPv4 address) for the service's tasks that may be probed."""
    return [
        ((attachment.network_id, task.node_id), IPv4Address(text.partition("/")[0]))
        for task in service.endpoints
        if is_probed(task)
        for attachment in task.networks
        for text in attachment.addresses
        if ":" not in text
    ]
