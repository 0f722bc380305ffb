"""Looks up names on cluster networks. Pure: a table is rebuilt from the endpoint table at every change.

As in Docker, a name stands for a service's virtual IP (or all of its tasks' addresses if it has none),
`tasks.NAME` always for the tasks, an alias for either, and a task's own names for itself. `NAME.NETWORK` asks
one network only.

Services of several stacks may be called `db` on a network that they share. A container of one of these stacks
gets the `db` of its own stack, on whatever network that is. Docker would return all of them. While its own
`db` does not exist, it gets none (see `store.stack_names`). If that is on a node-local network, the engine
resolves the name.

An update may change a service's networks. Its name leads to the network on which most of its tasks serve.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.network.virtual_services import Address

TASKS_PREFIX = "tasks."


@dataclass(frozen=True)
class NamedTask:
    """One task on one network."""

    names: tuple[str, ...]
    """The first is the answer to a reverse lookup of its addresses."""
    addresses: tuple[Address, ...]


@dataclass(frozen=True)
class NamedService:
    name: str
    aliases: tuple[str, ...] = ()
    virtual_ips: tuple[Address, ...] = ()
    """Empty for a service without a virtual IP (dnsrr)."""
    tasks: tuple[NamedTask, ...] = ()
    """Tasks that take new connections."""
    starting: tuple[NamedTask, ...] = ()
    """Tasks that run but are not healthy yet: members of a cluster have to find each other before that."""
    unreachable: tuple[NamedTask, ...] = ()
    """Tasks that this node cannot reach. Only their own names lead to them."""
    stack: str = ""
    members: tuple[Address, ...] = ()
    """The addresses of all its tasks in every state: a query from one of them comes from `stack`."""
    backend_count: int = 0
    """The number of its tasks to which this node's balancers send new connections."""
    is_removed: bool = False
    """Whether only its last tasks are left on the cluster's networks."""
    local_networks: tuple[str, ...] = ()
    """The ids of its node-local networks."""


_NO_SERVICE = NamedService("")


@dataclass(frozen=True)
class NamedNetwork:
    network_id: str
    name: str
    services: tuple[NamedService, ...] = ()
    stack: str = ""
    is_internal: bool = False
    stack_names: tuple[pb.StackNames, ...] = ()


@dataclass(frozen=True)
class Addresses:
    """What a name resolves to. Empty if no task serves it at the moment."""

    addresses: tuple[Address, ...]
    rotates: bool = False
    """Whether the addresses are equivalent, so that answers begin with different ones."""


@dataclass(frozen=True)
class DnsClient:
    """The facts about a client that DNS answers depend on. Valid only for the table that made it."""

    networks: tuple[str, ...]
    """Ids, in the order in which they are searched."""
    stack: str = ""
    is_removed: bool = False
    """Whether it is a task of a removed service."""
    local_networks: tuple[str, ...] = ()
    """The ids of its node-local networks, whose zones have names but no addresses."""


class _Record(NamedTuple):
    """What a name stands for in one service on one network."""

    network_id: str
    service: NamedService
    addresses: Addresses

    @property
    def rank(self) -> tuple[int, int, bool]:
        """Orders the records of one service on several networks; the highest is the best."""
        service = self.service
        return service.backend_count, len(service.tasks) + len(service.starting), bool(service.virtual_ips)

    @property
    def refuses_connections(self) -> bool:
        """Whether the addresses are virtual IPs without a backend."""
        return self.addresses.addresses == self.service.virtual_ips and not self.service.backend_count


@dataclass
class _Zone:
    network_id: str
    name: str
    stack: str = ""
    is_internal: bool = False
    forward: dict[str, list[_Record]] = field(default_factory=dict)
    """By name, the addresses of each service and task that has it."""
    reverse: dict[Address, str] = field(default_factory=dict)
    members: dict[Address, NamedService] = field(default_factory=dict)
    stack_names: dict[str, pb.StackNames] = field(default_factory=dict)

    def reserves(self, dns_client: DnsClient, name: str) -> bool:
        """Whether a service of the client's stack has the name here, or the stack has reserved it."""
        stacks = (record.service.stack for record in self.forward.get(name, ()))
        if dns_client.stack and dns_client.stack in stacks:
            return True
        record = self.stack_names.get(dns_client.stack, pb.StackNames())
        names = (*record.defined, *(record.removed if dns_client.is_removed else ()))
        return name.removeprefix(TASKS_PREFIX) in map(str.lower, names)


