"""Properties of a network object: its driver, its subnets, and whether the cluster manages it.

Pure functions of stored objects, for control, the allocator, the dispatcher and all that shows
networks. The option and label names are Docker's.
"""

import functools
import ipaddress
from collections.abc import Iterable
from contextlib import suppress

from swarmlet.api import pb

IPNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network

OVERLAY = "overlay"
BUILTIN_DRIVERS = frozenset({OVERLAY, "bridge", "host", "null", "macvlan", "ipvlan"})
"""All others are plugins."""
LAN_DRIVERS = frozenset({"macvlan", "ipvlan"})
"""Their containers are on the network of their hosts, where they meet those of other nodes."""
CONFIG_ONLY_DRIVER = "null"
PREDEFINED = {"bridge": "bridge", "host": "host", "none": "null"}
"""Names and drivers of the networks that every engine has."""
PREDEFINED_LABEL = "com.docker.swarm.predefined"
VXLAN_IDS_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
HOST_ADDRESSES_MAX = 64
"""How many of its host's addresses a node reports."""
VXLAN_PORT = 4789
"""The default UDP port of the data path."""
VXLAN_PORT_OPTION = "swarmlet.vxlan-port"
"""In a network's driver state: the data path port, if it is not the default."""
NOTICE_PORT = 2379
"""The TCP port for notices of crashed tasks, at each node's own address on the ingress network."""
ENCRYPTED_OPTION = "encrypted"
ENCRYPTED_DATA_PATH_PORT = 4793
"""The UDP port of encrypted networks, which is used only inside ESP."""
WITHOUT_ENCRYPTION = "overlay encryption is not to be had on this node"
UNENCRYPTED_TASKS = f"{WITHOUT_ENCRYPTION}: its tasks are not on overlay networks in the kernel"
MTU_OPTION = "com.docker.network.driver.mtu"
"""For overlays, as in Docker: the MTU of the path between nodes, not that of containers."""
IPV4_MTU_MIN = 68
"""RFC 791."""
IPV6_MTU_MIN = 1280
"""RFC 8200. With less the kernel has no IPv6 on an interface."""
VXLAN_OVERHEAD = 50
"""Bytes of an Ethernet, an IPv4, a UDP and a VXLAN header."""
ENCRYPTION_OVERHEAD = 38
"""How many bytes ESP adds to a packet at most: header, IV, padding, trailer and check value."""
INGRESS_NAME = "ingress"
GATEWAY_BRIDGE = "docker_gwbridge"
"""The engine's network for containers whose other networks do not lead outside."""
ENGINE_DRIVER = "swarmlet"
"""What a node's engine calls the driver of the cluster's networks, which the daemon serves."""
ENGINE_IPAM_DRIVER = "swarmlet-ipam"
"""The engine's name for the IPAM driver of attachable networks."""
ENGINE_IPAM_OPTION = "swarmlet.ipam"
"""In the options of an engine's network that has that driver."""
LEASES_MAX = 500
"""The most address leases of one node: its description lists them, with their containers."""
ENGINE_NETWORK_LABEL = "io.swarmlet.network"
"""On an engine's network: the id of the cluster's network that it stands for."""
ENGINE_NETWORK_OPTION = "swarmlet.network"
"""In the options of an engine's network: the id of the cluster's network that it stands for."""
ENGINE_TASK_OPTION = "swarmlet.task"
"""In the options of a container's endpoint: the task that it belongs to."""
ENGINE_SERVICE_OPTION = "swarmlet.service"
"""In the options of a task's endpoint on the ingress network: the id of its service."""
ENGINE_ROUTER = "router"
"""In place of that id for the router, which alone may open connections on the ingress network."""
NAMES_ONLY_OPTION = "swarmlet.names-only"
"""In the options of a container's endpoint: resolve only the cluster's names, and leave the rest."""
STANDALONE_PREFIX = "guest/"
"""In the endpoint table: begins the service ids of containers that no task made."""
RESOLVER_ADDRESS = "127.0.0.12"
"""The node's DNS server inside every container on a cluster network. The engine forwards queries to it."""
ENGINE_RESOLVER = "127.0.0.11"
"""The engine's DNS server, inside every container that is not only on the default bridge."""
DEFAULT_ADDRESS_POOL = "10.0.0.0/8"
DEFAULT_SUBNET_SIZE = 24
"""Prefix length of the subnets that networks get from the pools."""
DEFAULT_IPAM = "default"
SCOPE_SWARM = "swarm"
SCOPE_LOCAL = "local"
ATTACHED_RUNTIME = "docker"
"""Nodes of this runtime have the networks in their kernel."""
_BLOCKS_REMEMBERED = 10_000
_IPV6_PREFIX_MAX = 94
"""The longest prefix that leaves room for nodes' shares after the addresses of tasks and services."""


