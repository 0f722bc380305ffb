"""Virtual IPs for the packets that a container forwards, on nodes that balance with IPVS.

IPVS takes only packets from and to its own namespace. Steering others there would take a rule that every
packet passes. So nftables balances them, with the table `ip swarmlet_forwarded`, and only in containers that
are routers, such as VPN servers and engines.
"""

import asyncio
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import structlog
from pyroute2.netlink.rtnl import RTMGRP_LINK

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer.nftables import IPV4, NftablesOfFamily
from swarmlet.network.netlink.rtnetlink import attributes
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, Balancer, VirtualService
from swarmlet.util.kernel_files import read_kernel_file

_USUAL_INTERFACES = re.compile(
    r"lo|eth\d+|(veth|swl)[0-9a-f]{7,}|(tunl|sit|gre|gretap|erspan|ip_vti|ip6_vti|ip6tnl|ip6gre)0"
)
"""The engine's, also before it has renamed them, and those that tunnel modules add to every namespace."""
_COUNTERS = Path("/proc/thread-self/net/snmp")
# linux/rtnetlink.h and linux/if_link.h
_LINK_HEADERS_BYTES, _IFLA_IFNAME = 32, 3

log = structlog.get_logger(__name__)


class WithForwarded:
    """Implements `network.virtual_services.Balancer` for IPv4. `own` balances the container's own packets."""

    def __init__(self, local_balancer: Balancer) -> None:
        self.name = local_balancer.name
        self._local_balancer = local_balancer
        self._forwarded: NftablesOfFamily | None = None
        self._is_refused = False

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        repaired = self._local_balancer.sync(services, verify=verify)
        if self._forwarded is not None:
            return repaired + self._forwarded.sync(services, verify=verify)
        if services and not self._is_refused and _is_router():
            self._begin(services)
        return repaired

    def traffic(self) -> Mapping[Address, Traffic]:
        return self._local_balancer.traffic()

    def remove(self) -> None:
        self._local_balancer.remove()
        if self._forwarded is not None:
            self._forwarded.remove()

    def close(self) -> None:
        self._local_balancer.close()
        if self._forwarded is not None:
            self._forwarded.close()

    def _begin(self, services: Sequence[VirtualService]) -> None:
        """Starts balancing forwarded packets with nftables. If the kernel refuses, warns and gives up."""
        try:
            forwarded = NftablesOfFamily(IPV4, only_forwarded=True)
            forwarded.sync(services)
        except FailedPrecondition as error:
            self._is_refused = True
            log.warning("what a container forwards does not reach service addresses", reason=str(error))
            return
        self._forwarded = forwarded


class InterfaceWatch:
    """Notices when a container makes an interface of its own, so that it need not wait for the next check."""

    def __init__(self) -> None:
        """Subscribes to link events. Raises OSError.

        Call it in the namespace's thread, and the other methods on the event loop.
        """
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        self._socket.bind((0, RTMGRP_LINK))

    def start(self, on_created: Callable[[], object]) -> None:
        """Starts watching, and calls `on_created` once, when the container creates its own interface."""
        asyncio.get_running_loop().add_reader(self._socket, self._read, on_created)

    def close(self) -> None:
        """Stops watching. Idempotent."""
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _read(self, on_created: Callable[[], object]) -> None:
        """Reads one link event. If the interface is the container's own, closes and calls `on_created`."""
        with suppress(OSError):
            name = attributes(self._socket.recv(1 << 14), _LINK_HEADERS_BYTES).get(_IFLA_IFNAME, b"lo")
            if not _USUAL_INTERFACES.fullmatch(name.rstrip(b"\0").decode(errors="replace")):
                self.close()
                on_created()


def _is_router() -> bool:
    """Whether the thread's namespace has an interface of its own, or has forwarded a packet."""
    return not all(_USUAL_INTERFACES.fullmatch(name) for _, name in socket.if_nameindex()) or has_forwarded()


def has_forwarded_any() -> bool:
    """Whether the thread's namespace has ever forwarded a packet of either family."""
    with suppress(FileNotFoundError):
        if re.search(rb"Ip6OutForwDatagrams\s+[1-9]", read_kernel_file(f"{_COUNTERS}6")):
            return True
    return has_forwarded()


def has_forwarded() -> bool:
    """Whether the thread's namespace has ever forwarded an IPv4 packet."""
    names, values = (line.split() for line in read_kernel_file(_COUNTERS).split(b"\n", 2)[:2])
    return values[names.index(b"ForwDatagrams")] != b"0"
