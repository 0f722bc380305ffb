"""Ports of this node that lead to its tasks: relays for other nodes, and ports published in host mode.

A task's loopback or bridge address means nothing elsewhere. So a relay listens on the node's address, one for
each target port, in a range that firewalls between nodes can let through.

The engine publishes the ports of containers in host mode, this module those of programs. A program may as
well listen on the host's port itself. So a port with a fixed number is published only once the program
listens, and left to the program if it has taken it.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import itertools
from collections.abc import Sequence
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import Backend, BackendPool, PublishedPort, Route
from swarmlet.network.proxy.port_probes import is_here, refusals
from swarmlet.network.proxy.server import Listener, listen
from swarmlet.network.proxy.tcp import ClientConnection

RELAY_PORTS = range(23000, 24000)
"""Below the ports that the system assigns to outgoing connections."""
POLL_SECONDS, POLL_SECONDS_MAX = 0.02, 1.0
"""Between two checks whether the program listens; longer each time."""

_Held = list[Listener | asyncio.Task[None]]

log = structlog.get_logger(__name__)


class TaskPorts:
    def __init__(self, listen_address: str, node_address: str) -> None:
        """`listen_address`: for ports in host mode without an address, as in `PortProxy`.

        `node_address`: where other nodes reach this one. Ports in host mode are tried there next, in case the
        program occupies them on another address.
        """
        self._listen_address = listen_address
        self._node_address = node_address
        self._held: dict[str, _Held] = {}
        self._relay_ports = itertools.cycle(RELAY_PORTS)

    async def expose(
        self, task_id: str, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        """Addresses that any node can dial, in place of the task's own, and `host_ports` with numbers.

        Raises OSError.
        """
        self.withdraw(task_id)
        held = self._held[task_id] = []
        exposed = []
        for address in addresses:
            found = pb.EndpointAddress()
            found.CopyFrom(address)
            pool = BackendPool()
            pool.update(Route(active=(Backend(task_id, address.address, address.port),)))
            for port in found.host_ports:
                if port.published_port:
                    held.append(asyncio.create_task(self._follow(held, pool, port)))
                else:
                    at = port.host_ip or self._listen_address, 0
                    port.published_port = await _listen(held, pool, port.protocol, at)
            # In a lab (a node on a loopback address) all nodes share this host.
            if address.address != self._node_address and not _is_loopback(self._node_address):
                found.port = await self._relay(held, pool, address.protocol)
                found.address = self._node_address
            exposed.append(found)
        return exposed

    def withdraw(self, task_id: str) -> None:
        """Takes no more connections for the task; idempotent."""
        for held in self._held.pop(task_id, ()):
            held.cancel() if isinstance(held, asyncio.Task) else held.close()

    def close(self) -> None:
        for task_id in list(self._held):
            self.withdraw(task_id)

    async def _relay(self, held: _Held, pool: BackendPool, protocol: pb.PortProtocol.ValueType) -> int:
        """On the next free port of the range; on any if all are taken, although a firewall may block it."""
        host = self._address_for_others()
        # One by one, so that a port that was just given up is the last to be used again: a node that was away
        # may still send clients of another service there.
        for port in itertools.chain(itertools.islice(self._relay_ports, len(RELAY_PORTS)), (0,)):
            try:
                return await _listen(held, pool, protocol, (host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        raise OSError(errno.EADDRINUSE, f"no port is free on {host}")

    def _address_for_others(self) -> str:
        """Where to listen for other nodes. Behind a router, as in a cloud, the host lacks `node_address`."""
        return self._node_address if is_here(self._node_address) else self._listen_address

    async def _follow(self, held: _Held, pool: BackendPool, port: pb.PortConfig) -> None:
        """Publishes the port once the program listens."""
        (program,) = pool.active
        pause_seconds = POLL_SECONDS
        while await refusals(port.protocol, [(program.host, program.port)]):
            await asyncio.sleep(pause_seconds)
            pause_seconds = min(1.5 * pause_seconds, POLL_SECONDS_MAX)
        name = str(PublishedPort(port.protocol, port.published_port))
        for host in [port.host_ip] if port.host_ip else [self._listen_address, self._address_for_others()]:
            try:
                await _listen(held, pool, port.protocol, (host, port.published_port))
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    log.error("cannot publish a port", port=name, task=program.task_id, error=str(error))
                    return
        log.info(
            "a port is already in use, by the task's program or another one", port=name, task=program.task_id
        )


async def _listen(
    held: _Held, pool: BackendPool, protocol: pb.PortProtocol.ValueType, at: tuple[str, int]
) -> int:
    """Listens at an address of this host for one task. Returns the port. Raises OSError."""
    # The connection neither waits nor asks another task: the proxy that the client came through does both.
    connection = partial(ClientConnection, wait_seconds=0, replays=0)
    listener, port = await listen(protocol, *at, pool, connection)
    held.append(listener)
    return port


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False
