"""Derives one node's virtual IPs and names from the endpoint table. `desired_overlays` builds on it.

What a change does not concern is taken from the previous state, as the same object. So it is not computed
again, and those who compare two states skip it at once.
"""

import ipaddress
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from operator import attrgetter
from weakref import WeakValueDictionary

from swarmlet.api import networks, pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.network.dns.names import NamedNetwork, NamedService, NamedTask, NameTable
from swarmlet.network.ingress.isolation import TargetPort
from swarmlet.network.overlay_spec import (
    EncryptionKeys,
    mac_of,
)
from swarmlet.network.table import KEEPS_CONNECTIONS, EndpointTable, ServiceReader
from swarmlet.network.traffic import AtAddress
from swarmlet.network.virtual_services import Address, VirtualService
from swarmlet.rules.routes.spec import target_in_endpoint
from swarmlet.rules.services.port_targets import mesh_ports, targets_in_task


@dataclass(frozen=True)
class _VirtualIp:
    """One virtual IP, with backends of its family."""

    virtual_ip: Address
    active: tuple[Address, ...]
    draining: tuple[Address, ...]
    _by_caller: WeakValueDictionary[int, VirtualService] = field(default_factory=WeakValueDictionary)

    def for_caller(self, caller: Address) -> VirtualService:
        """Returns the virtual service in the container with this address.

        Each container balances on its own, so each begins with another backend.
        """
        service = self._by_caller.get(number := int(caller))
        if service is None:
            offset = number % len(self.active) if self.active else 0
            active = self.active[offset:] + self.active[:offset]
            service = self._by_caller[number] = VirtualService(self.virtual_ip, caller, active, self.draining)
        return service


@dataclass(frozen=True, eq=False)
class ServiceOnNetwork:
    """One service on one network. Successive desired states have the same object until it changes."""

    network_id: str
    served: tuple[_VirtualIp, ...]
    places: tuple[tuple[str, IPv4Address, str, tuple[Address, ...]], ...]
    """For all its tasks, in every state: node, address, hardware address, addresses of both families."""
    draining: tuple[tuple[str, IPv4Address], ...]
    """Node and address of the draining tasks."""
    named: NamedService
    service_id: str
    targets: frozenset[TargetPort]
    """The target ports of its published ports and routes."""
    other_targets: Mapping[IPv4Address, frozenset[TargetPort]]
    """The same for tasks from before an update, by their addresses."""
    ports: Sequence[pb.PortConfig]


@dataclass(frozen=True)
class _Task:
    """One task on one network."""

    endpoint: pb.TaskEndpoint
    own: IPv4Address
    """The address that identifies it on its node."""
    addresses: tuple[Address, ...]
    """`own`, and an IPv6 address if the network has IPv6."""
    aliases: Sequence[str]


class NetworkReader[T]:
    """Applies a function to each network with its services, and again only once one of them has changed."""

    def __init__(self, read_one: Callable[[pb.Network, Sequence[ServiceOnNetwork]], T | None]) -> None:
        self._read_one = read_one
        self._cache: dict[str, tuple[object, T | None]] = {}

    def read(self, table: EndpointTable, services: Mapping[str, Sequence[ServiceOnNetwork]]) -> list[T]:
        """Returns the results for the table's networks, except None. `services`: by network id."""
        before, self._cache = self._cache, {}
        for network_id, network in table.networks.items():
            inputs = network, services.get(network_id, ())
            cached_entry = before.get(network_id)
            result = (
                cached_entry[1] if cached_entry and cached_entry[0] == inputs else self._read_one(*inputs)
            )
            self._cache[network_id] = inputs, result
        return [result for _, result in self._cache.values() if result is not None]


class Reader:
    """Converts successive endpoint tables to desired states, reusing the results for unchanged services."""

    def __init__(self, *, without_ipv6: bool = False) -> None:
        """With `without_ipv6`, services get no IPv6 virtual IPs, and their names resolve to IPv4 only."""
        self._services = ServiceReader(lambda service: list(_on_networks(service, without_ipv6=without_ipv6)))
        self._networks = NetworkReader(_named_network)
        self._names = NameTable(())

    def read(self, table: EndpointTable) -> DesiredState:
        by_network: dict[str, list[ServiceOnNetwork]] = defaultdict(list)
        for on_networks in self._services.read(table.services):
            for service in on_networks:
                by_network[service.network_id].append(service)
        self._names = names = NameTable(self._networks.read(table, by_network), self._names)
        return DesiredState(table, by_network, names)