def driver_of(spec: pb.NetworkSpec) -> str:
    return spec.driver_configuration.name or OVERLAY


def is_node_local(network: pb.Network) -> bool:
    """Whether each node creates the network on its own, with a driver of its engine."""
    return driver_of(network.spec) != OVERLAY


def is_config_only(network: pb.Network) -> bool:
    """Whether the network is a config-only template on one node's engine. The swarm stores none."""
    return driver_of(network.spec) == CONFIG_ONLY_DRIVER and not is_predefined(network)


def has_cluster_addresses(network: pb.Network) -> bool:
    """Whether the leader gives tasks their addresses, so that no two in the cluster have the same."""
    spec = network.spec
    if driver_of(spec) not in LAN_DRIVERS:
        return not is_node_local(network)
    has_subnet = any(config.subnet for config in spec.ipam_options.configs)
    return has_subnet and spec.ipam_options.driver.name in ("", DEFAULT_IPAM)


def is_predefined(network: pb.Network) -> bool:
    return PREDEFINED_LABEL in network.spec.labels


def is_allocated(network: pb.Network) -> bool:
    """Whether the network is allocated, so that tasks can be attached to it."""
    return is_node_local(network) or bool(network.driver_state.name)


def ipam_configs(network: pb.Network) -> Iterable[pb.IPAMConfig]:
    """Returns the network's allocated address pools or, before allocation, the requested ones."""
    return network.ipam_options.configs or network.spec.ipam_options.configs


def overhead_bytes(*, encrypted: bool) -> int:
    """How much larger a container's packet is on the path between nodes."""
    return VXLAN_OVERHEAD + (ENCRYPTION_OVERHEAD if encrypted else 0)


def subnets_of(network: pb.Network) -> list[IPNetwork]:
    """Returns the subnets that the network reserves in the cluster; none for a node-local network."""
    if is_node_local(network):
        return []
    return [_parse_subnet(config.subnet) for config in ipam_configs(network) if config.subnet]


@functools.lru_cache(maxsize=1 << 14)
def _parse_subnet(text: str) -> IPNetwork:
    """Cached, because each new network is compared with all others."""
    return ipaddress.ip_network(text)


def is_attached(node: pb.Node) -> bool:
    """Whether the node supports the cluster's overlay networks in its kernel."""
    engine = node.description.engine
    return engine.runtime == ATTACHED_RUNTIME and not engine.without_overlays


def data_path_address(node: pb.Node) -> str:
    """Returns the node's address for overlay traffic; empty while its data path interface has none."""
    description = node.description
    return description.data_path.addr if description.HasField("data_path") else node.status.addr


def other_addresses(node: pb.Node) -> list[str]:
    """Returns the addresses, besides that of its data path, that the node's packets may come from."""
    addresses = {node.status.addr, *node.source_addrs, *node.description.host_addresses[:HOST_ADDRESSES_MAX]}
    return sorted(addresses - {"", data_path_address(node)})


def data_path_text(path: pb.DataPath) -> str:
    """Returns the data path as "ADDRESS (INTERFACE)", or only its address; empty if there is none."""
    return f"{path.addr or 'no address'} ({path.interface})" if path.interface else path.addr


def takes_standalone_containers(network: pb.Network) -> bool:
    """Whether standalone containers, which belong to no task, may join the network."""
    return network.spec.attachable and not network.spec.ingress and not is_node_local(network)


def addresses_of(block: pb.NodeShare) -> tuple[str, ...]:
    """Returns the block's addresses that were not released, with their prefix length."""
    addresses = _addresses_in(block.ip_range, block.prefix_length)
    return (
        tuple(address for address in addresses if address not in block.released)
        if block.released
        else addresses
    )


def standalone_addresses(node: pb.Node) -> list[tuple[str, str]]:
    """The networks and addresses of the node's shares and leases, but for the IPv6 addresses of shares."""
    shared = [(share.network_id, address) for share in node.shares for address in addresses_of(share)]
    return shared + [(lease.network_id, lease.address) for lease in node.leases if lease.address]


