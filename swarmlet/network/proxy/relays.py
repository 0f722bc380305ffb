"""Relays: the ports of this node through which the nodes' proxies reach its tasks.

A task's loopback or bridge address means nothing elsewhere, and a daemon that proxies published ports
(`proxy.server`) is not on the ingress network. So each target port of a task is assigned a port on its node's
address. The number is reported when the task starts, and stays. The node listens there only while a proxy may
need that, which in most swarms is never, and serves only the addresses of nodes.
"""

import asyncio
import errno
import itertools
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import Backend, PublishedPort, Route
from swarmlet.network.proxy.server import Listeners, Place
from swarmlet.network.proxy.task_ports import address_for_others
from swarmlet.network.proxy.tcp import ClientConnection
from swarmlet.network.table import EndpointTable
from swarmlet.rules.services.port_targets import mesh_ports, targets_in_task
from swarmlet.transport.addresses import is_loopback

_LAST_PORT = 65535
_ASSIGNED_AT_ONCE_MAX = 50

log = structlog.get_logger(__name__)


@dataclass
class _TaskRelays:
    service_id: str
    targets: dict[Place, Backend] = field(default_factory=dict)


class Relays:
    def __init__(self, numbers: range, listen_address: str, node_address: str) -> None:
        """`numbers`: the ports to assign; if all are taken, higher ones follow, which firewalls may block.

        The addresses are those of `TaskPorts`.
        """
        self._numbers = numbers
        self._listen_address = listen_address
        self._node_address = node_address
        # In turn, so that a port that was just released is the last to be used again: a node that was
        # unreachable may still send clients of another service there.
        self._next_numbers = itertools.cycle(numbers)
        self._tasks: dict[str, _TaskRelays] = {}
        self._assigned_ports: set[PublishedPort] = set()
        self._table = EndpointTable()
        self._has_logged_refusal = False
        # A relay neither waits nor tries another task: the proxy that the client came through does both.
        connection = partial(ClientConnection, wait_seconds=0, replays=0)
        self._listeners = Listeners(everywhere=listen_address, connection=connection)

    async def add(self, task: pb.Task, addresses: Sequence[pb.EndpointAddress]) -> None:
        """Assigns relays to the task's addresses, and changes each to that of its relay. Raises OSError."""
        await self.remove(task.id)
        # In a lab (a node on a loopback address) all nodes share this host.
        if is_loopback(self._node_address):
            return
        host = address_for_others(self._node_address, self._listen_address)
        relays = self._tasks[task.id] = _TaskRelays(task.service_id)
        # After a restart of the daemon, proxies keep using the numbers that its predecessor has reported.
        reported_numbers = {
            (address.protocol, address.target_port): address.port
            for address in task.status.endpoint_addresses
            if address.port in self._numbers
        }
        # Shared by the task's addresses, so that a long range of ports searches the numbers only once.
        untried_numbers = {
            protocol: itertools.chain(
                itertools.islice(self._next_numbers, len(self._numbers)),
                range(self._numbers.stop, _LAST_PORT),
            )
            for protocol in pb.PortProtocol.values()
        }
        for count, address in enumerate(addresses, 1):
            if address.is_ipv6_only or address.address == self._node_address:
                continue
            reported_number = reported_numbers.get((address.protocol, address.target_port))
            candidates = itertools.chain(filter(None, [reported_number]), untried_numbers[address.protocol])
            port = self._free_port(address.protocol, host, candidates)
            self._assigned_ports.add(port)
            relays.targets[Place(port, host)] = Backend(task.id, address.address, address.port)
            address.address, address.port = self._node_address, port.number
            if count % _ASSIGNED_AT_ONCE_MAX == 0:
                await asyncio.sleep(0)
        await self._sync()

    async def remove(self, task_id: str) -> None:
        """Closes the task's relays, and frees their ports; idempotent."""
        if relays := self._tasks.pop(task_id, None):
            self._assigned_ports -= {location.published for location in relays.targets}
            await self._sync()

    async def apply(self, table: EndpointTable) -> None:
        """Opens and closes relays for a new endpoint table."""
        self._table = table
        self._has_logged_refusal = False
        await self._sync()

    def errors(self) -> Sequence[str]:
        """Why some relays cannot listen at the moment."""
        return self._listeners.errors()

    def close(self) -> None:
        self._listeners.close()

    async def _sync(self) -> None:
        """Listens for the tasks whose ports some daemon may proxy, and for no others."""
        local_ids = {relays.service_id for relays in self._tasks.values()}
        services = {
            service.service_id: service
            for service in self._table.publishing
            if service.service_id in local_ids and self._table.may_be_proxied(service)
        }
        routes = {}
        for task_id, relays in self._tasks.items():
            if relays.service_id not in services:
                continue
            published_targets = _published_targets(services[relays.service_id], task_id)
            for location, backend in relays.targets.items():
                if (location.published.protocol, backend.port) in published_targets:
                    routes[location] = Route((backend,), admits=self._admits)
        await self._listeners.update(routes)

    def _admits(self, client_address: str) -> bool:
        """Whether the client may be a node. The first refusal after each new table is logged."""
        if self._table.may_be_node(client_address):
            return True
        if not self._has_logged_refusal:
            self._has_logged_refusal = True
            log.warning(
                "a relay has refused a client whose address belongs to no node", client=client_address
            )
        return False

    def _free_port(
        self, protocol: pb.PortProtocol.ValueType, host: str, candidates: Iterable[int]
    ) -> PublishedPort:
        """Returns the first candidate that no relay has been assigned and no program has bound."""
        for port in (PublishedPort(protocol, number) for number in candidates):
            if port not in self._assigned_ports and _can_bind(host, port):
                return port
        raise OSError(errno.EADDRINUSE, f"no port of {host} is free for a relay")


def _can_bind(host: str, port: PublishedPort) -> bool:
    """Whether the port is free on that address. Raises OSError for other obstacles."""
    is_udp = port.protocol == pb.PORT_PROTOCOL_UDP
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM) as trial:
        # As for the listener, the closed connections of an earlier daemon are no obstacle.
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not is_udp)
        try:
            trial.bind((host, port.number))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
    return True


def _published_targets(service: pb.ServiceEndpoints, task_id: str) -> set[tuple[int, int | None]]:
    """Returns the protocols and the task's ports to which a proxy forwards the service's published ports."""
    task_ports = next((endpoint.ports for endpoint in service.endpoints if endpoint.task_id == task_id), ())
    target_of = targets_in_task(task_ports or service.ports)
    proxied_ports = (port for port in mesh_ports(service.ports) if port.protocol != pb.PORT_PROTOCOL_SCTP)
    return {(port.protocol, target_of(port)) for port in proxied_ports}
