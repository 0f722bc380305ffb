"""Virtual services, and the interface of the balancers that program them into the kernel.

For every virtual IP, in the namespace where it works:
  - connections to any port of it, over TCP, UDP and SCTP, go to its active backends in its own round-robin,
    with port and source address unchanged;
  - a backend that drains keeps the connections it has and gets no new ones;
  - connections of a removed backend are reset when the caller next writes; its UDP flows end with it, so
    that the next datagram goes to another backend;
  - a change of one service does not touch the connections of another;
  - without an active backend, callers are refused at once;
  - an idle TCP connection stays for as long as conntrack keeps it, an hour at least;
  - a ping is answered, by the caller's own kernel;
  - all of this holds for packets that the namespace forwards too.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address
from typing import Protocol

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.traffic import Traffic

type Address = IPv4Address | IPv6Address


class BalancerFailed(FailedPrecondition):
    """The kernel refused what a balancer needs. The text says what.

    Changes made before that may stay; the next sync starts from what the kernel has.
    """


@dataclass(frozen=True)
class VirtualService:
    """A virtual IP and its backends, all of one address family. A dual-stack service has two of these."""

    address: Address
    """The virtual IP, unique to the service."""
    caller: Address
    """The caller's own address on that network, which answers a ping."""
    active: tuple[Address, ...] = ()
    """Backends that take new connections, always in the same order."""
    draining: tuple[Address, ...] = ()
    """Backends that keep their connections and get no new ones."""

    @cached_property
    def key(self) -> int:
        """The virtual IP as a number, which is hashed and compared much faster than an address."""
        return int(self.address)


def changed_keys[K](before: Mapping[K, object], after: Mapping[K, object]) -> list[K]:
    """Returns the keys that were added, removed or given another value. Quick for identical values."""
    changed = [key for key, value in after.items() if (old := before.get(key)) is not value and old != value]
    return [*changed, *(before.keys() - after.keys())]


class Balancer(Protocol):
    """One namespace's services. Blocking: every method runs in a thread in the namespace."""

    name: str
    """"nftables" or "ipvs"."""

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        """Balances these services, and no others.

        Touches only what differs from the last call; `verify` also compares with what the kernel really has,
        and repairs that. Returns how many services another program had changed. Raises BalancerFailed.
        """

    def traffic(self) -> Mapping[Address, Traffic]:
        """The kernel's counters by virtual IP, without services that had no connections.

        They may be reset at any time. Empty if this balancer has no counters. Raises BalancerFailed.
        """

    def remove(self) -> None:
        """Removes everything from the kernel. Idempotent."""

    def close(self) -> None:
        """Releases the namespace, in which everything stays as it is. Idempotent."""


class DualStack:
    """Implements `Balancer` with one balancer for each address family.

    If the sync of IPv4 services fails, those of IPv6 are synced all the same.
    """

    def __init__(self, ipv4: Balancer, ipv6: Balancer) -> None:
        self.name = ipv4.name
        self._ipv4 = ipv4
        self._ipv6 = ipv6

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        try:
            repaired4 = self._ipv4.sync(
                [service for service in services if isinstance(service.address, IPv4Address)], verify=verify
            )
        finally:
            repaired6 = self._ipv6.sync(
                [service for service in services if isinstance(service.address, IPv6Address)], verify=verify
            )
        return repaired4 + repaired6

    def traffic(self) -> Mapping[Address, Traffic]:
        return {**self._ipv4.traffic(), **self._ipv6.traffic()}

    def remove(self) -> None:
        self._ipv4.remove()
        self._ipv6.remove()

    def close(self) -> None:
        self._ipv4.close()
        self._ipv6.close()
