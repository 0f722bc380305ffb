"""Shows a container the addresses of the IPv6 clients of its TCP ports in host mode.

The connection is made inside the container's own namespace, from the client's address to an address on its
loopback interface. Answers from that address and those ports are routed back to loopback. A container gets
the address with its first such client.
"""

import asyncio
import socket
from collections.abc import Collection
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any

import structlog
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD

from swarmlet.api.errors import SwarmletError
from swarmlet.network.ingress.ipv6_sockets import SocketNamespace, can_be_preserved
from swarmlet.network.ingress.policy_routing import PROTOCOL, write_setting
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.proxy.backends import Backend

_ADDRESS = IPv6Address("fd73:776c:6574:1::1")
"""Not ::1: a server that listens only there is not meant to be published."""
_LOOPBACK = 1
_TABLE, _PRIORITY = 84, 1084

log = structlog.get_logger(__name__)


class ContainerDialer:
    """Implements `proxy.backends.Dialer` for one container."""

    def __init__(self, sandbox: str, ports: Collection[int]) -> None:
        """`sandbox`: the file that holds its network namespace. `ports`: its target ports."""
        self._ports = ports
        self._path = Path(sandbox)
        self._entering: asyncio.Task[None] | None = None
        self._namespace: SocketNamespace | None = None
        self._is_closed = False

    async def prepare(self) -> None:
        """Sets up the container's namespace for IPv6 clients, on the first call only."""
        if self._entering is None:
            self._entering = asyncio.create_task(self._enter())
        await asyncio.shield(self._entering)

    def masquerading(self, kind: socket.SocketKind) -> socket.socket:
        """Returns an ordinary IPv4 socket, with which the container sees the node as its client."""
        return socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)

    def preserving(
        self, kind: socket.SocketKind, backend: Backend, client: tuple[Any, ...]
    ) -> tuple[socket.socket, str] | None:
        """Returns a TCP socket with the client's address, and the host to dial; None if impossible."""
        if self._namespace is None or kind != socket.SOCK_STREAM or not can_be_preserved(client[0]):
            return None
        return self._namespace.transparent_socket(kind, client), str(_ADDRESS)

    def refused_datagram(self, backend: Backend) -> None:
        """Does nothing: datagrams always go over IPv4."""

    def close(self) -> None:
        self._is_closed = True
        namespace, self._namespace = self._namespace, None
        if namespace is not None:
            namespace.close()

    async def _enter(self) -> None:
        """Opens and sets up the container's namespace. Only logs a failure."""
        try:
            self._namespace = await asyncio.to_thread(_open_namespace, self._path, self._ports)
        except (SwarmletError, OSError) as error:
            path = str(self._path)
            log.warning("a container sees its node instead of IPv6 clients", sandbox=path, reason=str(error))
        if self._is_closed:
            self.close()


def _open_namespace(path: Path, ports: Collection[int]) -> SocketNamespace:
    """Opens a container's namespace, and adds the loopback address for IPv6 clients of these ports."""
    namespace = SocketNamespace(path)
    try:
        namespace.call(lambda: _add_address(ports))
    except BaseException:
        namespace.close()
        raise
    return namespace


def _add_address(ports: Collection[int]) -> None:
    """Adds the IPv6 address to loopback, and routes its replies from these ports back to loopback."""
    write_setting(Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6"), "0")
    table, bits = {"family": socket.AF_INET6, "table": _TABLE}, _ADDRESS.max_prefixlen
    with netlink("an IPv6 address in a container") as kernel:
        kernel.addr("replace", index=_LOOPBACK, address=str(_ADDRESS), prefixlen=bits, flags=IFA_F_NODAD)
        kernel.route("replace", dst="::/0", type="local", oif=_LOOPBACK, proto=PROTOCOL, **table)
        # A predecessor may have made them. Without the port, the container's own connections would match.
        rules = [rule for rule in kernel.get_rules(socket.AF_INET6) if rule.get_attr("FRA_TABLE") == _TABLE]
        routed_ranges = {rule.get_attr("FRA_SPORT_RANGE") for rule in rules}
        for numbers in {f"{port}:{port}" for port in ports} - routed_ranges:
            replies = {"src": str(_ADDRESS), "src_len": bits, "FRA_SPORT_RANGE": numbers}
            kernel.rule("add", priority=_PRIORITY, **replies, **table)
