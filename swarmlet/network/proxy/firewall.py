"""Keeps the host's firewall in step with the ports that this process listens on.

The rules are those of `docker_user` and `relay_filter`. Both are imported on first use, because they need
pyroute2, which a node without overlays otherwise never loads.
"""

import asyncio
import os
import socket
from contextlib import suppress
from functools import cached_property
from ipaddress import ip_address
from typing import TYPE_CHECKING

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.network.proxy.backends import ListeningPort
from swarmlet.network.table import EndpointTable
from swarmlet.transport.addresses import is_loopback
from swarmlet.util.task_set import TaskSet, run_to_completion

if TYPE_CHECKING:
    from swarmlet.network.proxy.docker_user import DockerUserJumps
    from swarmlet.network.proxy.relay_filter import RelayFilter

REPAIR_SECONDS = 4.0

log = structlog.get_logger(__name__)


class ProxyFirewall:
    """The proxy's rules on this host. Without root it writes none. Use it from one event loop."""

    def __init__(self) -> None:
        self._bindings: dict[socket.socket, list[ListeningPort]] = {}
        self._new_sockets: set[socket.socket] = set()
        """Those that serve only the loopback interface, because their rules are not written yet."""
        self._table: EndpointTable | None = None
        """None until a manager has sent one. A predecessor's filter stays until then."""
        self._is_outdated = False
        self._is_started = self._is_closed = False
        self._lock = asyncio.Lock()
        self._background = TaskSet()
        self._error = ""

    async def start(self) -> None:
        """Replaces a predecessor's rules, and begins to repair ours. Otherwise the first socket does."""
        if _is_privileged():
            # Awaited, because two threads that import pyroute2 at once can fail.
            await asyncio.to_thread(lambda: self._writers)
        self._start_repairs()

    def add(self, listener: socket.socket) -> None:
        """Subjects a published port's new socket to DOCKER-USER, until it is closed.

        Other hosts are refused until the next `sync`, which writes the rules of many sockets at once.
        """
        if is_loopback(listener.getsockname()[0]):
            return
        self._start_repairs()
        if self._is_started:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
            if not self._new_sockets:
                self._background.spawn(self.sync())
            self._new_sockets.add(listener)
            self._bindings[listener] = _bindings_of(listener)
            self._is_outdated = True

    def follow(self, table: EndpointTable) -> None:
        """Takes the nodes and relays for the next `sync` from this table."""
        # The table with which a daemon starts lists no nodes.
        if table.node_ips:
            self._table = table
            self._is_outdated = True

    async def sync(self) -> None:
        """Returns when the rules match all earlier calls. A failure is kept for `errors`, and tried again."""
        async with self._lock:
            if self._is_started and self._is_outdated:
                await self._write()

    def errors(self) -> list[str]:
        return [self._error] if self._error else []

    async def clear(self) -> None:
        """Removes the relay filter, since the node has left the swarm."""
        self._table, self._is_outdated = EndpointTable(), True
        await self.sync()

    async def close(self) -> None:
        """Removes the jumps to DOCKER-USER. The relay filter stays, like the containers that it is for."""
        self._is_closed = True
        await self._background.cancel()
        self._bindings.clear()
        self._is_outdated = True
        await self.sync()
        self._is_started = False

    def _start_repairs(self) -> None:
        if not self._is_started and not self._is_closed and _is_privileged():
            self._is_started = True
            self._background.spawn(self._repair_loop())

    async def _repair_loop(self) -> None:
        while True:
            async with self._lock:
                await self._write(verify=True)
            await asyncio.sleep(REPAIR_SECONDS)

    async def _write(self, *, verify: bool = False) -> None:
        """Writes the rules, and then lets the new sockets serve all clients, even after a failure."""
        self._is_outdated = False
        new_sockets, self._new_sockets = self._new_sockets, set()
        self._bindings = {sock: bindings for sock, bindings in self._bindings.items() if sock.fileno() >= 0}
        ports = frozenset(binding for bindings in self._bindings.values() for binding in bindings)
        try:
            await run_to_completion(asyncio.to_thread(self._write_rules, ports, self._table, verify=verify))
            self._error = ""
        except (SwarmletError, OSError) as error:
            message = f"DOCKER-USER may not apply to the ports that the daemon passes on: {error}"
            if message != self._error:
                log.error(message)
            self._error = message
        finally:
            for sock in new_sockets:
                # It may have been closed meanwhile.
                with suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"")

    def _write_rules(
        self, ports: frozenset[ListeningPort], table: EndpointTable | None, *, verify: bool
    ) -> None:
        jumps, relay_filter = self._writers
        if table is not None:
            relay_filter.write(table, verify=verify)
        jumps.write(ports, verify=verify)

    @cached_property
    def _writers(self) -> tuple[DockerUserJumps, RelayFilter]:
        from swarmlet.network.proxy.docker_user import DockerUserJumps
        from swarmlet.network.proxy.relay_filter import RelayFilter

        return DockerUserJumps(), RelayFilter()


def _is_privileged() -> bool:
    """Whether this process is root, and may unbind a socket from an interface. A container's root may not."""
    with suppress(PermissionError), socket.socket() as trial:
        for interface in (b"lo", b""):
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface)
        return os.geteuid() == 0
    return False


def _bindings_of(listener: socket.socket) -> list[ListeningPort]:
    """Returns where a socket listens, once for each IP version that it serves."""
    host, number, *_ = listener.getsockname()
    address = ip_address(host)
    versions = [address.version]
    is_any_ipv6 = address.version == 6 and address.is_unspecified
    if is_any_ipv6 and not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
        versions.append(4)
    protocol = "udp" if listener.type == socket.SOCK_DGRAM else "tcp"
    return [
        ListeningPort(version, "" if address.is_unspecified else host, protocol, number)
        for version in versions
    ]
