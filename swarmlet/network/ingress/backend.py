"""The interface of the two back ends for published ports, nftables and IPVS, that `routing_mesh` uses.

The host sends packets for published ports over the link to the ingress namespace (`host_rules`), where a back
end balances them. Everything blocks, and runs in a thread of that namespace. Raises BalancerFailed when
something cannot be done.
"""

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Protocol

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.ingress.namespace import ETHERNET_MTU, INNER_END
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.traffic import Traffic


@dataclass(frozen=True)
class Forward:
    """A port that the cluster publishes. Protocol and number are unique."""

    protocol: str
    """tcp, udp or sctp."""
    number: int
    targets: Sequence[tuple[IPv4Address, int]] = ()
    """Tasks that take new connections, by their addresses on the ingress network, with their ports. If there
    are none, callers are refused at once."""
    draining: Sequence[tuple[IPv4Address, int]] = ()
    """Tasks that keep their connections and get no new ones."""
    host_address: IPv4Address | None = None
    """Published on this address alone, and only on hosts that have it. None: on all addresses."""
    preserves_source: bool = False
    """The server sees the client's own address, not that of the node that the client asked."""

    @property
    def protocol_number(self) -> int:
        return int(getattr(socket, f"IPPROTO_{self.protocol.upper()}"))

    @property
    def backends(self) -> set[tuple[IPv4Address, int]]:
        """All tasks that may have connections."""
        return {*self.targets, *self.draining}

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol}"


type Forwards = Mapping[str, Forward]
"""By port, such as "8080/tcp"."""

SAMPLE_PORTS: Forwards = {
    "80/tcp": Forward("tcp", 80, ((INNER_END.ip, 80),), host_address=INNER_END.ip),
    "53/udp": Forward("udp", 53, ((INNER_END.ip, 53),), preserves_source=True),
}
"""For trying whether the kernel accepts every kind of rule."""


class InnerRules(Protocol):
    """The load-balancing rules for published ports inside one ingress namespace."""

    def write(
        self,
        node_address: IPv4Address | None,
        segment_bytes_max: int,
        ports: Forwards,
        *,
        verify: bool = False,
    ) -> int:
        """Balances exactly these ports. With `verify`, also repairs them, and returns the repair count.

        `node_address`: the node's address on the ingress network, if it has one.

        `segment_bytes_max`: the limit for TCP segments on the ingress network. Without it, only ICMP, which
        many networks drop, could tell a server that its packets are too large.
        """

    def traffic(self) -> Mapping[str, Traffic]:
        """The kernel's counters by port, such as "8080/tcp". Any `write` may reset them."""

    def remove(self) -> None:
        """Removes everything from the kernel. Idempotent."""


@dataclass(frozen=True)
class PortBackend:
    name: str
    """"nftables" or "ipvs"."""
    inside: Callable[[], InnerRules]
    """Raises FailedPrecondition when something that it needs is not installed."""
    try_returns: Callable[[], None]
    """Tries `policy_routing` once in the calling thread's namespace. Raises FailedPrecondition."""
    may_have_been_used: Callable[[], bool] = lambda: True
    """Whether a predecessor may have used this back end on this host."""

    def self_test(self) -> None:
        """Writes sample rules in the thread's namespace. Raises FailedPrecondition if they are refused."""
        with netlink("an interface to be up") as kernel:
            # IPVS refuses a backend without a route, so some interface has to be up.
            kernel.link("set", index=1, state="up")
        self.inside().write(INNER_END.ip, ETHERNET_MTU, SAMPLE_PORTS)
        self.try_returns()

    def leave(self) -> None:
        """Removes this back end's leftover rules from the ingress namespace."""
        # A back end that is not installed has left nothing.
        with suppress(FailedPrecondition):
            if self.may_have_been_used():
                self.inside().remove()
