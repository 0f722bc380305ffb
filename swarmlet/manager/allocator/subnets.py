"""Allocates a network's VXLAN id, subnets and gateways.

Called by the allocator. Subnets that the user left open come from the cluster's pools,
the lowest free one outside of the nodes' networks; the ingress network gets a larger one, from the
end of the first pool, because every published task of the cluster has an address on it.
IPv6 subnets come from a prefix of the cluster's own (RFC 4193).
"""

import hashlib
import ipaddress
import itertools
from collections.abc import Collection, Iterable
from contextlib import suppress

from swarmlet.api import networks, pb
from swarmlet.api.networks import IPNetwork
from swarmlet.control.validation.network_spec import POOL_OVERLAPS
from swarmlet.manager.allocator import AllocationError
from swarmlet.manager.allocator.pools import first_address, free_subnet

VNI_FIRST = 4096
"""Docker's; lower ones are often used by other equipment."""
VNI_LAST = (1 << 24) - 1
INGRESS_PREFIX = 16
INGRESS_BLOCK_BITS = 4
"""The ingress network takes at most 1/16 of its pool."""
CLOUD_PREFIX = 16
"""The usual size of a cloud network."""
FIRST_CLOUD_NETWORK = ipaddress.IPv4Network("10.0.0.0/16")
NEXT_CLOUD_NETWORKS = tuple(
    ipaddress.summarize_address_range(
        ipaddress.IPv4Address("10.1.0.0"), ipaddress.IPv4Address("10.56.255.255")
    )
)
"""Where people with the first cloud network put their next ones. Overlays then begin at 10.57.0.0."""
ULA_SUBNET_PREFIX = 64
NO_IPV4_SUBNET = (
    "could not find an available, non-overlapping IPv4 address pool "
    "among the defaults to assign to the network"
)


def allocated_network(
    network: pb.Network,
    others: Collection[pb.Network],
    cluster: pb.Cluster | None,
    nodes: Iterable[pb.Node] = (),
) -> pb.Network:
    """A copy of the network with its VXLAN id and subnets. Raises AllocationError."""
    cluster = cluster or pb.Cluster()
    changed = pb.Network()
    changed.CopyFrom(network)
    changed.driver_state.name = networks.driver_of(network.spec)
    changed.driver_state.options.update(network.spec.driver_configuration.options)
    requested = network.spec.driver_configuration.options.get(networks.VXLAN_IDS_OPTION)
    changed.driver_state.options[networks.VXLAN_IDS_OPTION] = requested or str(_free_vni(others))
    if cluster.data_path_port not in (0, networks.VXLAN_PORT):
        changed.driver_state.options[networks.VXLAN_PORT_OPTION] = str(cluster.data_path_port)
    changed.ipam_options.driver.name = networks.DEFAULT_IPAM
    used = [subnet for other in others for subnet in networks.subnets_of(other)]
    subnet_configs = [config for config in network.spec.ipam_options.configs if config.subnet]
    requested_for = [ipaddress.ip_network(config.subnet) for config in subnet_configs]
    _check_subnets(requested_for, filter(networks.is_allocated, others))
    families = {subnet.version for subnet in requested_for}
    used.extend(requested_for)
    if 4 not in families:
        _add_subnet(changed, _free_ipv4_subnet(network, used, cluster, _nearby_subnets(nodes, cluster)), used)
    for config in subnet_configs:
        changed.ipam_options.configs.add().CopyFrom(config)
    if network.spec.ipv6_enabled and 6 not in families:
        _add_subnet(changed, _free_ipv6_subnet(network, used, cluster), used)
    for config in changed.ipam_options.configs:
        config.gateway = config.gateway or first_address(ipaddress.ip_network(config.subnet))
        changed.next_places.append(0)
    return changed


def _check_subnets(requested_for: Iterable[IPNetwork], others: Iterable[pb.Network]) -> None:
    """Raises AllocationError if a subnet overlaps another network's.

    Control refuses a subnet that is taken, but not one that another network is just being given.
    """
    for subnet, other in itertools.product(requested_for, others):
        if any(networks.overlap(subnet, taken) for taken in networks.subnets_of(other)):
            raise AllocationError(f"{POOL_OVERLAPS} (that of network {other.spec.name})")