@functools.lru_cache(maxsize=_BLOCKS_REMEMBERED)
def _addresses_in(ip_range: str, prefix_length: int) -> tuple[str, ...]:
    return tuple(f"{address}/{prefix_length}" for address in ipaddress.ip_network(ip_range))


def ipv6_addresses_of(block: pb.NodeShare, network: pb.Network) -> list[str]:
    """Returns the IPv6 addresses that go with the block, with their prefix length."""
    return [
        f"{address}/{ipaddress.ip_network(config.subnet).prefixlen}"
        for config in ipam_configs(network)
        if (ipv6_subnet := ipv6_range(block, config))
        for address in ipaddress.IPv6Network(ipv6_subnet)
    ]


def ipv6_range(block: pb.NodeShare, config: pb.IPAMConfig) -> str:
    """Returns the IPv6 range that corresponds to a node's IPv4 share, with the same size; empty if none.

    It is at the end of the subnet, which has room for every IPv4 address there; the cluster gives
    addresses to its tasks and services from the beginning of the subnet, or of its range.
    """
    subnet = ipaddress.ip_network(config.subnet)
    if not block.ip_range or subnet.version != 6 or subnet.prefixlen > _IPV6_PREFIX_MAX:
        return ""
    share = ipaddress.IPv4Network(block.ip_range)
    first = int(subnet.broadcast_address) - (1 << 32) + 1 + int(share.network_address)
    ipv6_subnet = ipaddress.IPv6Network((first, 96 + share.prefixlen))
    if config.ip_range:
        allowed_range = ipaddress.IPv6Network(config.ip_range, strict=False)
        last = min(int(allowed_range.broadcast_address), int(allowed_range.network_address) + (1 << 32) - 1)
        if last >= first:
            return ""
    return str(ipv6_subnet)


def host_subnets(nodes: Iterable[pb.Node]) -> set[ipaddress.IPv4Network]:
    """The subnets that these nodes use outside of the swarm's networks."""
    subnets = set()
    for text in {text for node in nodes for text in node.description.engine.subnets}:
        with suppress(ValueError):
            subnets.add(ipaddress.IPv4Network(text))
    return subnets


def overlap(one: IPNetwork, other: IPNetwork) -> bool:
    return one.version == other.version and one.overlaps(other)


def vxlan_id(network: pb.Network) -> int:
    """Returns the network's VXLAN id (VNI); 0 before one is allocated."""
    text = network.driver_state.options.get(VXLAN_IDS_OPTION, "")
    return int(text) if text else 0


def vxlan_port(network: pb.Network) -> int:
    """Returns the UDP port for the network's unencrypted VXLAN packets."""
    return int(network.driver_state.options.get(VXLAN_PORT_OPTION, VXLAN_PORT))


def is_encrypted(network: pb.Network) -> bool:
    """Whether this is an overlay with the option `encrypted`, whatever its value."""
    options = network.spec.driver_configuration.options
    return driver_of(network.spec) == OVERLAY and ENCRYPTED_OPTION in options


def needs_ingress(endpoint: pb.EndpointSpec) -> bool:
    """Whether tasks need the ingress network: for ports of the routing mesh, for routes, or as routers."""
    is_routed = endpoint.is_router or bool(endpoint.routes)
    return is_routed or any(port.publish_mode == pb.PUBLISH_MODE_INGRESS for port in endpoint.ports)


def unused_options(spec: pb.NetworkSpec) -> list[str]:
    """Returns the options that are only stored, as in Docker, where some tools keep their own data."""
    used_options = (ENCRYPTED_OPTION, MTU_OPTION, VXLAN_IDS_OPTION)
    of_overlay = spec.driver_configuration.options if driver_of(spec) == OVERLAY else ()
    return sorted(
        [*(name for name in of_overlay if name not in used_options), *spec.ipam_options.driver.options]
    )


def short_names(specs: Iterable[pb.ServiceSpec]) -> dict[str, set[str]]:
    """Returns the services' aliases and fixed hostnames, by the network as the specs name it."""
    names: dict[str, set[str]] = {}
    for spec in specs:
        hostname = spec.task_template.container_spec.hostname
        fixed = [hostname] if hostname and "{{" not in hostname else []
        for attachment in spec.task_template.networks:
            names.setdefault(attachment.target, set()).update(attachment.aliases, fixed)
    return names
