"""Published ports in this process, for nodes whose kernel does not publish them.

`PortProxy` listens on every published ingress port of the cluster, and passes connections on to tasks
wherever they run.
"""

import asyncio
import errno
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import (
    ANYWHERE,
    DRAIN_SECONDS,
    BackendPool,
    Dialer,
    PublishedPort,
    Route,
    routes_of,
)
from swarmlet.network.proxy.firewall import ProxyFirewall
from swarmlet.network.proxy.port_probes import NOBODY, PROBES_MAX, note_refusal, probe_ports, refusals
from swarmlet.network.proxy.tcp import WAIT_SECONDS, ClientConnection
from swarmlet.network.proxy.udp import UdpForwarder
from swarmlet.network.table import EndpointTable, ServiceReader
from swarmlet.rules.services.port_targets import ALL_IPV6, ipv6_address
from swarmlet.transport.addresses import is_unspecified

BIND_RETRY_SECONDS = 1.0
BACKLOG = 1024
_DRAIN_POLL_SECONDS = 0.01
_OPENED_AT_ONCE_MAX = 100
NO_SUCH_ADDRESS = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The host lacks the address, or IPv6 altogether."""

type Listener = asyncio.Server | UdpForwarder
type ConnectionFactory = Callable[[BackendPool], ClientConnection]

log = structlog.get_logger(__name__)


async def listen(
    protocol: pb.PortProtocol.ValueType,
    host: str,
    port: int,
    pool: BackendPool,
    connection: ConnectionFactory,
    *,
    dualstack: bool = False,
    firewall: ProxyFirewall | None = None,
) -> tuple[Listener, int]:
    """Listens, and forwards clients to the pool's backends. Also returns the port, since 0 means any.

    With `dualstack`, "::" stands for IPv4 too. With a `firewall`, clients pass DOCKER-USER. Raises OSError.
    """
    if protocol == pb.PORT_PROTOCOL_UDP:
        forwarder = UdpForwarder(pool, host, port, dualstack=dualstack)
        if firewall is not None:
            firewall.add(forwarder.socket)
        return forwarder, forwarder.port
    sock = socket.create_server(
        (host, port),
        family=socket.AF_INET6 if ":" in host else socket.AF_INET,
        backlog=BACKLOG,
        dualstack_ipv6=dualstack and host == ALL_IPV6 and socket.has_dualstack_ipv6(),
    )
    if firewall is not None:
        firewall.add(sock)
    server = await asyncio.get_running_loop().create_server(
        lambda: connection(pool), sock=sock, backlog=BACKLOG, start_serving=False
    )
    try:
        # Not by `create_server`: if that is cancelled at this point, its listener can never be closed.
        await server.start_serving()
    except BaseException:
        server.close()
        raise
    return server, server.sockets[0].getsockname()[1]


async def until_idle(pools: Sequence[BackendPool]) -> None:
    """Returns when the pools hold no connections, or after `backends.DRAIN_SECONDS`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_SECONDS):
            while pools:
                # First, for connections that were just accepted.
                await asyncio.sleep(_DRAIN_POLL_SECONDS)
                if all(pool.is_idle for pool in pools):
                    return


class Place(NamedTuple):
    """A published port on one address of this host, or on all of a family."""

    published: PublishedPort
    address: str


class PortProxy:
    def __init__(self, listen_address: str, firewall: ProxyFirewall | None = None) -> None:
        """Listens on `listen_address`, e.g. "0.0.0.0", or the node's own address in a lab."""
        self.firewall = firewall
        self._listen_address = listen_address
        self._services: Sequence[pb.ServiceEndpoints] = ()
        self._publish_ipv6 = False
        self._routes = ServiceReader(routes_of)
        self._listeners = Listeners(everywhere=listen_address, firewall=firewall)

    async def apply(self, table: EndpointTable) -> None:
        """Makes listeners and backends match the table, as `table.ServiceProxy`.

        May be called again while an earlier call waits; the newest table counts.
        """
        self._services, self._publish_ipv6 = table.services, table.publish_ipv6
        await self._listeners.update(
            {
                Place(published, address): route
                for service_routes in self._routes.read(table.services)
                for published, route in service_routes.items()
                for address in self._addresses(route.host_address)
            }
        )
        await self.wait_for_connections()

    def _addresses(self, requested: str) -> list[str]:
        """Returns the local addresses on which to listen for a port with the `requested` host IP."""
        listen_address = self._listen_address
        if requested in ("", ANYWHERE, listen_address):
            ipv6 = ipv6_address(requested, publish_ipv6=self._publish_ipv6)
            return [listen_address, ipv6] if ipv6 and listen_address == ANYWHERE else [listen_address]
        return [requested] if is_unspecified(listen_address) else []

    def errors(self) -> Sequence[str]:
        """Why ports cannot be served at the moment."""
        return self._listeners.errors()

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        """Probes the ports that the proxy publishes, and reports the results and its listeners' errors."""
        report = await probe_ports(self._services, examination.service_id, self._probe_port)
        report.errors.extend(self.errors())
        return report

    async def _probe_port(self, port: pb.PortConfig, probe: pb.PortProbe) -> None:
        """Probes whether the port is listened on, and a task accepts connections.

        A `port_probes.ProbeFunction`.
        """
        published = PublishedPort(port.protocol, port.published_port)
        states = [self._listeners.state(Place(published, host)) for host in self._addresses(port.host_ip)]
        pool = states[0][0] if states else None
        probe.error = next((error for _, error in states if error), "")
        if probe.error:
            return
        if pool is None:
            # An address that only other nodes have is no error.
            probe.is_elsewhere = port.host_ip not in ("", ANYWHERE)
            probe.error = "" if probe.is_elsewhere else "the node is not listening on it yet"
            return
        backends = pool.active[:PROBES_MAX]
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
        self._listeners.close()

    async def wait_for_connections(self) -> None:
        """Returns when tasks that left hold no connections, or have had `backends.DRAIN_SECONDS` for them."""
        while self._listeners.is_draining():  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_SECONDS)


