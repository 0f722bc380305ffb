"""Ports of this node that lead straight to its tasks: those that are published in host mode.

The engine publishes the ports of containers in host mode, this module those of programs. A program may as
well listen on the host's port itself. So a port with a fixed number is published only once the program
listens, and left to the program if it has taken it.

Over IPv6, an engine publishes a container's port only with its userland proxy, or with IPv6 on its bridge.
This module does where the engine has left the port free.
"""

import asyncio
import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import ANYWHERE, Backend, BackendPool, Dialer, PublishedPort, Route
from swarmlet.network.proxy.firewall import ProxyFirewall
from swarmlet.network.proxy.port_probes import is_here, refusals
from swarmlet.network.proxy.server import NO_SUCH_ADDRESS, Listener, listen, until_idle
from swarmlet.network.proxy.tcp import ClientConnection
from swarmlet.rules.services.port_targets import ALL_IPV6, is_ipv6_only
from swarmlet.util.backoff import Backoff
from swarmlet.util.listeners import sockets_at

_EXPOSED_AT_ONCE_MAX = 50
POLL_SECONDS, POLL_SECONDS_MAX = 0.02, 1.0
"""The wait between two checks whether the program listens; longer each time."""


class TaskDialer(Dialer, Protocol):
    """Connects to one container from the source addresses of its IPv6 clients."""

    def close(self) -> None: ...


type _Resources = list[Listener | TaskDialer | asyncio.Task[None]]

log = structlog.get_logger(__name__)


@dataclass
class _Ipv6Side:
    """A task's ports in host mode that are on all IPv6 addresses while the swarm publishes there."""

    ports: list[tuple[BackendPool, pb.PortConfig]] = field(default_factory=list)
    held: _Resources = field(default_factory=list)


