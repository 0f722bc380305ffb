"""All I/O of the port checks: reads a task's sockets from the kernel, so its image needs nothing for that."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import NamedTuple

from swarmlet.agent.ports.procfs_table import ProcfsTable, tables_of
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.api.networks import ENGINE_RESOLVER, RESOLVER_ADDRESS
from swarmlet.network.netlink.listeners import WILDCARDS, Address, SocketEntry, SocketTable
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.refusals import Refusals
from swarmlet.rules.services.readiness import routed_ports
from swarmlet.runtime.base import TaskController
from swarmlet.runtime.procfs import OWN_NAMESPACE
from swarmlet.util.listeners import OWN_TABLES, sockets_at
from swarmlet.util.task_set import run_to_completion

CONNECT_SECONDS = 1.0
_GREETING_BYTES_MAX = 1 << 16
_UNBOUND_ADDRESS = "127.255.255.254"
"""A lookup of this address finds only a listener on all addresses."""
_HOST_SANDBOX = "default"
"""The engine's name for the namespace of containers on the host's network."""


class Probe(NamedTuple):
    server: Address
    client: Address


@asynccontextmanager
async def open_sockets(task: pb.Task, controller: TaskController) -> AsyncIterator[TaskSockets | None]:
    """Yields the sockets of a started task, or None if it has no address.

    Raises NotFound if it has ended, FailedPrecondition if its sockets cannot be observed, and OSError.
    """
    namespace = controller.network_namespace()
    if namespace is not None and namespace.name == _HOST_SANDBOX:
        raise FailedPrecondition("it uses the network of its host")
    address = next((endpoint.address for endpoint in controller.endpoint_addresses()), "")
    if namespace is None or (namespace == OWN_NAMESPACE and not address):
        yield None
        return
    container = controller.container_status() or pb.ContainerStatus()
    sockets = TaskSockets(task, namespace, address if namespace == OWN_NAMESPACE else "")
    with ExitStack() as files:
        try:
            await sockets.open(files)
        except PermissionError:
            sockets = UnprivilegedSockets(task, namespace, container, address)
            await sockets.open(files)
        yield sockets


class TaskSockets:
    """The sockets of one task. With `own_address`, it is reached there from the daemon's namespace."""

    def __init__(self, task: pb.Task, namespace: Path, own_address: str) -> None:
        self._task_id = task.id
        self._namespace = namespace
        self._own_address = own_address
        addresses = {
            ip_interface(text).ip: attachment.network.spec.ingress
            for attachment in task.networks_attachments
            for text in attachment.addresses
        }
        self._packed = {address.packed for address, is_ingress in addresses.items() if not is_ingress}
        self._ipv4 = [str(address) for address in addresses if address.version == 4]
        self._ingress = [str(ip) for ip, is_ingress in addresses.items() if is_ingress and ip.version == 4]
        ports = task.endpoint.spec.ports
        self._ingress_ports = routed_ports(task) | {
            port.target_port for port in ports if port.publish_mode == pb.PUBLISH_MODE_INGRESS
        }
        self._probes: dict[Probe, socket.socket] = {}
        self._refusals: Refusals | None = None
        self._tables = OWN_TABLES
        self._table: SocketTable | ProcfsTable

    async def open(self, files: ExitStack) -> None:
        """Opens the task's TCP counters and socket table; `files` closes them later. Raises OSError."""
        files.callback(self._close)
        await self._in_namespace(lambda: self._open_files(files))

    def _open_files(self, files: ExitStack) -> None:
        self._counters = files.enter_context((self._tables / "snmp").open("rb", buffering=0))
        try:
            self._table = files.enter_context(closing(SocketTable()))
            self._table.listeners()
        except OSError:  # a kernel without tcp_diag
            self._table = ProcfsTable(self._tables, files)

    def is_outdated(self) -> bool:
        """Whether the snapshot of the task's socket table may be stale, and needs a `refresh`."""
        return isinstance(self._table, ProcfsTable) and self._table.is_outdated()

    async def refresh(self) -> None:
        """Brings the socket table up to date, if it is a snapshot. Call it before each round of lookups."""
        if isinstance(self._table, ProcfsTable) and self._table.is_outdated():
            await run_to_completion(asyncio.to_thread(self._table.read))

    def listener(self, port: int) -> SocketEntry | None:
        """Returns the listener that the task's clients reach at this port."""
        for address in self._addresses(port):
            if entry := self._table.lookup((address, port)):
                return entry
        return None

    def listeners(self) -> list[SocketEntry]:
        """Returns all listeners of the task's programs, also those that clients cannot reach."""
        entries = self._table.listeners()
        if self._namespace == OWN_NAMESPACE:
            # Which process has a listener on a common address is unknown.
            return [
                entry
                for entry in entries
                if entry.host == self._own_address
                or (entry.port in self._ingress_ports and entry.host in ("127.0.0.1", *WILDCARDS))
            ]
        return [entry for entry in entries if entry.host not in (ENGINE_RESOLVER, RESOLVER_ADDRESS)]

    async def udp_listeners(self, ports: set[int]) -> set[int]:
        """Returns those of the UDP ports at which the task's clients reach a socket."""
        entries = await self._in_namespace(
            lambda: sockets_at({("udp", port) for port in ports}, self._tables)
        )
        if self._namespace == OWN_NAMESPACE:
            return {entry.number for entry in entries if entry.overlaps(self._own_address)}
        return {entry.number for entry in entries if not entry.address.is_loopback}

    async def connect(self, port: int) -> Probe | None:
        """Opens a connection and ends its output at once. Returns None if that fails; else call `finish`.

        The connection stays in the accept queue until the program takes it. The end of output also queues it
        on a listener with TCP_DEFER_ACCEPT, and keeps no worker waiting for a request.
        """
        host = self._addresses(port)[0]
        if not self._own_address and (listener := self.listener(port)):
            # On a node without overlays, the container lacks the task's addresses.
            host = "127.0.0.1" if listener.host in WILDCARDS else listener.host
        with suppress(OSError, NotFound), ExitStack() as opened:
            connection = await self._in_namespace(lambda: opened.enter_context(socket.socket()))
            connection.setblocking(False)
            async with asyncio.timeout(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(connection, (host, port))
            probe = Probe((host, port), connection.getsockname())
            # If the kernel chooses the same number for the source port, the socket connects to itself.
            if probe.client != probe.server:
                # A program that has reset the connection already has accepted it too.
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_WR)
                self._probes[probe] = connection
                opened.pop_all()
                await self.refresh()
                return probe
        return None

    def finish(self, probe: Probe) -> bool:
        """Closes a probe that has left the accept queue, and returns whether the program has accepted it.

        The kernel resets the connections that are still queued when their listener is closed.
        """
        with self._probes.pop(probe) as connection:
            try:
                # Closing it with an unread greeting would send a reset, which some servers do not survive.
                connection.recv(_GREETING_BYTES_MAX)
            except OSError as error:
                return isinstance(error, BlockingIOError)
        return True

    def is_queued(self, probe: Probe) -> bool:
        """Whether the probe connection still waits in the accept queue."""
        entry = self._table.lookup(*probe)
        return entry is not None and entry.is_queued

    async def queued(self, listener: SocketEntry) -> set[int]:
        """Returns an id for each connection in the listener's accept queue."""
        connections = await run_to_completion(asyncio.to_thread(self._table.queued, listener))
        # The caller compares them with a later length of the queue.
        await self.refresh()
        return connections

    def connection_counts(self) -> tuple[int, int]:
        """Returns how many connections the task has begun, and how many have failed; 0 without overlays."""
        if self._own_address or not self._packed:
            return 0, 0
        counters = os.pread(self._counters.fileno(), 8192, 0).rpartition(b"\nTcp: ")[2].split(maxsplit=7)
        return int(counters[4]), int(counters[6])  # ActiveOpens, AttemptFails

    async def called_addresses(self) -> set[Address]:
        """Returns the addresses to which the task has recently connected."""

        def read() -> set[Address]:
            # Slow to import, and a node without an engine never needs it.
            from swarmlet.network.netlink import conntrack

            return {(str(ip_address(host)), port) for host, port in conntrack.destinations(self._packed)}

        with suppress(OSError, NotFound):
            return await self._in_namespace(read)
        return set()

    async def connected_addresses(self) -> set[Address]:
        """Returns the addresses of the task's open connections, which `called_addresses` may miss."""

        def read() -> set[Address]:
            from swarmlet.network.netlink.sockets import waiting_sockets

            peers = {
                (sock.ends.peer, sock.ends.peer_port) for sock in waiting_sockets() if not sock.is_server
            }
            return {(str(ip_address(host)), port) for host, port in peers}

        with suppress(OSError, NotFound):
            return await self._in_namespace(read)
        return set()

    async def refused_addresses(self) -> set[Address]:
        """Returns the addresses that have refused the task since the last call. The first begins to watch."""

        def watch() -> None:
            self._refusals = Refusals()

        if self._refusals is not None:
            return self._refusals.read()
        with suppress(OSError, NotFound):
            await self._in_namespace(watch)
        return set()

    def ignore_refusals(self) -> None:
        """Ends the watch of `refused_addresses`, which costs a little for every packet."""
        if self._refusals is not None:
            self._refusals.close()
            self._refusals = None

    def _close(self) -> None:
        self.ignore_refusals()
        while self._probes:
            self._probes.popitem()[1].close()

    def _addresses(self, port: int) -> Sequence[str]:
        """Returns the task's IP addresses at which to look for a listener on `port`."""
        if self._own_address:
            return [self._own_address]
        if self._ingress and port in self._ingress_ports:
            return self._ingress
        return self._ipv4 or [_UNBOUND_ADDRESS]

    async def _in_namespace[T](self, work: Callable[[], T]) -> T:
        """Calls `work` in a thread: inside the task's network namespace, unless it has `own_address`."""

        def run() -> T:
            with closing(Namespace(self._namespace)) as namespace:
                return namespace.call(work)

        return await run_to_completion(asyncio.to_thread(work if self._own_address else run))


class UnprivilegedSockets(TaskSockets):
    """The sockets of a container whose namespace the daemon may not enter.

    They are read from /proc. Such a daemon has no overlays, so the clients of published ports go to
    `host_address`, and so do lookups and probes.
    """

    def __init__(
        self, task: pb.Task, namespace: Path, container: pb.ContainerStatus, host_address: str
    ) -> None:
        super().__init__(task, namespace, host_address or _UNBOUND_ADDRESS)
        self._container = container

    def _open_files(self, files: ExitStack) -> None:
        self._tables = tables_of(self._container.container_id, self._container.pid)
        try:
            self._table = ProcfsTable(self._tables, files)
        except FileNotFoundError, ProcessLookupError:
            raise NotFound(f"process {self._container.pid} has ended") from None

    async def connect(self, port: int) -> Probe | None:
        # That address would lead to the daemon's own host.
        return None if self._own_address == _UNBOUND_ADDRESS else await super().connect(port)