class Listeners:
    """The proxy's listening sockets, each with its pool of backends."""

    def __init__(
        self,
        dialer: Dialer | None = None,
        *,
        everywhere: str = "",
        connection: ConnectionFactory | None = None,
        firewall: ProxyFirewall | None = None,
    ) -> None:
        """`everywhere`: the address for ports that name none. It is an error if the host lacks that one."""
        self._dialer = dialer
        # With a dialer, IPv4 is the kernel's. Like it, refuse clients at once while there is no task.
        self._connection = connection or partial(ClientConnection, wait_seconds=0 if dialer else WAIT_SECONDS)
        self._everywhere = everywhere
        self._firewall = firewall
        self._ports: dict[Place, _Port] = {}
        # Ports that are gone may still hold connections.
        self._closed_ports: list[_Port] = []

    async def update(self, routes: Mapping[Place, Route]) -> None:
        """Listens on exactly the addresses and ports in `routes`."""
        self._closed_ports = [port for port in self._closed_ports if port.pool.is_draining()]
        for location in self._ports.keys() - routes.keys():
            port = self._ports.pop(location)
            port.close()
            self._closed_ports.append(port)
        opened = []
        for location, route in routes.items():
            listening_port = self._ports.get(location)
            if listening_port is None:
                is_everywhere = location.address == self._everywhere
                listening_port = self._ports[location] = _Port(
                    location, self._dialer, self._connection, self._firewall, is_everywhere=is_everywhere
                )
                opened.append(listening_port)
            listening_port.pool.update(route)
        for number, port in enumerate(opened, 1):
            await port.open()
            if number % _OPENED_AT_ONCE_MAX == 0:
                await asyncio.sleep(0)

    def state(self, location: Place) -> tuple[BackendPool | None, str]:
        """Returns (pool, "") if this process listens at `location`, or else (None, the error if any)."""
        listening_port = self._ports.get(location)
        if listening_port is None:
            return None, ""
        return (None, listening_port.error) if listening_port.listener is None else (listening_port.pool, "")

    def errors(self) -> Sequence[str]:
        return [port.error for port in self._ports.values() if port.error]

    def is_draining(self) -> bool:
        return any(port.pool.is_draining() for port in (*self._ports.values(), *self._closed_ports))

    def close(self) -> None:
        while self._ports:
            self._ports.popitem()[1].close()

    async def finish(self) -> None:
        """Closes like `close`, but open connections get `backends.DRAIN_SECONDS` to end."""
        for port in self._ports.values():
            port.stop_listening()
        await until_idle([port.pool for port in self._ports.values()])
        self.close()


class _Port:
    """One published port: its listener and its backends."""

    def __init__(
        self,
        location: Place,
        dialer: Dialer | None,
        connection: ConnectionFactory,
        firewall: ProxyFirewall | None,
        *,
        is_everywhere: bool,
    ) -> None:
        """`is_everywhere`: every node publishes it, not only those that have the address."""
        self.pool = BackendPool(dialer)
        self._connection = connection
        self._firewall = firewall
        self.error = ""
        self.address = location.address
        self._is_everywhere = is_everywhere
        self._published = location.published
        self.listener: Listener | None = None
        self._retrying: asyncio.Task[None] | None = None
        self._closed = False

    async def open(self) -> None:
        """Begins to listen. A failure is logged, kept in `error`, and tried again."""
        await self._listen()
        if self.listener is None and not self._closed:
            self._retrying = asyncio.create_task(self._retry())

    def close(self) -> None:
        self.pool.retire()
        self.stop_listening()

    def stop_listening(self) -> None:
        self._closed = True
        if self._retrying is not None:
            self._retrying.cancel()
        listener, self.listener = self.listener, None
        if listener is not None:
            listener.close()

    async def _retry(self) -> None:
        """Tries to bind the port every BIND_RETRY_SECONDS, until that succeeds."""
        while self.listener is None:
            await asyncio.sleep(BIND_RETRY_SECONDS)
            await self._listen()

    async def _listen(self) -> None:
        """Tries once to bind the port. A failure is logged, and kept in `error`."""
        if self._closed:
            return
        protocol, number = self._published
        try:
            if protocol == pb.PORT_PROTOCOL_SCTP:
                raise OSError("this node's proxy forwards TCP and UDP only")
            listener, _ = await listen(
                protocol,
                self.address,
                number,
                self.pool,
                self._connection,
                dualstack=self._is_everywhere,
                firewall=self._firewall,
            )
        except OSError as error:
            if error.errno in NO_SUCH_ADDRESS and not self._is_everywhere:
                return
            message = f"published port {self._published} cannot be bound on {self.address}: {error}"
            if self.address == ALL_IPV6 and error.errno == errno.EADDRINUSE:
                message = (
                    f"published port {self._published} is taken on IPv6 by another program of this host; "
                    "stop that, or publish the port on IPv4 only, with host_ip=0.0.0.0"
                )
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
