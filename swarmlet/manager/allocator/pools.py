"""Address arithmetic: which addresses of a subnet can be assigned, and which subnet is free. Pure.

Used by `subnets` and `addresses`; does not know the stored tasks and networks.
"""

import functools
import ipaddress
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.networks import IPNetwork

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

POOLS_REMEMBERED = 1000
"""How many pools are cached, since every address that is assigned needs one."""
BLOCKS_MAX = 4096
ADDRESSES_MAX = 1 << 32
"""How many addresses of a subnet may be used: an IPv6 subnet has more than will ever be needed."""


@dataclass(frozen=True)
class Pool:
    """The assignable addresses of one subnet, as offsets from its first address."""

    subnet: IPNetwork
    first: int
    last: int
    reserved: frozenset[int]
    """Offsets within first to last that are never assigned."""

    @property
    def capacity(self) -> int:
        return self.last - self.first + 1 - len(self.reserved)

    def address(self, position: int) -> str:
        """Returns the address at this position of the pool, with its prefix length."""
        # Searches format every address that they pass, and `ipaddress` takes five times as long.
        family, size_bytes = (socket.AF_INET, 4) if self.subnet.version == 4 else (socket.AF_INET6, 16)
        number = int(self.subnet.network_address) + self.first + position
        return f"{socket.inet_ntop(family, number.to_bytes(size_bytes))}/{self.subnet.prefixlen}"

    def has(self, address: IPAddress) -> bool:
        """Whether the address is in the pool's range and is not reserved."""
        is_within = address in self.subnet and self.first <= self._offset(address) <= self.last
        return is_within and not self.is_reserved(address)

    def is_reserved(self, address: IPAddress) -> bool:
        return self._offset(address) in self.reserved

    def _offset(self, address: IPAddress) -> int:
        return int(address) - int(self.subnet.network_address)

    def next_free(self, start: int, is_taken: Callable[[str], bool]) -> int | None:
        """Returns the first free position from `start` on, wrapping around; None if all are taken.

        Positions are counted from `first`, so they are small also in an IPv6 subnet.
        """
        size = self.last - self.first + 1
        for step in range(size):
            position = (start + step) % size
            if self.first + position not in self.reserved and not is_taken(self.address(position)):
                return position
        return None

    def free_block(
        self, size: int, is_taken: Callable[[str], bool], *, shared_count: int = 0
    ) -> IPNetwork | None:
        """A range of that many addresses (a power of two) of which none is reserved or taken.

        Looks at a bounded number of ranges, aligned as a network of that size must be. Begins at the end
        of the subnet, but before the `shared_count` addresses that earlier calls have found there.
        """
        last = (self.last + 1) // size * size - size
        count = min(BLOCKS_MAX, (last - self.first) // size + 1)
        for step in range(count):
            begin = last - (shared_count // size + step) % count * size
            offsets = range(begin, begin + size)
            if all(o not in self.reserved and not is_taken(self.address(o - self.first)) for o in offsets):
                prefix = self.subnet.max_prefixlen - size.bit_length() + 1
                return ipaddress.ip_network((int(self.subnet.network_address) + begin, prefix))
        return None


def pool_of(config: pb.IPAMConfig) -> Pool:
    return _pool(config.subnet, config.ip_range, config.gateway, *config.auxiliary_addresses.values())


@functools.lru_cache(maxsize=POOLS_REMEMBERED)
def _pool(subnet_text: str, range_text: str, gateway: str, *reserved: str) -> Pool:
    subnet = ipaddress.ip_network(subnet_text)
    base = int(subnet.network_address)
    first, last = 0, min(subnet.num_addresses, ADDRESSES_MAX) - 1
    if range_text:
        ip_range = ipaddress.ip_network(range_text, strict=False)
        first = int(ip_range.network_address) - base
        last = first + min(ip_range.num_addresses, ADDRESSES_MAX) - 1
    taken = {0}
    if subnet.version == 4:
        taken.add(subnet.num_addresses - 1)
    taken.update(int(ipaddress.ip_address(text)) - base for text in (gateway, *reserved) if text)
    if not gateway:
        # Engines then take the first address of the range, and the router of a LAN mostly has the subnet's.
        taken.update({1, first})
    return Pool(subnet, first, last, frozenset(offset for offset in taken if first <= offset <= last))


def first_address(subnet: IPNetwork) -> str:
    """Returns the subnet's first host address, which is the default gateway."""
    return str(subnet.network_address + 1)


def free_subnet(pool: IPNetwork, prefix: int, used: Iterable[IPNetwork]) -> IPNetwork | None:
    """The lowest subnet of `pool` with that prefix length that overlaps none of `used`."""
    if prefix < pool.prefixlen:
        return None
    size = 1 << (pool.max_prefixlen - prefix)
    spans = sorted(
        (int(other.network_address), int(other.broadcast_address))
        for other in used
        if other.version == pool.version and other.overlaps(pool)
    )
    start, end = int(pool.network_address), int(pool.broadcast_address)
    for first, last in spans:
        if start + size <= first:
            break
        if last >= start:
            # The next multiple of the size.
            start = (last // size + 1) * size
    if start + size - 1 > end:
        return None
    return ipaddress.ip_network((start, prefix))
