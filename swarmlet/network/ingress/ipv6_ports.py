"""The routing mesh for clients that come over IPv6: this process takes their connections and forwards them.

    client -> [::]:published port -> this process -> a socket in the node's ingress namespace -> the task

The kernel cannot translate between the families, and most servers listen on IPv4 only. Forwarding packets
would also make the host an IPv6 router, which ignores advertisements. So the host's routing is not changed,
and both balancers work alike.

The task is reached over IPv4, and sees the node. With source=preserve it is tried over IPv6 first, from a
transparent socket that has the client's address; `ipv6_returns` is the task's side of that.
"""

import asyncio
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.api.networks import IPV6_MTU_MIN
from swarmlet.network.ingress.ipv6_returns import ipv6_of, settle_interface
from swarmlet.network.ingress.ipv6_sockets import SocketNamespace, can_be_preserved
from swarmlet.network.ingress.namespace import INGRESS_INSIDE
from swarmlet.network.ingress.policy_routing import PROTOCOL
from swarmlet.network.ingress.routing_mesh import IngressNetwork, address_on, ingress_ports
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.links import find_link
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.proxy.backends import Backend, PublishedPort, Route
from swarmlet.network.proxy.firewall import ProxyFirewall
from swarmlet.network.proxy.port_probes import NOBODY, PROBES_MAX, note_refusal, refusal_of
from swarmlet.network.proxy.server import Listeners, Place
from swarmlet.network.table import EndpointTable, ServiceReader
from swarmlet.rules.services.port_targets import ipv6_address

_REFUSED_SECONDS = 1.0
"""How long a task that refused a datagram over IPv6 is not tried there: its kernel limits such refusals."""
_LOOPBACK = 1
_ADDRESSES = Path("/proc/thread-self/net/if_inet6")
_GLOBAL_SCOPE = "00"


