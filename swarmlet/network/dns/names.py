"""Looks up names on cluster networks. Pure: a table is rebuilt from the endpoint table at every change.

As in Docker, a name stands for a service's virtual IP (or all of its tasks' addresses if it has none),
`tasks.NAME` always for the tasks, an alias for either, and a task's own names for itself. `NAME.NETWORK` asks
one network only.

Services of several stacks may be called `db` on a network that they share. A container of one of these stacks
gets the `db` of its own stack, on whatever network that is. Docker would return all of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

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


@dataclass(frozen=True)
class NamedNetwork:
    network_id: str
    name: str
    services: tuple[NamedService, ...] = ()
    stack: str = ""
    is_internal: bool = False


@dataclass(frozen=True)
class Addresses:
    """What a name resolves to. Empty if no task serves it at the moment."""

    addresses: tuple[Address, ...]
    rotates: bool = False
    """Whether the addresses are equivalent, so that answers begin with different ones."""


@dataclass(frozen=True)
class DnsClient:
    """All that an answer depends on about the client. Valid for the table that made it."""

    networks: tuple[str, ...]
    """Ids, in the order in which they are searched."""
    stack: str = ""


@dataclass
class _Zone:
    name: str
    stack: str = ""
    is_internal: bool = False
    forward: dict[str, list[tuple[str, Addresses]]] = field(default_factory=dict)
    """By name, the addresses of each service and task that has it, with its stack."""
    reverse: dict[Address, str] = field(default_factory=dict)
    stacks: dict[Address, str] = field(default_factory=dict)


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
        found = (zone.stacks.get(addresses[network_id], "") for network_id, zone in zones.items())
        stack = next(filter(None, found), "")

        def search_order_key(network_id: str) -> tuple[bool, str, str]:
            zone = zones[network_id]
            return not stack or zone.stack != stack, zone.name, network_id

        return DnsClient(tuple(sorted(zones, key=search_order_key)), stack)

    def are_internal(self, network_ids: Iterable[str]) -> bool:
        """Whether none of these networks leads outside."""
        return all(zone_id in self._zones and self._zones[zone_id].is_internal for zone_id in network_ids)

    def lookup(self, dns_client: DnsClient, name: str) -> Addresses | None:
        """Returns the addresses of a name.

        `name`: without a trailing dot, in any case. None if no network of the client has it.
        """
        desired = name.lower()
        zones = [self._zones[network_id] for network_id in dns_client.networks]
        here = [zone.forward.get(desired, []) for zone in zones]
        with_network = [
            zone.forward.get(desired.removesuffix(f".{zone.name}"), [])
            for zone in zones
            if desired.endswith(f".{zone.name}")
        ]
        for per_zone in (here, with_network):
            own = [
                [entry for entry in found if dns_client.stack and entry[0] == dns_client.stack]
                for found in per_zone
            ]
            for found in (*own, *per_zone):
                if found:
                    return _merge([addresses for _, addresses in found])
        return None

    def reverse(self, dns_client: DnsClient, address: Address) -> str | None:
        """The name of an address on one of the networks, followed by the network's name."""
        for zone in (self._zones[network_id] for network_id in dns_client.networks):
            if address in zone.reverse:
                return f"{zone.reverse[address]}.{zone.name}"
        return None


def _zone(network: NamedNetwork) -> _Zone:
    """Builds a network's forward and reverse DNS records."""
    zone = _Zone(network.name.lower(), network.stack, network.is_internal)
    for service in network.services:
        all_tasks = (*service.tasks, *service.starting)
        # Tasks that are not healthy yet count only if no others are: they may be waiting for each other.
        serving = service.tasks or service.starting
        addresses = Addresses(service.virtual_ips) if service.virtual_ips else _task_addresses(serving)
        for name in dict.fromkeys((service.name, *service.aliases)):
            _add_name(zone, service.stack, name, addresses)
            _add_name(zone, service.stack, TASKS_PREFIX + name, _task_addresses(all_tasks))
        for address in service.virtual_ips:
            zone.reverse.setdefault(address, service.name)
        zone.stacks.update(dict.fromkeys(service.members, service.stack))
    # Tasks often have their service's name as their hostname: the name keeps meaning the service.
    taken = {(stack, name) for name, found in zone.forward.items() for stack, _ in found}
    for service in network.services:
        for task in (*service.tasks, *service.starting, *service.unreachable):
            for name in dict.fromkeys(task.names):
                if (service.stack, name.lower()) not in taken:
                    _add_name(zone, service.stack, name, Addresses(task.addresses))
            for address in task.addresses:
                zone.reverse.setdefault(address, task.names[0])
    return zone


def _task_addresses(tasks: Iterable[NamedTask]) -> Addresses:
    return Addresses(tuple(address for task in tasks for address in task.addresses), rotates=True)


def _add_name(zone: _Zone, stack: str, name: str, addresses: Addresses) -> None:
    zone.forward.setdefault(name.lower(), []).append((stack, addresses))


def _merge(found: Sequence[Addresses]) -> Addresses:
    """Merges the addresses: an alias that several services share leads to all of them."""
    if len(found) == 1:
        return found[0]
    return Addresses(tuple(dict.fromkeys(ip for entry in found for ip in entry.addresses)), rotates=True)
