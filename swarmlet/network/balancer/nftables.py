"""The balancer on nftables: a few large maps, so that a change costs no more than what it changes.

    services     virtual IP -> its chain, which counts round-robin over its N backends
    backends_N   virtual IP and index (0..N-1) -> backend, for all services with N of them
    pings        virtual IP -> the caller's own address
    unserved     virtual IPs without a backend, refused in a filter chain

They are in the table `ip swarmlet`, and for IPv6 in `ip6 swarmlet` once that has services. They apply to
the container's own packets and to those that it forwards.

There is one map for each number of backends, never one per service. Conntrack remembers where connections
go: changes here do not move them, and those to a backend that is gone are reset.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer.called import CalledAddresses
from swarmlet.network.netfilter.libnftables import FAMILIES, Nft
from swarmlet.network.netfilter.nft_elements import is_chained_map
from swarmlet.network.netfilter.round_robin import Chain, RoundRobinChains
from swarmlet.network.netfilter.ruletable import ElementKey, Elements, RuleTable, Word, address, goto, number
from swarmlet.network.netlink import conntrack
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, DualStack, VirtualService, changed_keys

TABLE = "swarmlet"
FORWARDED_TABLE = "swarmlet_forwarded"
PROTOCOLS = "{ tcp, udp, sctp }"


@dataclass(frozen=True)
class Family:
    """The nftables keywords and types for one IP address family."""

    table: str
    """nftables' name of the family, and of its header."""
    type: str
    ping: str
    pings: str
    """The protocol of pings."""


IPV4 = Family("ip", "ipv4_addr", "icmp type echo-request", "icmp")
IPV6 = Family("ip6", "ipv6_addr", "icmpv6 type echo-request", "ipv6-icmp")

type _Hooks = tuple[str, str, str]
"""The hook that balances some packets, the chain that refuses them, and its hook."""
_OWN, _FORWARDED = ("output", "refuse", "output"), ("prerouting", "refuse_forwarded", "forward")


def _base(family: Family, name: str, hooks: Iterable[_Hooks]) -> str:
    """Returns the nft commands that create the table's fixed maps, chains and rules."""
    table, type_, to = f"{family.table} {name}", family.type, f"{family.table} daddr"
    maps = f"""
add map {table} services {{ type {type_} : verdict; }}
add map {table} pings {{ type {type_} : {type_}; }}
add set {table} unserved {{ type {type_}; }}
"""
    return maps + "".join(
        f"""add chain {table} {hook} {{ type nat hook {hook} priority -100; policy accept; }}
add rule {table} {hook} meta l4proto {PROTOCOLS} {to} vmap @services
add rule {table} {hook} {family.ping} dnat to {to} map @pings
add chain {table} {refuse} {{ type filter hook {filter_hook} priority 0; policy accept; }}
add rule {table} {refuse} {to} @unserved meta l4proto tcp reject with tcp reset
add rule {table} {refuse} {to} @unserved meta l4proto != {family.pings} reject
"""
        for hook, refuse, filter_hook in hooks
    )


class NftablesBalancer(DualStack):
    """Implements `network.virtual_services.Balancer` for both families."""

    def __init__(self) -> None:
        """Creates a balancer for each family. Raises FailedPrecondition without the nftables library."""
        super().__init__(NftablesOfFamily(IPV4), NftablesOfFamily(IPV6))