class Ipv6Ports:
    """The IPv6 side of the ports that the kernel publishes on IPv4. Only one `sync` at a time."""

    def __init__(self, namespace: Path, firewall: ProxyFirewall | None = None) -> None:
        """Prepares the listeners. `namespace` is the file that holds the node's ingress namespace."""
        self._dialer = IngressDialer(namespace)
        self._listeners = Listeners(self._dialer, firewall=firewall)
        self._places: dict[PublishedPort, Place] = {}
        self._ingress_id: str | None = None
        self._routes: ServiceReader[Mapping[PublishedPort, Route]]

    async def sync(
        self,
        table: EndpointTable,
        network: IngressNetwork | None,
        *,
        verify: bool,
        withheld: Collection[str] = (),
    ) -> None:
        """Publishes the ports of the table's services, except `withheld`. Raises BalancerFailed, OSError."""
        ingress_id = table.ingress_id
        if ingress_id != self._ingress_id:
            self._ingress_id = ingress_id
            self._routes = ServiceReader(lambda service: _routes_of(service, ingress_id))
        routes = {
            Place(published, address): route if network is not None else Route()
            for service_routes in self._routes.read(table.services)
            for published, route in service_routes.items()
            if (address := ipv6_address(route.host_address, publish_ipv6=table.publish_ipv6))
            and not (withheld and str(published) in withheld)
        }
        try:
            if routes and network is not None:
                await self._dialer.settle(network.address.ip, _tasks_with_ipv6(table), verify=verify)
        finally:
            self._places = {location.published: location for location in routes}
            await self._listeners.update(routes)

    def errors(self) -> Sequence[str]:
        return self._listeners.errors()

    async def probe(self, port: pb.PortConfig, probe: pb.PortProbe) -> None:
        """Checks the port for IPv6 clients, and updates `probe` with the result.

        For a port that answers over IPv4, or is not published there on this node.
        """
        location = self._places.get(PublishedPort(port.protocol, port.published_port))
        if location is None:
            return
        pool, error = self._listeners.state(location)
        if pool is None:
            if error:
                probe.answered, probe.is_elsewhere, probe.error = False, False, error
            return
        backends = pool.active[:PROBES_MAX]
        if probe.is_elsewhere:
            refused = await self._refusals(port, backends, socket.AF_INET)
            probe.is_elsewhere, probe.answered = False, bool(backends) and not refused
            if refused:
                note_refusal(probe, refused[0])
            elif not backends:
                probe.error = NOBODY
        if probe.answered and pool.preserves_source and _has_global_ipv6():
            await self._probe_source(port, backends, probe)

    async def close(self) -> None:
        """Stops listening, and gives open connections a moment to end. A later `sync` starts anew."""
        await self._listeners.finish()
        await self._dialer.close()

    async def _probe_source(
        self, port: pb.PortConfig, backends: Sequence[Backend], probe: pb.PortProbe
    ) -> None:
        """Checks that the tasks accept IPv6, and notes in `probe` why they cannot see clients' addresses."""
        with_ipv6 = [backend for backend in backends if self._dialer.has_ipv6(backend)]
        if len(with_ipv6) < len(backends):
            probe.ipv6_masqueraded = (
                "a task has no IPv6, because of its node's kernel or version, or an MTU below 1280"
            )
        for error in await self._refusals(port, with_ipv6, socket.AF_INET6):
            if isinstance(error, ConnectionRefusedError):
                probe.ipv6_masqueraded = "it listens on IPv4 only"
            else:
                probe.answered, probe.error = False, f"over IPv6: {error.strerror or error}"

    async def _refusals(
        self, port: pb.PortConfig, backends: Sequence[Backend], family: socket.AddressFamily
    ) -> list[OSError]:
        """Connects to each backend, and returns the errors. Only TCP ports are checked."""
        if port.protocol != pb.PORT_PROTOCOL_TCP:
            return []

        async def refusal(backend: Backend) -> OSError | None:
            """Connects to the backend, and returns the error, or None on success."""
            host = backend.host if family == socket.AF_INET else str(ipv6_of(IPv4Address(backend.host)))
            try:
                return await refusal_of(
                    self._dialer.socket_of(family, socket.SOCK_STREAM), (host, backend.port)
                )
            except OSError as error:
                return error

        return [error for error in await asyncio.gather(*map(refusal, backends)) if error is not None]


