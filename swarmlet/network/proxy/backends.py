"""The backends of each published port, and their open connections.

`BackendPool` chooses round robin among the active ones. There are no health checks: the endpoint table says
which backends exist. One that does not answer a connection is tried last for a moment.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.pb import PortProtocol
from swarmlet.network.table import KEEPS_CONNECTIONS
from swarmlet.rules.services.port_targets import mesh_ports, with_targets

ANYWHERE = "0.0.0.0"
RELAY_PORTS = range(23000, 24000)
"""For `proxy.relays`. They are below the ports that the system assigns to outgoing connections."""
PENALTY_SECONDS = 3.0
"""How long a backend that refused a connection is tried last."""
DRAIN_SECONDS = 1.5
"""How long the open connections of a task may take to end before the node confirms that it left."""


class Backend(NamedTuple):
    """The address at which one task serves one published port."""

    task_id: str
    host: str
    port: int


class PublishedPort(NamedTuple):
    protocol: PortProtocol.ValueType
    number: int

    def __str__(self) -> str:
        return f"{self.number}/{word_of(pb.PortProtocol, self.protocol)}"


class ListeningPort(NamedTuple):
    """Where this process listens for the clients of a published port."""

    ip_version: int
    address: str
    """Empty for all."""
    protocol: str
    number: int


@dataclass(frozen=True)
class Route:
    """The backends of one published port."""

    active: tuple[Backend, ...] = ()
    """Backends that take new connections."""
    draining: frozenset[Backend] = frozenset()
    """Backends that only serve the connections that they hold."""
    host_address: str = ""
    """The port's `host_ip`."""
    preserves_source: bool = False
    """Only with a `Dialer`."""
    unreachable: frozenset[Backend] = frozenset()
    """Those of `draining` that may never answer."""
    admits: Callable[[str], bool] = lambda _client_address: True
    """Whether a client with this IP address is served."""


def routes_of(service: pb.ServiceEndpoints) -> dict[PublishedPort, Route]:
    """A route for each ingress port of the service, including those without backends at the moment."""
    tasks = [
        (
            endpoint,
            target_of,
            {(address.protocol, address.target_port): address for address in reversed(endpoint.addresses)},
        )
        for endpoint, target_of in with_targets(service)
    ]
    routes = {}
    for published in mesh_ports(service.ports):
        backends: dict[int, list[Backend]] = defaultdict(list)
        for endpoint, target_of, addresses in tasks:
            address = addresses.get((published.protocol, target_of(published) or 0))
            if address is not None:
                backends[endpoint.state].append(Backend(endpoint.task_id, address.address, address.port))
        routes[PublishedPort(published.protocol, published.published_port)] = Route(
            tuple(backends[pb.ENDPOINT_STATE_ACTIVE]),
            frozenset(backend for state in KEEPS_CONNECTIONS for backend in backends[state]),
            published.host_ip,
            unreachable=frozenset(backends[pb.ENDPOINT_STATE_UNREACHABLE]),
        )
    return routes


class TrackedConnection(Protocol):
    """A connection that goes, or is about to go, to a backend."""

    def backend_gone(self) -> None:
        """Notifies the connection that its backend's task has ended or is lost."""

    def backend_unreachable(self) -> None:
        """Notifies the connection that its backend may never answer, while another one could."""


class Dialer(Protocol):
    """Makes non-blocking sockets for backends, perhaps in another namespace. Methods raise OSError."""

    async def prepare(self) -> None:
        """Prepares for a connection. Call it before `preserving`."""

    def masquerading(self, kind: socket.SocketKind) -> socket.socket:
        """A socket that reaches backends at their `host`."""

    def preserving(
        self, kind: socket.SocketKind, backend: Backend, client: tuple[Any, ...]
    ) -> tuple[socket.socket, str] | None:
        """A socket with the client's address, and where it reaches the backend; None if there is no such way.

        If the backend refuses there, `masquerading` is next.
        """

    def refused_datagram(self, backend: Backend) -> None:
        """Reports that the backend has refused a datagram from `preserving`."""


class BackendPool:
    def __init__(self, dialer: Dialer | None = None) -> None:
        self.dialer = dialer
        self._route = Route()
        self._next_index = 0
        self._penalised_until: dict[Backend, float] = {}
        self._connections: dict[Backend, set[TrackedConnection]] = {}
        self._drain_deadlines: dict[Backend, float] = {}
        self._changed = asyncio.Event()

    @property
    def active(self) -> Sequence[Backend]:
        """Backends that take new connections."""
        return self._route.active

    @property
    def preserves_source(self) -> bool:
        return self._route.preserves_source

    def admits(self, client_address: str) -> bool:
        return self._route.admits(client_address)

    @property
    def is_idle(self) -> bool:
        """Whether no backend has an open connection."""
        return not self._connections

    def update(self, route: Route) -> None:
        """Replaces the backends, drains those that left, and notifies the connections of lost ones."""
        self._route = route
        active = set(route.active)
        self._penalised_until = {
            backend: until for backend, until in self._penalised_until.items() if backend in active
        }
        deadline = asyncio.get_running_loop().time() + DRAIN_SECONDS
        for backend in list(self._connections):
            if backend in active:
                self._drain_deadlines.pop(backend, None)
                continue
            self._drain_deadlines.setdefault(backend, deadline)
            if backend not in route.draining:
                for connection in list(self._connections.get(backend, ())):
                    connection.backend_gone()
            elif active and backend in route.unreachable:
                for connection in list(self._connections.get(backend, ())):
                    connection.backend_unreachable()
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def retire(self) -> None:
        """Drains a port that is no longer published: no new connections, and open ones end by themselves."""
        self.update(Route(draining=self._route.draining.union(self._route.active)))

    def acquire(
        self, connection: TrackedConnection, tried: Collection[Backend], first: Backend | None = None
    ) -> Backend | None:
        """Picks an untried backend round-robin, and registers the connection; None if all were tried.

        `first` is preferred if it is active.
        """
        if first is not None and self.is_active(first):
            return self._hold(connection, first)
        count = len(self._route.active)
        now = asyncio.get_running_loop().time()
        last_resort = None
        for offset in range(count):
            backend = self._route.active[(self._next_index + offset) % count]
            if backend in tried:
                continue
            if self._penalised_until.get(backend, 0.0) > now:
                last_resort = last_resort or backend
                continue
            self._next_index = (self._next_index + offset + 1) % count
            return self._hold(connection, backend)
        return None if last_resort is None else self._hold(connection, last_resort)

    def release(self, connection: TrackedConnection, backend: Backend) -> None:
        """Unregisters the connection from its backend."""
        holders = self._connections.get(backend)
        if holders is None:
            return
        holders.discard(connection)
        if not holders:
            del self._connections[backend]
            self._drain_deadlines.pop(backend, None)

    def penalise(self, backend: Backend) -> None:
        """Makes the backend the last choice for PENALTY_SECONDS."""
        self._penalised_until[backend] = asyncio.get_running_loop().time() + PENALTY_SECONDS

    def is_active(self, backend: Backend) -> bool:
        return backend in self._route.active

    def is_draining(self) -> bool:
        """Whether a backend that left still holds connections, and has time left to end them."""
        now = asyncio.get_running_loop().time()
        return any(deadline > now for deadline in self._drain_deadlines.values())

    async def changed(self) -> None:
        """Waits for the next update of the pool's backends."""
        await self._changed.wait()

    def _hold(self, connection: TrackedConnection, backend: Backend) -> Backend:
        """Registers the connection with the backend, and returns the backend."""
        self._connections.setdefault(backend, set()).add(connection)
        return backend