def _add_subnet(network: pb.Network, subnet: IPNetwork, used: list[IPNetwork]) -> None:
    network.ipam_options.configs.add(subnet=str(subnet))
    used.append(subnet)


def _free_vni(others: Iterable[pb.Network]) -> int:
    """Returns a free VXLAN id: the one after the highest, to delay reuse, or else the lowest free one."""
    taken = {networks.vxlan_id(other) for other in others}
    following = max(taken | {VNI_FIRST - 1}) + 1
    if VNI_FIRST <= following <= VNI_LAST:
        return following
    free = next((vni for vni in range(VNI_FIRST, VNI_LAST + 1) if vni not in taken), 0)
    if not free:
        raise AllocationError("no VXLAN id is left for the network")
    return free


def _nearby_subnets(nodes: Iterable[pb.Node], cluster: pb.Cluster) -> set[ipaddress.IPv4Network]:
    """Returns the nodes' own subnets and, with the default pool, the cloud networks around their addresses.

    A cloud server has a route only to its own subnet, and reaches the others through its gateway.
    """
    with_overlays = [node for node in nodes if node.description.engine.subnets]
    own_subnets = networks.host_subnets(with_overlays)
    if list(cluster.default_addr_pool) not in ([], [networks.DEFAULT_ADDRESS_POOL]):
        return own_subnets
    cloud_networks = set()
    for node in with_overlays:
        for address in {node.status.addr, *node.description.host_addresses}:
            with suppress(ValueError):
                cloud_networks.add(ipaddress.IPv4Network((address, CLOUD_PREFIX), strict=False))
    if FIRST_CLOUD_NETWORK in cloud_networks:
        cloud_networks.update(NEXT_CLOUD_NETWORKS)
    return own_subnets | cloud_networks


def _free_ipv4_subnet(
    network: pb.Network, used: list[IPNetwork], cluster: pb.Cluster, host_subnets: Collection[IPNetwork]
) -> IPNetwork:
    """Returns the first free IPv4 subnet.

    If the hosts' subnets leave no room, the largest give way first: a VPN may route a whole pool.
    """
    for shortest in [*sorted({subnet.prefixlen for subnet in host_subnets}), 33]:
        avoided = [*used, *(subnet for subnet in host_subnets if subnet.prefixlen >= shortest)]
        if (free_network := _first_free(network, avoided, cluster)) is not None:
            return free_network
    raise AllocationError(NO_IPV4_SUBNET)


def _first_free(network: pb.Network, used: list[IPNetwork], cluster: pb.Cluster) -> IPNetwork | None:
    """Returns the first free subnet of the cluster's pools. Ingress prefers a larger one at the end."""
    size = cluster.subnet_size or networks.DEFAULT_SUBNET_SIZE
    texts = cluster.default_addr_pool or [networks.DEFAULT_ADDRESS_POOL]
    pools = [ipaddress.ip_network(text) for text in texts]
    if network.spec.ingress:
        large = min(size, max(INGRESS_PREFIX, pools[0].prefixlen + INGRESS_BLOCK_BITS))
        last_one = ipaddress.ip_network((int(pools[0].broadcast_address), large), strict=False)
        if not any(networks.overlap(last_one, other) for other in used):
            return last_one
    return next((subnet for pool in pools if (subnet := free_subnet(pool, size, used)) is not None), None)


def _free_ipv6_subnet(network: pb.Network, used: list[IPNetwork], cluster: pb.Cluster) -> IPNetwork:
    global_id = int.from_bytes(b"\xfd" + hashlib.sha256(cluster.id.encode()).digest()[:5])
    pool = ipaddress.IPv6Network((global_id << 80, 48))
    subnet = free_subnet(pool, ULA_SUBNET_PREFIX, used)
    if subnet is None:
        raise AllocationError(
            f"no IPv6 subnet is left in {pool} for network {network.spec.name}: specify one"
        )
    return subnet
