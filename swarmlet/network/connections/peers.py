"""Compares two endpoint tables, to find the peers whose connections must be reset or checked. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_interface

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable

type _NetworkAddress = tuple[str, str]
"""A network's id, and an address on it with its prefix length."""


@dataclass
class Peers:
    """The packed IP addresses of connections' remote ends, grouped by what has happened to them."""

    lost_servers: set[bytes] = field(default_factory=set)
    lost_callers: set[bytes] = field(default_factory=set)
    returned: set[bytes] = field(default_factory=set)
    """They answer again, and may have reset their own ends meanwhile."""

    @property
    def addresses(self) -> set[bytes]:
        return self.lost_servers | self.lost_callers | self.returned


def changed_peers(before: EndpointTable, after: EndpointTable, node_id: str) -> Mapping[str, Peers]:
    """Returns, by network id, the peers that have ended, been lost or come back between two tables."""
    peers_by_network: dict[str, Peers] = defaultdict(Peers)
    for network_id, address in _packed(_ended_addresses(before, after)):
        peers_by_network[network_id].lost_servers.add(address)
        peers_by_network[network_id].lost_callers.add(address)
    old, new = before.verdicts, after.verdicts
    if old == new:
        return peers_by_network
    servers, callers = new.lost_servers - old.lost_servers, new.lost_callers - old.lost_callers
    returned = {peer_id for peer_id, count in new.returns.items() if count != old.returns.get(peer_id)}
    if not (servers or callers or returned):
        return peers_by_network
    for owner_id, its_node_id, network_addresses in _members(after):
        is_back = its_node_id != node_id and not returned.isdisjoint((its_node_id, node_id))
        if not (is_back or owner_id in servers or owner_id in callers):
            continue
        for network_id, address in _packed(network_addresses):
            if owner_id in servers:
                peers_by_network[network_id].lost_servers.add(address)
            if owner_id in callers:
                peers_by_network[network_id].lost_callers.add(address)
            if is_back:
                peers_by_network[network_id].returned.add(address)
    return peers_by_network


def on_networks(peers: Mapping[str, Peers], network_ids: Iterable[str]) -> Peers:
    """Returns the peers of a namespace that is on these networks."""
    merged = Peers()
    for on_network in filter(None, map(peers.get, network_ids)):
        merged.lost_servers |= on_network.lost_servers
        merged.lost_callers |= on_network.lost_callers
        merged.returned |= on_network.returned
    return merged


def _ended_addresses(before: EndpointTable, after: EndpointTable) -> Iterator[_NetworkAddress]:
    """Yields the addresses of the tasks and nodes that have left the table, even if they are reused."""
    now = {service.service_id: service for service in after.services}
    for service in before.services:
        present = now.get(service.service_id)
        if present is not service:
            staying = {task.task_id for task in present.endpoints} if present else ()
            for task in service.endpoints:
                if task.task_id not in staying:
                    yield from _network_addresses(task)
    for node in before.nodes.values():
        if node.node_id not in after.nodes and node.ingress_address:
            yield before.ingress_id, node.ingress_address


def _members(table: EndpointTable) -> Iterator[tuple[str, str, Iterable[_NetworkAddress]]]:
    """Yields the id, the node's id and the addresses of every task and node in the table."""
    for service in table.services:
        for task in service.endpoints:
            yield task.task_id, task.node_id, _network_addresses(task)
    ingress_id = table.ingress_id
    for node in table.nodes.values():
        if node.ingress_address:
            yield node.node_id, node.node_id, [(ingress_id, node.ingress_address)]


def _network_addresses(task: pb.TaskEndpoint) -> Iterator[_NetworkAddress]:
    for network in task.networks:
        for text in network.addresses:
            yield network.network_id, text


def _packed(addresses: Iterable[_NetworkAddress]) -> Iterator[tuple[str, bytes]]:
    """Converts the addresses to bytes, and keeps their network ids."""
    return ((network_id, ip_interface(text).ip.packed) for network_id, text in addresses)
