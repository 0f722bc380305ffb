"""Derives one node's desired state from the endpoint table: overlays, virtual IPs and names. Pure."""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address
from operator import attrgetter

from swarmlet.api import networks, pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.network.dns.names import NamedNetwork, NamedService, NamedTask, NameTable
from swarmlet.network.ingress.isolation import TargetPort
from swarmlet.network.overlay_spec import (
    EncryptionKeys,
    Interface,
    OverlayPeer,
    OverlaySpec,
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


@dataclass(frozen=True)
class _OnNetwork:
    """One service on one network."""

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


class Reader:
    """Converts successive endpoint tables to desired states, reusing the results for unchanged services."""

    def __init__(self, *, without_ipv6: bool = False) -> None:
        """`without_ipv6`: services have no IPv6 virtual IPs here; their names resolve to IPv4 only."""
        self._services = ServiceReader(lambda service: list(_on_networks(service, without_ipv6=without_ipv6)))
        self._names = NameTable(())

    def read(self, table: EndpointTable) -> DesiredState:
        by_network: dict[str, list[_OnNetwork]] = defaultdict(list)
        for on_networks in self._services.read(table.services):
            for service in on_networks:
                by_network[service.network_id].append(service)
        self._names = names = NameTable(_named_networks(table, by_network), self._names)
        return DesiredState(table, by_network, names)


@dataclass(frozen=True)
class DesiredState:
    table: EndpointTable
    _services: Mapping[str, Sequence[_OnNetwork]]
    """By network."""
    names: NameTable
    return_addresses: Sequence[IPv4Address] | None = None
    """As `sandbox.SandboxSpec.return_addresses`; None if no task needs to see its clients' addresses."""

    def overlay_specs(
        self, node_id: str, attached: Mapping[str, Collection[IPv4Address]]
    ) -> list[OverlaySpec]:
        """The overlays of one node. `attached`: network id -> its containers' addresses."""
        vteps = {node.node_id: vtep_of(node) for node in self.table.nodes.values() if node.node_id != node_id}
        specs = []
        for network in self.table.networks.values():
            vni = networks.vxlan_id(network)
            if not vni:
                continue
            specs.append(
                OverlaySpec(
                    network_id=network.id,
                    vni=vni,
                    port=networks.vxlan_port(network),
                    gateways=frozenset(_gateways(network)),
                    peers=frozenset(self._peers(network, vteps)),
                    mtu=_mtu(network),
                    encrypted=networks.is_encrypted(network),
                    attachments=frozenset(map(mac_of, attached.get(network.id, ()))),
                )
            )
        return specs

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
            VirtualService(served.virtual_ip, caller, _rotated(served.active, caller), served.draining)
            for addresses in (callers, callers6 or {})
            for network_id, caller in addresses.items()
            for service in self._services.get(network_id, ())
            for served in service.served
            if served.virtual_ip.version == caller.version
        ]

    def virtual_ips(self) -> dict[tuple[str, Address], AtAddress]:
        """The service of each virtual IP. The key has the network's id, since networks may overlap."""
        return {
            (network.id, served.virtual_ip): AtAddress(service.named.name, network.spec.name)
            for network in self.table.networks.values()
            for service in self._services.get(network.id, ())
            for served in service.served
        }

    def has(self, network_id: str, node_id: str, address: IPv4Address) -> bool:
        """Whether the table has a container with this address on the given network and node."""
        services = self._services.get(network_id, ())
        return any((node_id, address) == place[:2] for service in services for place in service.places)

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
            for services in self._services.values()
            for service in services
            for node, address in service.draining
            if node == node_id
        }

    def _on_ingress(self, address: IPv4Address, service_id: str) -> _OnNetwork | None:
        """Finds a service on the ingress network by its id, or, without an id, by a task's address."""
        for service in self._services.get(self.table.ingress_id, ()):
            if service.service_id == service_id or (not service_id and address in service.named.members):
                return service
        return None

    def _peers(self, network: pb.Network, vteps: Mapping[str, IPv4Address | None]) -> Iterator[OverlayPeer]:
        """Yields the network's remote containers and, on the ingress network, the other nodes."""
        for service in self._services.get(network.id, ()):
            for node_id, _, mac, addresses in service.places:
                vtep = vteps.get(node_id)
                if vtep is not None:
                    yield from (OverlayPeer(ip, mac, vtep) for ip in addresses)
        if not network.spec.ingress:
            return
        for node in self.table.nodes.values():
            vtep = vteps.get(node.node_id)
            if vtep is not None and node.ingress_address:
                address = IPv4Interface(node.ingress_address).ip
                yield OverlayPeer(address, mac_of(address), vtep)