@dataclass(frozen=True)
class DesiredState:
    table: EndpointTable
    services: Mapping[str, Sequence[ServiceOnNetwork]]
    """By network."""
    names: NameTable
    return_addresses: Sequence[IPv4Address] | None = None
    """As `sandbox.SandboxSpec.return_addresses`; None if no task needs to see its clients' addresses."""

    def encryption_keys(self) -> EncryptionKeys | None:
        reported = self.table.overlay_keys
        if reported is None:
            return None
        return EncryptionKeys(reported.primary, {key.clock: key.secret for key in reported.keys})

    def virtual_services(
        self, callers: Mapping[str, IPv4Address], callers6: Mapping[str, IPv6Address] | None = None
    ) -> list[VirtualService]:
        """Returns the virtual services for one container. `callers`: its address, by network id."""
        return [
            served.for_caller(caller)
            for addresses in (callers, callers6 or {})
            for network_id, caller in addresses.items()
            for service in self.services.get(network_id, ())
            for served in service.served
            if type(served.virtual_ip) is type(caller)
        ]

    def virtual_ips(self) -> dict[tuple[str, Address], AtAddress]:
        """The service of each virtual IP. The key has the network's id, since networks may overlap."""
        return {
            (network.id, served.virtual_ip): AtAddress(service.named.name, network.spec.name)
            for network in self.table.networks.values()
            for service in self.services.get(network.id, ())
            for served in service.served
        }

    def has(self, network_id: str, node_id: str, address: IPv4Address) -> bool:
        """Whether the table has a container with this address on the given network and node."""
        services = self.services.get(network_id, ())
        return any((node_id, address) == location[:2] for service in services for location in service.places)

    def target_ports(self, address: IPv4Address, service_id: str) -> frozenset[TargetPort]:
        """Returns the target ports of the task with this address on the ingress network.

        `service_id`: finds the ports of a task that is not in the table yet; empty if unknown.
        """
        service = self._on_ingress(address, service_id)
        return frozenset() if service is None else service.other_targets.get(address, service.targets)

    def preserves_ipv6(self, node_id: str, address: IPv4Address, service_id: str) -> bool:
        """Whether the task with this ingress address must see the source addresses of IPv6 clients."""
        service, node = self._on_ingress(address, service_id), self.table.nodes.get(node_id)
        if service is None or node is None:
            return False
        return node.ingress_ipv6 and self.table.preserves_ipv6(service.ports)

    def draining(self, node_id: str) -> set[IPv4Address]:
        """The addresses of the node's tasks that keep their connections and get no new ones."""
        return {
            address
            for services in self.services.values()
            for service in services
            for node, address in service.draining
            if node == node_id
        }

    def _on_ingress(self, address: IPv4Address, service_id: str) -> ServiceOnNetwork | None:
        """Finds a service on the ingress network by its id, or, without an id, by a task's address."""
        for service in self.services.get(self.table.ingress_id, ()):
            if service.service_id == service_id or (not service_id and address in service.named.members):
                return service
        return None


def _named_network(network: pb.Network, services: Sequence[ServiceOnNetwork]) -> NamedNetwork | None:
    """Returns the network's DNS view; None for the ingress network, which has no names."""
    if network.spec.ingress:
        return None
    return NamedNetwork(
        network.id,
        network.spec.name,
        tuple(sorted((service.named for service in services), key=attrgetter("name"))),
        network.spec.labels.get(STACK_LABEL, ""),
        network.spec.internal_only,
        tuple(network.stack_names),
    )


