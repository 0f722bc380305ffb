"""The desired state of the cluster's networks, which a diagnosis compares with the nodes' reports. Pure."""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from swarmlet.api import networks, pb, taskstate
from swarmlet.control.base import cooperatively
from swarmlet.rules.services.port_targets import mesh_ports
from swarmlet.store.tables import Tables


class NetworkIP(NamedTuple):
    """The address of a task or container on a network."""

    network_id: str
    ip: str
    """The address without a prefix length."""


@dataclass(frozen=True)
class AddressOwner:
    """The owner of a network address: a task, a container, or a node's ingress endpoint."""

    name: str
    """The task's name, the container's, or "the ingress of NODE"."""
    node_id: str
    service_id: str = ""
    service_name: str = ""
    is_running: bool = True
    """Whether it runs and is to keep running."""
    names: frozenset[str] = frozenset()
    """The DNS names of a container without a task, in lower case."""


@dataclass(frozen=True)
class NamedService:
    name: str
    aliases: frozenset[str]
    virtual_ips: frozenset[str]


@dataclass(frozen=True)
class Published:
    """The published ports of a service with a task that takes connections."""

    name: str
    ports: Sequence[pb.PortConfig]
    """The ports that every node publishes."""


@dataclass(frozen=True)
class NetworkState:
    nodes: Mapping[str, pb.Node] = field(default_factory=dict)
    networks: Mapping[str, pb.Network] = field(default_factory=dict)
    residents: Mapping[NetworkIP, AddressOwner] = field(default_factory=dict)
    """The owner of each address, without tasks that have ended."""
    services: Mapping[str, NamedService] = field(default_factory=dict)
    published: Mapping[str, Published] = field(default_factory=dict)
    """By service; empty if the diagnosis is not about ports, which some nodes report all the same."""

    @cached_property
    def by_node(self) -> Mapping[str, Sequence[NetworkIP]]:
        """The addresses in use on each node, by node id."""
        addresses_by_node: dict[str, list[NetworkIP]] = defaultdict(list)
        for address, resident in self.residents.items():
            addresses_by_node[resident.node_id].append(address)
        return addresses_by_node

    @cached_property
    def by_name(self) -> Mapping[str, frozenset[str]]:
        """The addresses of services' names and aliases, and of containers' own names, on any network.

        Names are in lower case; a service's name also has the addresses of its tasks.
        """
        addresses_by_name: dict[str, set[str]] = defaultdict(set)
        of_service = {i: {s.name.lower(), *s.aliases} for i, s in self.services.items()}
        for service_id, service in self.services.items():
            for name in of_service[service_id]:
                addresses_by_name[name] |= service.virtual_ips
        for address, resident in self.residents.items():
            for name in of_service.get(resident.service_id, resident.names):
                addresses_by_name[name].add(address.ip)
        return {name: frozenset(addresses) for name, addresses in addresses_by_name.items()}

    @cached_property
    def served(self) -> Set[tuple[str, str]]:
        """The (service, network) pairs for which the service has a running task on the network."""
        return {(r.service_id, address.network_id) for address, r in self.residents.items() if r.is_running}

    def hostname(self, node_id: str) -> str:
        node = self.nodes.get(node_id)
        return node.description.hostname or node_id if node is not None else node_id

    def address(self, node_id: str) -> str:
        """Returns the node's data path address; empty for an unknown node."""
        node = self.nodes.get(node_id)
        return networks.data_path_address(node) if node is not None else ""


async def read_facts(view: Tables, network_ids: Sequence[str], service_id: str = "") -> NetworkState:
    """Reads the desired state of these networks, and of the ingress network, which connects all nodes.

    Includes the published ports of `service_id`. Without one, includes those of all services if the ingress
    network is among `network_ids` or does not exist.
    """
    ingress = [network.id for network in view.networks.find("ingress", True)]
    desired = list(dict.fromkeys((*network_ids, *ingress)))
    chosen_networks = [network for network in (view.networks.get(i) for i in desired) if network is not None]
    residents: dict[NetworkIP, AddressOwner] = {}
    services: dict[str, NamedService] = {}
    for node in view.nodes:
        for address in node.ingress.addresses:
            hostname = node.description.hostname or node.id
            resident = AddressOwner(f"the ingress of {hostname}", node.id)
            residents[NetworkIP(node.ingress.network.id, _without_prefix_length(address))] = resident
        for standalone in node.description.guests:
            names = frozenset(name.lower() for name in (standalone.name, *standalone.aliases))
            name = f"container {standalone.name or standalone.container_id[:12]}"
            for address in filter(None, (standalone.address, standalone.address6)):
                residents[NetworkIP(standalone.network_id, _without_prefix_length(address))] = AddressOwner(
                    name, node.id, names=names
                )
    # A container looks a name up on all of its networks, not only on those that are diagnosed.
    for network in list(view.networks) if network_ids else chosen_networks:
        async for task in cooperatively(view.tasks.find("network", network.id)):
            is_running = taskstate.is_running(task) and not task.one_off
            resident = AddressOwner(task.name, task.node_id, task.service_id, task.service_name, is_running)
            for attachment in task.networks_attachments:
                for address in attachment.addresses:
                    residents[NetworkIP(attachment.network.id, _without_prefix_length(address))] = resident
            service = view.services.get(task.service_id)
            if service is not None and service.id not in services:
                services[service.id] = _names_and_virtual_ips(service)
    includes_ports = service_id or not ingress or ingress[0] in network_ids
    published = read_published(view, service_id) if includes_ports else {}
    nodes = {node.id: node for node in view.nodes}
    return NetworkState(nodes, {n.id: n for n in chosen_networks}, residents, services, published)


def read_published(view: Tables, service_id: str = "") -> Mapping[str, Published]:
    """The published ports of all services, or of one."""
    one = view.services.get(service_id)
    services = view.services if not service_id else [one] if one is not None else []
    return {
        service.id: Published(service.spec.name, mesh_ports(service.endpoint.ports))
        for service in services
        if service.endpoint.ports and any(map(taskstate.is_running, view.tasks.find("service", service.id)))
    }


def _names_and_virtual_ips(service: pb.Service) -> NamedService:
    attachments = service.spec.task_template.networks
    return NamedService(
        service.spec.name,
        frozenset(alias.lower() for attachment in attachments for alias in attachment.aliases),
        frozenset(_without_prefix_length(ip.addr) for ip in service.endpoint.virtual_ips),
    )


def _without_prefix_length(address: str) -> str:
    return address.partition("/")[0]