def _named_networks(table: EndpointTable, services: Mapping[str, Sequence[_OnNetwork]]) -> list[NamedNetwork]:
    """Returns the DNS view of every network except the ingress network."""
    found = []
    for network in table.networks.values():
        if not network.spec.ingress:
            named = sorted(
                (service.named for service in services.get(network.id, ())), key=attrgetter("name")
            )
            stack = network.spec.labels.get(STACK_LABEL, "")
            found.append(
                NamedNetwork(
                    network.id,
                    network.spec.name,
                    tuple(named),
                    stack,
                    network.spec.internal_only,
                    tuple(network.stack_names),
                )
            )
    return found


def _rotated(backends: tuple[Address, ...], caller: Address) -> tuple[Address, ...]:
    """Rotates the backends by caller: each balances on its own, and all would begin with the same backend."""
    offset = int(caller) % len(backends) if backends else 0
    return backends[offset:] + backends[:offset]


def _on_networks(service: pb.ServiceEndpoints, *, without_ipv6: bool) -> Iterator[_OnNetwork]:
    """Yields the service's virtual IPs, tasks and DNS names on each of its networks."""
    reported = {network.network_id: network for network in service.networks}
    tasks: dict[str, list[_Task]] = defaultdict(list)
    for endpoint in service.endpoints:
        for attachment in endpoint.networks:
            addresses = [ipaddress.ip_interface(text).ip for text in attachment.addresses]
            own = next((address for address in addresses if isinstance(address, IPv4Address)), None)
            if own is not None:
                tasks[attachment.network_id].append(
                    _Task(endpoint, own, tuple(addresses), attachment.aliases)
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
        virtual_ips = tuple(ipaddress.ip_interface(text).ip for text in texts if text)
        # Tasks from before an update keep the aliases that it takes away, for as long as they serve.
        # Those of a removed service keep them while they stop: its callers may be removed a moment later.
        holders = named if reported else [*named, *draining]
        aliases = [*network.aliases, *(alias for task in holders for alias in task.aliases)]
        yield _OnNetwork(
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
                is_removed=not reported,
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


def _addresses(tasks: Iterable[_Task], version: int) -> tuple[Address, ...]:
    """The tasks' addresses of that IP version, sorted."""
    return tuple(sorted({a for task in tasks for a in task.addresses if a.version == version}, key=int))


def vtep_of(node: pb.NodeAddress) -> IPv4Address | None:
    """Returns the node's VXLAN tunnel endpoint, or None if its address is not IPv4."""
    try:
        return IPv4Address(node.address)
    except ValueError:
        return None


def _gateways(network: pb.Network) -> Iterator[Interface]:
    for config in networks.ipam_configs(network):
        if config.gateway and config.subnet:
            subnet = ipaddress.ip_network(config.subnet)
            yield ipaddress.ip_interface(f"{config.gateway.partition('/')[0]}/{subnet.prefixlen}")


def _mtu(network: pb.Network) -> int:
    """The containers' MTU if the network's options give the path's, else 0."""
    text = network.spec.driver_configuration.options.get(networks.MTU_OPTION, "")
    if not text.isdecimal() or int(text) < networks.IPV4_MTU_MIN:
        return 0
    # Earlier versions accepted values that leave less.
    least = networks.IPV6_MTU_MIN if network.spec.ipv6_enabled else networks.IPV4_MTU_MIN
    return max(int(text) - networks.overhead_bytes(encrypted=networks.is_encrypted(network)), least)
