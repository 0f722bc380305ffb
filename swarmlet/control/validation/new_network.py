"""Checks a new network against the cluster's other networks and its nodes' plugins."""

from swarmlet.api import networks, pb
from swarmlet.api.errors import AlreadyExists, InvalidArgument
from swarmlet.control.validation.network_spec import POOL_OVERLAPS, check_overlay_options
from swarmlet.store.tables import Tables


def check_new_network(view: Tables, network: pb.Network) -> None:
    """Raises AlreadyExists or InvalidArgument for a network that cannot be added to the others."""
    if view.networks.by_name(network.spec.name) is not None:
        raise AlreadyExists(f"network with name {network.spec.name} already exists")
    current = view.ingress_network() if network.spec.ingress else None
    if current is not None:
        raise AlreadyExists(f"ingress network ({current.id}) is already present")
    check_overlay_options(network.spec)
    _check_plugins(view, network.spec)
    _check_pools(view, network)


def _check_pools(view: Tables, network: pb.Network) -> None:
    """Raises InvalidArgument for a subnet or a VXLAN id that another network has."""
    vni = network.spec.driver_configuration.options.get(networks.VXLAN_IDS_OPTION, "")
    requested = networks.subnets_of(network)
    if not vni and not requested:
        return
    for other in view.networks:
        taken = networks.subnets_of(other)
        if any(networks.overlap(one, another) for one in requested for another in taken):
            raise InvalidArgument(f"{POOL_OVERLAPS} (that of network {other.spec.name})")
        options = (other.spec.driver_configuration.options, other.driver_state.options)
        if vni and any(vni == held.get(networks.VXLAN_IDS_OPTION) for held in options):
            raise InvalidArgument(
                f"vxlan id {vni} is in use by network {other.spec.name}: "
                "choose another id, or leave the option out"
            )


def _check_plugins(view: Tables, spec: pb.NetworkSpec) -> None:
    """Raises unless some node has the network's driver."""
    driver = networks.driver_of(spec)
    if driver not in networks.BUILTIN_DRIVERS:
        plugins = (plugin for node in view.nodes for plugin in node.description.engine.plugins)
        installed = {plugin.name.removesuffix(":latest") for plugin in plugins if plugin.type == "Network"}
        if driver.removesuffix(":latest") not in installed - {networks.ENGINE_DRIVER}:
            raise InvalidArgument(
                f'could not find plugin {driver}: plugin "{driver}" not found on any node; install it, '
                "or use overlay, bridge, macvlan or ipvlan"
            )
