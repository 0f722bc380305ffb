"""Defaults and validation of a network's spec, as far as they do not depend on the cluster.

The rules and their words are SwarmKit's (manager/controlapi/network.go) and, where SwarmKit leaves
them to its allocator, the Docker Engine's; all are checked before a network is stored.
"""

import ipaddress
import re
from itertools import combinations

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument, PermissionDenied
from swarmlet.api.networks import IPNetwork
from swarmlet.control.validation.service_spec import validate_name

PREFIX_MAX = {4: 30, 6: 126}
"""Smaller subnets have no room for a gateway and a task."""
CONFIGS_MAX = 64
SPEC_BYTES_MAX = 16 << 10
"""Limited because every task on the network has a copy."""
POOL_OVERLAPS = "Pool overlaps with other one on this address space"
VXLAN_IDS = range(1, 1 << 24)
NO_ENCRYPTION = ("0", "disable", "disabled", "f", "false", "n", "never", "no", "none", "null", "off")
"""Values of the option `encrypted` that may be meant as no."""

_VXLAN_ID = re.compile(r"[0-9]{1,9}")
_MTU = re.compile(r"[0-9]{1,5}")
_CIDR = re.compile(r"[0-9a-fA-F.:]+/[0-9]+")


def fill_network_defaults(spec: pb.NetworkSpec) -> None:
    if not spec.driver_configuration.name:
        spec.driver_configuration.name = networks.OVERLAY
    if not spec.ipam_options.driver.name:
        spec.ipam_options.driver.name = networks.DEFAULT_IPAM
    if not spec.scope:
        spec.scope = networks.SCOPE_SWARM


def make_canonical(spec: pb.NetworkSpec) -> None:
    """Writes the VXLAN id and every address of a valid spec in one canonical form."""
    options = spec.driver_configuration.options
    if networks.VXLAN_IDS_OPTION in options:
        options[networks.VXLAN_IDS_OPTION] = str(int(options[networks.VXLAN_IDS_OPTION]))
    for config in spec.ipam_options.configs:
        if not config.subnet:
            continue
        config.subnet = str(ipaddress.ip_network(config.subnet))
        if config.ip_range:
            config.ip_range = str(ipaddress.ip_network(config.ip_range, strict=False))
        if config.gateway:
            config.gateway = str(ipaddress.ip_address(config.gateway))
        for name, text in list(config.auxiliary_addresses.items()):
            config.auxiliary_addresses[name] = str(ipaddress.ip_address(text))


def differences(requested: pb.NetworkSpec, current: pb.NetworkSpec) -> list[str]:
    """The names of the fields in which an existing network differs from the requested one.

    The network's own name is not compared.
    """
    desired = pb.NetworkSpec()
    desired.CopyFrom(requested)
    fill_network_defaults(desired)
    try:
        make_canonical(desired)
    except ValueError:
        pass  # an invalid address, which the network does not have
    names = {field.name for field in pb.NetworkSpec.DESCRIPTOR.fields} - {"name"}
    return sorted(name for name in names if getattr(desired, name) != getattr(current, name))


def validate_network_spec(spec: pb.NetworkSpec) -> None:
    """Validates a spec that has its defaults filled in. Raises InvalidArgument or PermissionDenied."""
    if spec.ByteSize() > SPEC_BYTES_MAX:
        raise InvalidArgument(f"the network's spec is larger than {SPEC_BYTES_MAX} bytes: use shorter labels")
    driver = networks.driver_of(spec)
    if spec.ingress and driver != networks.OVERLAY:
        raise InvalidArgument("only overlay driver is currently supported for ingress network")
    if spec.ingress and spec.attachable:
        raise InvalidArgument("ingress network cannot be attachable")
    if spec.name in networks.PREDEFINED:
        raise PermissionDenied(f"operation is not permitted on predefined {spec.name} network")
    validate_name(spec.name)
    if networks.PREDEFINED_LABEL in spec.labels:
        raise PermissionDenied(
            f"label {networks.PREDEFINED_LABEL} is for internally created predefined networks "
            "and cannot be applied by users"
        )
    _validate_driver(spec, driver)
    if spec.scope != networks.SCOPE_SWARM:
        raise InvalidArgument(f'invalid scope "{spec.scope}": networks of a swarm have the scope swarm')
    _validate_ipam(spec)
    if spec.config_from.network:
        _validate_config_from(spec, driver)