class NameTable:
    """The DNS names of the cluster's networks, with one zone per network. Immutable."""

    def __init__(self, networks: Iterable[NamedNetwork], previous: NameTable | None = None) -> None:
        """Builds a zone for each network, and reuses those of unchanged networks from `previous`."""
        self._networks: Mapping[str, NamedNetwork] = {network.network_id: network for network in networks}
        self._zones: dict[str, _Zone] = {}
        for network_id, network in self._networks.items():
            if previous is not None and previous._networks.get(network_id) == network:
                self._zones[network_id] = previous._zones[network_id]
            else:
                self._zones[network_id] = _zone(network)

    def dns_client(self, addresses: Mapping[str, Address]) -> DnsClient:
        """Returns the stack and the network search order of the client with these addresses, by network id.

        The search order does not depend on when it joined each network: as in Docker, first those that its
        stack made, then by name.
        """
        zones = {network_id: self._zones[network_id] for network_id in addresses if network_id in self._zones}
        memberships = (zone.members.get(addresses[network_id]) for network_id, zone in zones.items())
        service = next(filter(None, memberships), _NO_SERVICE)

        def search_order_key(network_id: str) -> tuple[bool, str, str]:
            zone = zones[network_id]
            return not service.stack or zone.stack != service.stack, zone.name, network_id

        search_order = tuple(sorted(zones, key=search_order_key))
        return DnsClient(search_order, service.stack, service.is_removed, service.local_networks)

    def are_internal(self, network_ids: Iterable[str]) -> bool:
        """Whether none of these networks leads outside."""
        return all(zone_id in self._zones and self._zones[zone_id].is_internal for zone_id in network_ids)

    def lookup(self, dns_client: DnsClient, name: str) -> Addresses | None:
        """Returns the addresses of a name.

        `name`: without a trailing dot, in any case. None if no network of the client has it.
        """
        desired = name.lower()
        zones = [self._zones[network_id] for network_id in dns_client.networks]
        here = [(zone, desired) for zone in zones]
        with_network = [
            (zone, desired.removesuffix(f".{zone.name}"))
            for zone in zones
            if desired.endswith(f".{zone.name}")
        ]
        local = [(zone, desired) for zone in map(self._zones.get, dns_client.local_networks) if zone]
        for queries in (here, with_network):
            if per_zone := _visible_records(dns_client, queries, local):
                return _merge([record.addresses for record in _best_records(per_zone)])
        return None

    def reverse(self, dns_client: DnsClient, address: Address) -> str | None:
        """The name of an address on one of the networks, followed by the network's name."""
        for zone in (self._zones[network_id] for network_id in dns_client.networks):
            if address in zone.reverse:
                return f"{zone.reverse[address]}.{zone.name}"
        return None


def _visible_records(
    dns_client: DnsClient, queries: Sequence[tuple[_Zone, str]], local_queries: Sequence[tuple[_Zone, str]]
) -> list[list[_Record]]:
    """Returns each zone's records for the name. If the client's stack has the name, other stacks' are hidden.

    The zones of `local_queries` serve only to decide whether the client's stack has it.
    """
    per_zone = [zone.forward[name] for zone, name in queries if name in zone.forward]
    stacks = {record.service.stack for records in per_zone for record in records}
    if dns_client.stack and dns_client.stack in stacks:
        stacks = {dns_client.stack}
    elif stacks and any(zone.reserves(dns_client, name) for zone, name in (*queries, *local_queries)):
        # A container or service of no stack may stand in for the missing service.
        stacks = {""}
    visible = ([record for record in records if record.service.stack in stacks] for records in per_zone)
    return [records for records in visible if records]


def _best_records(per_zone: Sequence[Sequence[_Record]]) -> list[_Record]:
    """Returns the records of the first zone's services, each from the zone in which it serves best.

    Other services that have the name in later zones are no substitutes: they may hold other data.
    """
    # A removed service whose tasks only stop keeps its names from other stacks, but hides no other service.
    in_use = (
        zone
        for zone in per_zone
        if any(record.service.tasks or not record.service.is_removed for record in zone)
    )
    candidates: dict[str, list[_Record]] = {record.service.name: [] for record in next(in_use, per_zone[0])}
    for record in chain.from_iterable(per_zone):
        if record.service.name in candidates:
            candidates[record.service.name].append(record)
    best: list[_Record] = []
    for records in candidates.values():
        network_id = max(records, key=attrgetter("rank")).network_id
        best += (record for record in records if record.network_id == network_id)
    return [record for record in best if not record.refuses_connections] or best


def _zone(network: NamedNetwork) -> _Zone:
    """Builds a network's forward and reverse DNS records."""
    zone = _Zone(network.network_id, network.name.lower(), network.stack, network.is_internal)
    zone.stack_names = {record.stack: record for record in network.stack_names}
    for service in network.services:
        all_tasks = (*service.tasks, *service.starting)
        # Tasks that are not healthy yet count only if no others are: they may be waiting for each other.
        serving = service.tasks or service.starting
        addresses = Addresses(service.virtual_ips) if service.virtual_ips else _task_addresses(serving)
        for name in dict.fromkeys((service.name, *service.aliases)):
            _add_name(zone, service, name, addresses)
            _add_name(zone, service, TASKS_PREFIX + name, _task_addresses(all_tasks))
        for address in service.virtual_ips:
            zone.reverse.setdefault(address, service.name)
        zone.members.update(dict.fromkeys(service.members, service))
    # Tasks often have their service's name as their hostname: the name keeps meaning the service.
    taken = {(record.service.stack, name) for name, records in zone.forward.items() for record in records}
    for service in network.services:
        for task in (*service.tasks, *service.starting, *service.unreachable):
            for name in dict.fromkeys(task.names):
                if (service.stack, name.lower()) not in taken:
                    _add_name(zone, service, name, Addresses(task.addresses))
            for address in task.addresses:
                zone.reverse.setdefault(address, task.names[0])
    return zone


def _task_addresses(tasks: Iterable[NamedTask]) -> Addresses:
    return Addresses(tuple(address for task in tasks for address in task.addresses), rotates=True)


def _add_name(zone: _Zone, service: NamedService, name: str, addresses: Addresses) -> None:
    zone.forward.setdefault(name.lower(), []).append(_Record(zone.network_id, service, addresses))


def _merge(entries: Sequence[Addresses]) -> Addresses:
    """Merges the addresses: an alias that several services share leads to all of them."""
    if len(entries) == 1:
        return entries[0]
    return Addresses(tuple(dict.fromkeys(ip for entry in entries for ip in entry.addresses)), rotates=True)
