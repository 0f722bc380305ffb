"""Derives one node's overlays from its desired state: their settings, and where their remote peers are."""

import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface
from weakref import WeakKeyDictionary

from swarmlet.api import networks, pb
from swarmlet.network.desired_state import DesiredState, NetworkReader, ServiceOnNetwork
from swarmlet.network.overlay_spec import Interface, OverlayPeer, OverlaySpec, mac_of


class OverlayReader:
    """Converts successive desired states to overlay specs, and reuses what has not changed."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._use_nodes({})

    def read(self, desired: DesiredState) -> list[OverlaySpec]:
        """Returns the specs of the node's overlays, without their attachments."""
        if desired.table.nodes != self._nodes:
            self._use_nodes(desired.table.nodes)
        return self._networks.read(desired.table, desired.services)

    def _use_nodes(self, nodes: Mapping[str, pb.NodeAddress]) -> None:
        """Records the nodes' addresses, and drops all that was derived from earlier ones."""
        self._nodes = dict(nodes)
        others = (node for node in nodes.values() if node.node_id != self._node_id)
        self._vteps = {node.node_id: vtep for node in others if (vtep := vtep_of(node)) is not None}
        self._node_peers = frozenset(self._nodes_on_ingress())
        self._peers: WeakKeyDictionary[ServiceOnNetwork, frozenset[OverlayPeer]] = WeakKeyDictionary()
        self._networks = NetworkReader[OverlaySpec](self._spec)

    def _spec(self, network: pb.Network, services: Sequence[ServiceOnNetwork]) -> OverlaySpec | None:
        vni = networks.vxlan_id(network)
        if not vni:
            return None
        nodes = self._node_peers if network.spec.ingress else frozenset()
        return OverlaySpec(
            network_id=network.id,
            vni=vni,
            port=networks.vxlan_port(network),
            gateways=frozenset(_gateways(network)),
            peers=nodes.union(*map(self._remote_tasks, services)),
            mtu=_mtu(network),
            encrypted=networks.is_encrypted(network),
        )

    def _remote_tasks(self, service: ServiceOnNetwork) -> frozenset[OverlayPeer]:
        if service not in self._peers:
            self._peers[service] = frozenset(
                OverlayPeer(address, mac, self._vteps[node_id])
                for node_id, _, mac, addresses in service.places
                if node_id in self._vteps
                for address in addresses
            )
        return self._peers[service]

    def _nodes_on_ingress(self) -> Iterator[OverlayPeer]:
        for node in self._nodes.values():
            if node.node_id in self._vteps and node.ingress_address:
                address = IPv4Interface(node.ingress_address).ip
                yield OverlayPeer(address, mac_of(address), self._vteps[node.node_id])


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