def check_overlay_options(spec: pb.NetworkSpec) -> None:
    """Raises InvalidArgument for a misspelt option that would leave a new network unencrypted."""
    if networks.driver_of(spec) != networks.OVERLAY:
        return
    for name in spec.driver_configuration.options:
        if name != networks.ENCRYPTED_OPTION and name.strip().lower().startswith("encr"):
            raise InvalidArgument(f'unknown option "{name}": use "--opt encrypted" to encrypt the network')


def encryption_warnings(spec: pb.NetworkSpec) -> list[str]:
    """Returns a warning for an option like `encrypted=false`, which encrypts an overlay, as in Docker."""
    value = spec.driver_configuration.options.get(networks.ENCRYPTED_OPTION, "")
    if networks.driver_of(spec) != networks.OVERLAY or value.strip().lower() not in NO_ENCRYPTION:
        return []
    return [
        f"encrypted={value} encrypts the network, as in Docker, so its nodes need UDP port "
        f"{networks.ENCRYPTED_DATA_PATH_PORT}: leave the option out for a network that is not encrypted"
    ]


def _validate_driver(spec: pb.NetworkSpec, driver: str) -> None:
    if driver in ("host", "null"):
        raise PermissionDenied(f'only one instance of "{driver}" network is allowed')
    text = spec.driver_configuration.options.get(networks.VXLAN_IDS_OPTION)
    if text is not None and not (_VXLAN_ID.fullmatch(text) and int(text) in VXLAN_IDS):
        raise InvalidArgument(f"invalid vxlan id value {text}: use a number from 1 to {VXLAN_IDS[-1]}")
    if spec.ingress and networks.ENCRYPTED_OPTION in spec.driver_configuration.options:
        # Nodes without overlays take part by proxies, which do not encrypt.
        raise InvalidArgument("ingress network cannot be encrypted: leave the option encrypted out")
    if spec.ingress and spec.ipv6_enabled:
        raise InvalidArgument("ingress network cannot have IPv6: leave --ipv6 out")
    mtu = spec.driver_configuration.options.get(networks.MTU_OPTION)
    if driver == networks.OVERLAY and mtu and not _MTU.fullmatch(mtu):
        raise InvalidArgument(f'invalid value "{mtu}" of option {networks.MTU_OPTION}: use a number of bytes')
    family, least = ("IPv6", networks.IPV6_MTU_MIN) if spec.ipv6_enabled else ("IPv4", networks.IPV4_MTU_MIN)
    overhead = networks.overhead_bytes(
        encrypted=networks.ENCRYPTED_OPTION in spec.driver_configuration.options
    )
    if driver == networks.OVERLAY and mtu and 0 < int(mtu) < least + overhead:
        raise InvalidArgument(
            f"invalid value {mtu} of option {networks.MTU_OPTION}: use at least {least + overhead}; "
            f"{family} requires an MTU of at least {least}, and the overlay takes {overhead} bytes"
        )


def _validate_config_from(spec: pb.NetworkSpec, driver: str) -> None:
    if driver == networks.OVERLAY:
        raise InvalidArgument(
            "an overlay network has one configuration for all nodes: use --config-from with the driver "
            "macvlan, ipvlan or bridge"
        )
    ipam = spec.ipam_options
    has_ipam = ipam.driver.name != networks.DEFAULT_IPAM or ipam.driver.options
    if has_ipam or spec.ipv6_enabled or any(config.subnet for config in ipam.configs):
        raise InvalidArgument(
            "user specified configurations are not supported if the network depends on a "
            "configuration network"
        )
    if spec.driver_configuration.options:
        raise InvalidArgument(
            "network driver options are not supported if the network depends on a configuration network"
        )