class IngressDialer:
    """Implements `proxy.backends.Dialer` with sockets in the ingress namespace."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._namespace: SocketNamespace | None = None
        self._inode = 0
        self._settled: object = None
        self._ipv6: Mapping[str, str] = {}
        """The IPv6 addresses of tasks, by their IPv4 addresses."""
        self._refused_until: dict[str, float] = {}

    async def settle(self, node_address: IPv4Address, tasks: frozenset[IPv4Address], *, verify: bool) -> None:
        """Enters the namespace, and prepares it for IPv6 to these tasks. Raises SwarmletError, OSError."""
        try:
            inode = self._path.stat().st_ino
        except FileNotFoundError:
            raise NotFound("the ingress namespace does not exist") from None
        if self._namespace is None or inode != self._inode:
            await self.close()
            self._namespace, self._inode = await asyncio.to_thread(SocketNamespace, self._path), inode
        if self._settled == (node_address, tasks) and not verify:
            return
        is_usable = bool(tasks) and await self._namespace.run(lambda: _settle_namespace(node_address, tasks))
        self._ipv6 = {str(task): str(ipv6_of(task)) for task in tasks} if is_usable else {}
        self._settled = node_address, tasks
        self._refused_until.clear()

    def has_ipv6(self, backend: Backend) -> bool:
        return backend.host in self._ipv6

    async def prepare(self) -> None:
        """Does nothing: `settle` has prepared the namespace."""

    def masquerading(self, kind: socket.SocketKind) -> socket.socket:
        """Returns an IPv4 socket in the ingress namespace, with which the task sees the node."""
        return self.socket_of(socket.AF_INET, kind)

    def preserving(
        self, kind: socket.SocketKind, backend: Backend, client: tuple[Any, ...]
    ) -> tuple[socket.socket, str] | None:
        """Returns a socket with the client's address, and the task's IPv6 address; None if impossible."""
        is_datagram = kind == socket.SOCK_DGRAM
        if not self.has_ipv6(backend) or not can_be_preserved(client[0]):
            return None
        if is_datagram and self._refused_until.get(backend.host, 0) > time.monotonic():
            return None
        return self._require_namespace().transparent_socket(kind, client), self._ipv6[backend.host]

    def refused_datagram(self, backend: Backend) -> None:
        """Stops sending datagrams to this task over IPv6 for a moment, since it has refused one."""
        self._refused_until[backend.host] = time.monotonic() + _REFUSED_SECONDS

    def socket_of(self, family: socket.AddressFamily, kind: socket.SocketKind) -> socket.socket:
        """A non-blocking socket in the namespace. Raises OSError."""
        return self._require_namespace().new_socket(family, kind)

    async def close(self) -> None:
        namespace, self._namespace, self._settled = self._namespace, None, None
        if namespace is not None:
            await asyncio.to_thread(namespace.close)

    def _require_namespace(self) -> SocketNamespace:
        if self._namespace is None:
            raise ConnectionRefusedError("the ingress namespace does not exist")
        return self._namespace


def _routes_of(service: pb.ServiceEndpoints, network_id: str) -> dict[PublishedPort, Route]:
    """The service's TCP and UDP ports, with its tasks' addresses on the ingress network."""
    forwards = ingress_ports([service], network_id, with_ipv6_only=True)
    task_ids = {address_on(task, network_id): task.task_id for task in service.endpoints}

    def backends(targets: Sequence[tuple[IPv4Address, int]]) -> tuple[Backend, ...]:
        return tuple(Backend(task_ids[address], str(address), number) for address, number in targets)

    routes = {}
    for port in service.ports:
        published = PublishedPort(port.protocol, port.published_port)
        forward = forwards.get(str(published))
        if forward is not None and port.protocol != pb.PORT_PROTOCOL_SCTP:
            active, draining = backends(forward.targets), frozenset(backends(forward.draining))
            routes[published] = Route(active, draining, port.host_ip, forward.preserves_source)
    return routes


def _tasks_with_ipv6(table: EndpointTable) -> frozenset[IPv4Address]:
    """The addresses of the tasks that are given IPv6 on the ingress network."""
    ingress_id = table.ingress_id
    return frozenset(
        address
        for service in table.services
        if table.preserves_ipv6(service.ports)
        for endpoint in service.endpoints
        if endpoint.node_id in table.nodes
        and table.nodes[endpoint.node_id].ingress_ipv6
        and (address := address_on(endpoint, ingress_id)) is not None
    )


def _settle_namespace(node_address: IPv4Address, tasks: frozenset[IPv4Address]) -> bool:
    """Sets up IPv6 in the ingress namespace.

    Returns whether the ingress network can carry IPv6 here. Runs in the namespace's thread.
    """
    with RouteSocket() as kernel:
        link = find_link(kernel, name=INGRESS_INSIDE)
        if link is None or link.mtu < IPV6_MTU_MIN or not _ADDRESSES.exists():
            return False
        settle_interface(kernel, link, node_address, tasks)
    with netlink("the route for answers to IPv6 clients") as routes:
        # Answers are addressed to clients, and meant for the sockets here.
        routes.route(
            "replace", family=socket.AF_INET6, dst="::/0", type="local", oif=_LOOPBACK, proto=PROTOCOL
        )
    return True


def _has_global_ipv6() -> bool:
    """Whether this host has an IPv6 address beyond loopback and its own links."""
    with suppress(OSError):
        return any(line.split()[3] == _GLOBAL_SCOPE for line in _ADDRESSES.read_text().splitlines())
    return False