class NftablesOfFamily:
    """Implements `network.virtual_services.Balancer` for the addresses of one family."""

    name = "nftables"

    def __init__(self, family: Family, *, only_forwarded: bool = False) -> None:
        """Prepares the table without writing it. Raises FailedPrecondition without the nftables library.

        `only_forwarded`: another balancer handles the container's own packets.
        """
        name = FORWARDED_TABLE if only_forwarded else TABLE
        self._base = _base(family, name, [_FORWARDED] if only_forwarded else [_OWN, _FORWARDED])
        self._table = RuleTable[int, tuple[VirtualService, Chain]](name, _elements, family=family.table)
        self._services: dict[int, VirtualService] | None = None
        """By `VirtualService.key`."""
        self._called = CalledAddresses(FAMILIES[family.table])
        self._is_made = False
        """Whether the table exists: not before its first service."""
        self._chains = RoundRobinChains[int, VirtualService](
            lambda service: len(service.active),
            partial(_map_command, family, name),
            partial(_chain_commands, family, name),
        )

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        written_services, takes_over = self._services, False
        served: dict[Address, set[Address]] = {}
        if written_services is None:
            # A predecessor may have left a table.
            leftover_elements = self._table.present()
            written_services, served, self._is_made = (
                {},
                _backends_in(leftover_elements or ()),
                leftover_elements is not None,
            )
            takes_over = self._is_made
        if not services and not self._is_made:
            self._services = {}
            return 0
        desired = {service.key: service for service in services}
        different = changed_keys(written_services, desired)
        balanced = self._chains.assign(desired)
        repaired = self._table.write(self._base + self._chains.commands, balanced, verify=verify)
        self._is_made = True
        served |= {
            written_services[vip].address: set(written_services[vip].active)
            for vip in different
            if vip in written_services
        }
        now = {desired[vip].address: desired[vip].active for vip in different if vip in desired}
        inactive = {vip: gone for vip, backends in served.items() if (gone := backends - {*now.get(vip, ())})}
        # A flow that began while its virtual IP had no rules leads to that address itself.
        for vip in desired if repaired else desired.keys() - written_services.keys():
            inactive.setdefault(desired[vip].address, set()).add(desired[vip].address)
        conntrack.forget(self._called.select(inactive))
        # Which backends were draining under a predecessor is not in the kernel.
        shrunk = [
            desired[vip]
            for vip in different
            if vip in desired
            and (
                takes_over
                or (
                    vip in written_services
                    and _all_backends(written_services[vip]) - _all_backends(desired[vip])
                )
            )
        ]
        conntrack.reset(self._called.select({service.address: _all_backends(service) for service in shrunk}))
        # Last, so that a sync after a failure deletes the same flows.
        self._services = desired
        return repaired

    def traffic(self) -> Mapping[Address, Traffic]:
        """Returns no counters: to stay cheap, the rules only see the first packet of a connection."""
        return {}

    def remove(self) -> None:
        self._table.remove()
        self._services, self._is_made = None, False

    def close(self) -> None:
        """Does nothing: no socket stays open between changes."""


def has_nftables_rules() -> bool:
    """Whether this balancer has IPv4 services in the calling thread's namespace."""
    try:
        return Nft().has_table(f"{IPV4.table} {TABLE}")
    except FailedPrecondition:
        return False


def _all_backends(service: VirtualService) -> set[Address]:
    return {*service.active, *service.draining}


def _map_command(family: Family, name: str, size: int) -> str:
    """Returns the nft command that adds the map for services with `size` backends."""
    to = f"{family.table} daddr"
    return f"add map {family.table} {name} backends_{size} {{ typeof {to} . numgen inc mod {size} : {to}; }}"


def _chain_commands(family: Family, name: str, chain: Chain) -> str:
    """Returns the nft commands that add a round-robin DNAT chain."""
    chain_path, key = (
        f"{family.table} {name} {chain.name}",
        f"{family.table} daddr . numgen inc mod {chain.size}",
    )
    return f"add chain {chain_path}\nadd rule {chain_path} dnat to {key} map @backends_{chain.size}"


def _elements(services: Iterable[tuple[VirtualService, Chain]]) -> Elements:
    """Returns the map and set elements that implement the services."""
    elements: dict[ElementKey, tuple[Word, ...]] = {}
    for service, chain in services:
        vip = address(service.address)
        elements[ElementKey("pings", (vip,))] = (address(service.caller),)
        if not chain.size:
            elements[ElementKey("unserved", (vip,))] = ()
            continue
        elements[ElementKey("services", (vip,))] = (goto(chain.name),)
        backends = f"backends_{chain.size}"
        for index, backend in enumerate(service.active):
            elements[ElementKey(backends, (vip, number(index)))] = (address(backend),)
    return elements


def _backends_in(elements: Iterable[tuple[str, str, str]]) -> dict[Address, set[Address]]:
    """The backends that the kernel has for each virtual IP."""
    backends_by_vip: dict[Address, set[Address]] = defaultdict(set)
    for name, key, backend in elements:
        if is_chained_map(name):
            backends_by_vip[ip_address(key.partition(" ")[0])].add(ip_address(backend))
    return backends_by_vip