def _validate_ipam(spec: pb.NetworkSpec) -> None:
    ipam = spec.ipam_options
    if ipam.driver.name != networks.DEFAULT_IPAM and networks.driver_of(spec) == networks.OVERLAY:
        raise InvalidArgument(
            f'error during lookup of plugin {ipam.driver.name}: only "default" is supported for IPAM '
            "of overlay networks"
        )
    if len(ipam.configs) > CONFIGS_MAX:
        raise InvalidArgument(f"ipam configuration: more than {CONFIGS_MAX} subnets")
    subnets = []
    for config in ipam.configs:
        if not config.subnet:
            if config.ip_range or config.gateway or config.auxiliary_addresses:
                raise InvalidArgument(
                    "ipam configuration: a gateway, an ip range or an auxiliary address needs a subnet"
                )
            continue
        subnet = _parse_subnet(config.subnet)
        if subnet.version == 6 and not spec.ipv6_enabled:
            raise InvalidArgument(
                f"ipam configuration: subnet {subnet} is IPv6, which is not enabled for the network (--ipv6)"
            )
        _validate_within(config, subnet)
        subnets.append(subnet)
    if any(networks.overlap(one, other) for one, other in combinations(subnets, 2)):
        raise InvalidArgument(POOL_OVERLAPS)


def _parse_subnet(text: str) -> IPNetwork:
    """Parses a subnet in CIDR notation. Raises InvalidArgument if a network cannot use it."""
    subnet = _parse_cidr(text, "subnet")
    if subnet.network_address != ipaddress.ip_interface(text).ip:
        raise InvalidArgument(f"ipam configuration: invalid subnet {text}: it should be {subnet}")
    if subnet.prefixlen > PREFIX_MAX[subnet.version]:
        raise InvalidArgument(
            f"ipam configuration: subnet {text} is too small for a gateway and a task: "
            f"use /{PREFIX_MAX[subnet.version]} or a larger subnet"
        )
    if subnet.is_multicast or subnet.is_loopback or subnet.is_unspecified or subnet.prefixlen == 0:
        raise InvalidArgument(
            f"ipam configuration: subnet {text} cannot be used for a network: choose a private range"
        )
    return subnet


def _parse_cidr(text: str, field_name: str) -> IPNetwork:
    """Parses ADDRESS/LENGTH; Python would also accept a mask or a zone. Raises InvalidArgument."""
    try:
        if not _CIDR.fullmatch(text):
            raise ValueError
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise InvalidArgument(
            f"invalid network config:\ninvalid {field_name} {text}: invalid CIDR block notation"
        ) from None


def _validate_within(config: pb.IPAMConfig, subnet: IPNetwork) -> None:
    """Raises InvalidArgument unless the subnet contains the range, gateway and auxiliary addresses."""
    if config.ip_range:
        ip_range = _parse_cidr(config.ip_range, "range")
        if not networks.overlap(subnet, ip_range) or ip_range.prefixlen < subnet.prefixlen:
            raise InvalidArgument(
                f"ipam configuration: subnet {subnet} does not contain range {config.ip_range}"
            )
    addresses = [("gateway", config.gateway)] if config.gateway else []
    addresses += [("reserved ip", address) for address in config.auxiliary_addresses.values()]
    for field_name, text in addresses:
        try:
            # Refuses a zone, which Python would accept.
            address = ipaddress.ip_address(text.replace("%", " "))
        except ValueError:
            raise InvalidArgument(f"ipam configuration: invalid {field_name} {text}") from None
        ends = (subnet.network_address, subnet.broadcast_address) if subnet.version == 4 else ()
        if address not in subnet or address in ends:
            raise InvalidArgument(f"ipam configuration: subnet {subnet} does not contain {field_name} {text}")