def _on_networks(service: pb.ServiceEndpoints, *, without_ipv6: bool) -> Iterator[ServiceOnNetwork]:
    """Yields the service's virtual IPs, tasks and DNS names on each of its networks."""
    reported = {network.network_id: network for network in (*service.networks, *service.local_networks)}
    tasks: dict[str, list[_Task]] = defaultdict(list)
    for endpoint in service.endpoints:
        for attachment in endpoint.networks:
            addresses = list(map(_address, attachment.addresses))
            ipv4_address = next((address for address in addresses if isinstance(address, IPv4Address)), None)
            if ipv4_address is not None:
                tasks[attachment.network_id].append(
                    _Task(endpoint, ipv4_address, tuple(addresses), attachment.aliases)
                )
    targets = _target_ports(service, pb.TaskEndpoint())
    for network_id in dict.fromkeys((*reported, *tasks)):
        network = reported.get(network_id, pb.ServiceNetwork())
        here = tasks[network_id]
        active = [task for task in here if task.endpoint.state == pb.ENDPOINT_STATE_ACTIVE]
        # Members of a cluster resolve each other before they listen.
        named = [
            task
            for task in here
            if task.endpoint.state in (pb.ENDPOINT_STATE_ACTIVE, pb.ENDPOINT_STATE_NOT_READY)
            and not _lacks_health(task.endpoint)
        ]
        draining = [task for task in here if task.endpoint.state in KEEPS_CONNECTIONS]
        unreachable = [task for task in here if task.endpoint.state == pb.ENDPOINT_STATE_UNREACHABLE]
        texts = (network.virtual_ip, "" if without_ipv6 else network.virtual_ip6)
        virtual_ips = tuple(_address(text) for text in texts if text)
        # Tasks from before an update keep the aliases that it takes away, for as long as they serve.
        # Those of a removed service keep them while they stop: its callers may be removed a moment later.
        holders = named if service.networks else [*named, *draining]
        aliases = [*network.aliases, *(alias for task in holders for alias in task.aliases)]
        yield ServiceOnNetwork(
            network_id=network_id,
            served=tuple(
                _VirtualIp(vip, _addresses(active, vip.version), _addresses(draining, vip.version))
                for vip in virtual_ips
            ),
            places=tuple(
                (task.endpoint.node_id, task.own, mac_of(task.own), task.addresses) for task in here
            ),
            draining=tuple((task.endpoint.node_id, task.own) for task in draining),
            named=NamedService(
                name=service.service_name,
                aliases=tuple(dict.fromkeys(aliases)),
                virtual_ips=virtual_ips,
                tasks=tuple(_named_task(service, task) for task in named),
                starting=tuple(_named_task(service, task) for task in here if _lacks_health(task.endpoint)),
                unreachable=tuple(_named_task(service, task) for task in unreachable),
                stack=service.stack,
                members=tuple(address for task in here for address in task.addresses),
                backend_count=len(active),
                is_removed=not service.networks,
                local_networks=tuple(local.network_id for local in service.local_networks),
            ),
            service_id=service.service_id,
            targets=targets,
            other_targets={
                task.own: _target_ports(service, task.endpoint)
                for task in here
                if task.endpoint.ports or task.endpoint.HasField("own_routes")
            },
            ports=service.ports,
        )


def _lacks_health(task: pb.TaskEndpoint) -> bool:
    """Whether the task runs, but has not passed its health check yet, or fails it while others are ready."""
    is_avoided = task.state == pb.ENDPOINT_STATE_NOT_READY
    return task.has_begun or (is_avoided and task.readiness == pb.READINESS_UNHEALTHY)


def _target_ports(service: pb.ServiceEndpoints, task: pb.TaskEndpoint) -> frozenset[TargetPort]:
    """Returns the task's target ports for the service's published ports and routes."""
    target_of = targets_in_task(task.ports or service.ports)
    of_routes = filter(None, (target_in_endpoint(route, task) for route in service.routes))
    return frozenset(TargetPort("tcp", port) for port in of_routes).union(
        TargetPort(word_of(pb.PortProtocol, port.protocol), target)
        for port in mesh_ports(service.ports)
        if (target := target_of(port)) is not None
    )


def _named_task(service: pb.ServiceEndpoints, task: _Task) -> NamedTask:
    """Returns the task's DNS names and addresses."""
    if service.service_id.startswith(networks.STANDALONE_PREFIX):
        return NamedTask((service.service_name,), task.addresses)
    # The container's name on its node.
    endpoint = task.endpoint
    name = f"{service.service_name}.{endpoint.slot or endpoint.node_id}.{endpoint.task_id}"
    return NamedTask((name, endpoint.hostname) if endpoint.hostname else (name,), task.addresses)


def _address(text: str) -> Address:
    """Parses an address, and ignores its prefix length."""
    return ipaddress.ip_address(text.partition("/")[0])


def _addresses(tasks: Iterable[_Task], version: int) -> tuple[Address, ...]:
    """The tasks' addresses of that IP version, sorted."""
    return tuple(sorted({a for task in tasks for a in task.addresses if a.version == version}, key=int))
