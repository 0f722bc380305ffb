"""Published ports in this process, for nodes whose kernel does not publish them.

`PortProxy` listens on every published ingress port of the cluster, and passes connections on to tasks
wherever they run.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Sequence

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import ANYWHERE, BackendPool, PublishedPort, routes_of
from swarmlet.network.proxy.port_probes import NOBODY, PROBES_MAX, note_refusal, probe_ports, refusals
from swarmlet.network.proxy.tcp import ClientConnection
from swarmlet.network.proxy.udp import UdpForwarder
from swarmlet.network.table import EndpointTable, ServiceReader
from swarmlet.transport.addresses import is_unspecified

BIND_RETRY_SECONDS = 1.0
BACKLOG = 1024
_DRAIN_POLL_SECONDS = 0.01

Listener = asyncio.Server | UdpForwarder

log = structlog.get_logger(__name__)


async def listen(
    protocol: pb.PortProtocol.ValueType,
    host: str,
    port: int,
    pool: BackendPool,
    connection: Callable[[BackendPool], ClientConnection],
) -> tuple[Listener, int]:
    """Listens, and forwards clients to the pool's backends. Also returns the port, since 0 means any.

    Raises OSError.
    """
    if protocol == pb.PORT_PROTOCOL_UDP:
        forwarder = UdpForwarder(pool, host, port)
        return forwarder, forwarder.port
    made = socket.create_server(
        (host, port),
        family=socket.AF_INET6 if ":" in host else socket.AF_INET,
        backlog=BACKLOG,
        dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
    )
    server = await asyncio.get_running_loop().create_server(
        lambda: connection(pool), sock=made, backlog=BACKLOG, start_serving=False
    )
    try:
        # Not by `create_server`: if that is cancelled at this point, its listener can never be closed.
        await server.start_serving()
    except BaseException:
        server.close()
        raise
    return server, server.sockets[0].getsockname()[1]


class PortProxy:
    def __init__(self, listen_address: str) -> None:
        """Listens on `listen_address`, e.g. "0.0.0.0", or the node's own address in a lab."""
        self._listen_address = listen_address
        self._services: Sequence[pb.ServiceEndpoints] = ()
        self._routes = ServiceReader(routes_of)
        self._ports: dict[PublishedPort, _Port] = {}
        # Ports that are gone may still hold connections.
        self._closed_ports: list[_Port] = []

    async def apply(self, table: EndpointTable) -> None:
        """Makes listeners and backends match the table, as `table.ServiceProxy`.

        May be called again while an earlier call waits; the newest table counts.
        """
        self._services = table.services
        read = self._routes.read(table.services)
        routes = {published: route for each in read for published, route in each.items()}
        addresses = {published: self._address(route.host_address) for published, route in routes.items()}
        for published in [p for p, port in self._ports.items() if addresses.get(p) != port.address]:
            port = self._ports.pop(published)
            port.close()
            self._closed_ports.append(port)
        opened = []
        for published, route in routes.items():
            address = addresses[published]
            if address is None:
                continue
            known = self._ports.get(published)
            if known is None:
                known = _Port(address, published, is_everywhere=address == self._listen_address)
                self._ports[published] = known
                opened.append(known)
            known.pool.update(route)
        for port in opened:
            await port.open()
        await self.wait_for_connections()

    def _address(self, requested: str) -> str | None:
        """Where to listen for a port that asks for one address; None: not on this node."""
        if not requested or requested == self._listen_address:
            return self._listen_address
        return requested if is_unspecified(self._listen_address) else None

    def errors(self) -> Sequence[str]:
        """Why ports cannot be served at the moment."""
        return [port.error for port in self._ports.values() if port.error]

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        report = await probe_ports(self._services, examination.service_id, self._send_request)
        report.errors.extend(self.errors())
        return report

    async def _send_request(self, port: pb.PortConfig, probe: pb.PortProbe) -> None:
        """As `port_probes.ProbeFunction`: whether it is listened on, and one of its tasks takes
        connections.
        """
        known = self._ports.get(PublishedPort(port.protocol, port.published_port))
        if known is None or known.listener is None:
            # An address that only other nodes have is no error.
            probe.is_elsewhere = port.host_ip not in ("", ANYWHERE) and not (known and known.error)
            probe.error = (
                "" if probe.is_elsewhere else (known and known.error) or "the node is not listening on it yet"
            )
            return
        backends = known.pool.active[:PROBES_MAX]
        if not backends:
            probe.error = NOBODY
            return
        refused = await refusals(port.protocol, [(backend.host, backend.port) for backend in backends])
        # One is enough: clients of a backend that refuses are passed on to the next.
        probe.answered = len(refused) < len(backends)
        if not probe.answered:
            note_refusal(probe, refused[0])

    async def close(self) -> None:
        """Stops listening. Connections that are held end with the process."""
        for port in self._ports.values():
            port.close()
        self._ports.clear()

    async def wait_for_connections(self) -> None:
        """Returns when tasks that left hold no connections, or have had `backends.DRAIN_SECONDS` for them."""
        while True:
            self._closed_ports = [port for port in self._closed_ports if port.pool.is_draining()]
            if not any(port.pool.is_draining() for port in (*self._ports.values(), *self._closed_ports)):
                return
            await asyncio.sleep(_DRAIN_POLL_SECONDS)


class _Port:
    """One published port: its listener and its backends."""

    def __init__(self, address: str, published: PublishedPort, *, is_everywhere: bool) -> None:
        """`is_everywhere`: every node publishes it, not only those that have the address."""
        self.pool = BackendPool()
        self.error = ""
        self.address = address
        self._is_everywhere = is_everywhere
        self._published = published
        self.listener: Listener | None = None
        self._retrying: asyncio.Task[None] | None = None
        self._closed = False

    async def open(self) -> None:
        """Begins to listen. A failure is logged, kept in `error`, and tried again."""
        await self._listen()
        if self.listener is None and not self._closed:
            self._retrying = asyncio.create_task(self._retry())

    def close(self) -> None:
        self._closed = True
        self.pool.retire()
        if self._retrying is not None:
            self._retrying.cancel()
        if self.listener is not None:
            self.listener.close()

    async def _retry(self) -> None:
        while self.listener is None:
            await asyncio.sleep(BIND_RETRY_SECONDS)
            await self._listen()

    async def _listen(self) -> None:
        protocol, number = self._published
        try:
            if protocol == pb.PORT_PROTOCOL_SCTP:
                raise OSError("this node's proxy forwards TCP and UDP only")
            listener, _ = await listen(protocol, self.address, number, self.pool, ClientConnection)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL and not self._is_everywhere:
                return
            message = f"published port {self._published} cannot be bound on {self.address}: {error}"
            if message != self.error:
                log.error(message)
            self.error = message
            return
        if self._closed:
            listener.close()
            return
        if self.error:
            log.info("published port is served now", port=str(self._published))
        self.error = ""
        self.listener = listener