class TaskPorts:
    def __init__(self, listen_address: str, node_address: str, firewall: ProxyFirewall | None = None) -> None:
        """`listen_address`: for ports in host mode without an address, as in `PortProxy`.

        `node_address`: where other nodes reach this one. Ports in host mode are tried there next, in case the
        program occupies them on another address.
        """
        self.dialer_of: Callable[[str, set[int]], TaskDialer] | None = None
        """Takes a container's network namespace and target ports. Without it, containers see this host."""
        self._listen_address = listen_address
        self._node_address = node_address
        self._firewall = firewall
        self._held: dict[str, _Resources] = {}
        self._ipv6: dict[str, _Ipv6Side] = {}
        self._host_ports: dict[str, list[pb.PortConfig]] = {}
        self._publishes_ipv6 = False

    async def expose(
        self, task_id: str, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        """Opens the task's host-mode ports, and returns copies of its addresses.

        Their `host_ports` have their assigned numbers. Raises OSError.
        """
        self.withdraw(task_id)
        held = self._held[task_id] = []
        ipv6 = self._ipv6[task_id] = _Ipv6Side()
        self._host_ports[task_id] = [port for address in addresses for port in address.host_ports]
        sandbox = next((address.sandbox for address in addresses if address.sandbox), "")
        targets = {address.port for address in addresses if address.sandbox}
        dialer = self.dialer_of(sandbox, targets) if sandbox and self.dialer_of is not None else None
        held.extend(filter(None, [dialer]))
        exposed = []
        for number, address in enumerate(addresses, 1):
            if number % _EXPOSED_AT_ONCE_MAX == 0:
                await asyncio.sleep(0)
            exposed_address = pb.EndpointAddress()
            exposed_address.CopyFrom(address)
            pool = BackendPool(dialer if address.is_ipv6_only else None)
            backend = Backend(task_id, address.address, address.port)
            pool.update(Route((backend,), preserves_source=pool.dialer is not None))
            exposed.append(exposed_address)
            if address.is_ipv6_only:
                for port in exposed_address.host_ports:
                    await self._publish_container_ipv6(held, ipv6, pool, port)
                continue
            for port in exposed_address.host_ports:
                if port.published_port:
                    held.append(asyncio.create_task(self._publish_when_listening(held, ipv6, pool, port)))
                else:
                    await self._publish(held, ipv6, pool, port, port.host_ip or self._listen_address)
        return exposed

    def host_mode_ports(self) -> list[pb.PortConfig]:
        """The ports that the exposed tasks have in host mode."""
        return [port for ports in self._host_ports.values() for port in ports]

    async def publish_ipv6(self, is_on: bool) -> None:
        """Starts or stops listening on IPv6 for the host-mode ports that are published on all addresses."""
        if is_on == self._publishes_ipv6:
            return
        self._publishes_ipv6 = is_on
        for ipv6 in list(self._ipv6.values()):
            _release(ipv6.held)
            for pool, port in ipv6.ports if is_on else ():
                await self._listen_if_free(ipv6.held, pool, port, ALL_IPV6)

    def withdraw(self, task_id: str) -> None:
        """Stops accepting connections for the task; idempotent."""
        _release(self._held.pop(task_id, []))
        self._host_ports.pop(task_id, None)
        ipv6 = self._ipv6.pop(task_id, _Ipv6Side())
        ipv6.ports.clear()
        _release(ipv6.held)

    async def finish_ipv6(self) -> None:
        """Stops accepting IPv6 clients, and gives their open connections a moment to end."""
        await self.publish_ipv6(False)
        await until_idle([pool for ipv6 in self._ipv6.values() for pool, _ in ipv6.ports])

    def close(self) -> None:
        for task_id in list(self._held):
            self.withdraw(task_id)

    async def _publish_container_ipv6(
        self, held: _Resources, ipv6: _Ipv6Side, pool: BackendPool, port: pb.PortConfig
    ) -> None:
        """Publishes a container's host-mode port over IPv6, where the engine has left it free."""
        if port.protocol == pb.PORT_PROTOCOL_SCTP:
            return
        if is_ipv6_only(port):
            await self._listen_if_free(held, pool, port, port.host_ip)
        elif not port.host_ip:
            await self._add_ipv6(ipv6, pool, port)

    async def _publish(
        self, held: _Resources, ipv6: _Ipv6Side, pool: BackendPool, port: pb.PortConfig, host: str
    ) -> None:
        """Publishes a program's port, and notes its number. Raises OSError."""
        at = host, port.published_port
        port.published_port = await self._listen(held, pool, port.protocol, at, dualstack=not port.host_ip)
        if not port.host_ip and host == ANYWHERE:
            await self._add_ipv6(ipv6, pool, port)

    async def _add_ipv6(self, ipv6: _Ipv6Side, pool: BackendPool, port: pb.PortConfig) -> None:
        """Registers a port for all IPv6 addresses, and listens there if IPv6 publishing is on."""
        ipv6.ports.append((pool, port))
        if self._publishes_ipv6:
            await self._listen_if_free(ipv6.held, pool, port, ALL_IPV6)

    async def _publish_when_listening(
        self, held: _Resources, ipv6: _Ipv6Side, pool: BackendPool, port: pb.PortConfig
    ) -> None:
        """Publishes the port once the program listens."""
        (program,) = pool.active
        backoff = Backoff(POLL_SECONDS, POLL_SECONDS_MAX, factor=1.5)
        while not await _is_listening(program, port.protocol):  # noqa: ASYNC110 - no event tells of it
            await asyncio.sleep(backoff.next_seconds())
        name = str(PublishedPort(port.protocol, port.published_port))
        fallback_host = address_for_others(self._node_address, self._listen_address)
        for host in [port.host_ip] if port.host_ip else [self._listen_address, fallback_host]:
            try:
                await self._publish(held, ipv6, pool, port, host)
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    log.error("cannot publish a port", port=name, task=program.task_id, error=str(error))
                    return
        log.info(
            "a port is already in use, by the task's program or another one", port=name, task=program.task_id
        )

    async def _listen_if_free(
        self, held: _Resources, pool: BackendPool, port: pb.PortConfig, host: str
    ) -> None:
        """Listens on an IPv6 address, and stores the bound port in `port.published_port`.

        A failure is only logged, because the engine or the task's program may listen there already.
        """
        try:
            port.published_port = await self._listen(held, pool, port.protocol, (host, port.published_port))
        except OSError as error:
            is_usual = error.errno == errno.EADDRINUSE or (
                host == ALL_IPV6 and error.errno in NO_SUCH_ADDRESS
            )
            name = str(PublishedPort(port.protocol, port.published_port))
            (log.debug if is_usual else log.error)(
                "cannot publish a port", port=name, on=host, error=str(error)
            )

    async def _listen(
        self,
        held: _Resources,
        pool: BackendPool,
        protocol: pb.PortProtocol.ValueType,
        at: tuple[str, int],
        *,
        dualstack: bool = False,
    ) -> int:
        """Listens at an address of this host for one task. Returns the port. Raises OSError."""
        # It neither waits nor asks another task: the proxy that the client came through does both.
        connection = partial(ClientConnection, wait_seconds=0, replays=0)
        listener, port = await listen(
            protocol, *at, pool, connection, dualstack=dualstack, firewall=self._firewall
        )
        held.append(listener)
        return port


def address_for_others(node_address: str, listen_address: str) -> str:
    """Where to listen for other nodes. Behind a router, as in a cloud, the host lacks `node_address`."""
    return node_address if is_here(node_address) else listen_address


async def _is_listening(program: Backend, protocol: pb.PortProtocol.ValueType) -> bool:
    if protocol != pb.PORT_PROTOCOL_UDP:
        return not await refusals(protocol, [(program.host, program.port)])
    sockets = await asyncio.to_thread(sockets_at, {("udp", program.port)})
    return any(entry.is_listener and entry.overlaps(program.host) for entry in sockets)


def _release(held: _Resources) -> None:
    """Closes the listeners and dialers, cancels the asyncio tasks, and empties the list."""
    while held:
        resource = held.pop()
        resource.cancel() if isinstance(resource, asyncio.Task) else resource.close()
