"""A network as Docker's own network API shows it, which is not how swarm objects are shown.

For `network inspect` and the Engine API. Only what the cluster knows: of nodes' containers those that
joined an attachable network without being tasks.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.api import networks, pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.taskstate import is_terminal


def network_resource(network: pb.Network, nodes: Iterable[pb.Node] = ()) -> dict[str, Any]:
    """Returns the network as Docker's API shows it, with the standalone containers of `nodes`."""
    standalone_containers = [
        guest for node in nodes for guest in node.description.guests if guest.network_id == network.id
    ]
    spec = network.spec
    state = network.driver_state if network.driver_state.name else spec.driver_configuration
    options = dict(sorted({**spec.driver_configuration.options, **state.options}.items()))
    return {
        "Name": spec.name,
        "Id": network.id,
        "Created": to_docker(network).get("CreatedAt", "0001-01-01T00:00:00Z"),
        "Scope": spec.scope or networks.SCOPE_SWARM,
        "Driver": networks.driver_of(spec),
        "EnableIPv4": True,
        "EnableIPv6": spec.ipv6_enabled,
        "IPAM": {
            "Driver": spec.ipam_options.driver.name or networks.DEFAULT_IPAM,
            "Options": dict(spec.ipam_options.driver.options) or None,
            "Config": [to_docker(config) for config in networks.ipam_configs(network)],
        },
        "Internal": spec.internal_only,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": spec.config_from.network},
        "ConfigOnly": networks.is_config_only(network),
        "Containers": {
            standalone.container_id or f"ep-{standalone.endpoint_id}": _container_resource(standalone)
            for standalone in standalone_containers
        }
        or None,
        "Options": options or None,
        "Labels": dict(sorted(spec.labels.items())) or None,
    }


def network_services(
    network: pb.Network, services: Iterable[pb.Service], tasks: Iterable[pb.Task]
) -> dict[str, Any]:
    """Returns the network's services with their virtual IPs and tasks, as in Docker's verbose inspect."""
    entries_by_name: dict[str, Any] = {}
    for service in services:
        vips = [vip.addr for vip in service.endpoint.virtual_ips if vip.network_id == network.id]
        if vips or any(a.target == network.id for a in service.spec.task_template.networks):
            address = vips[0].partition("/")[0] if vips else ""
            ports = [f"Target: {p.target_port}, Publish: {p.published_port}" for p in service.endpoint.ports]
            entries_by_name[service.spec.name] = {
                "VIP": address,
                "Ports": ports,
                "LocalLBIndex": 0,
                "Tasks": [],
            }
    for task in tasks:
        for attachment in task.networks_attachments:
            if attachment.network.id != network.id or is_terminal(task.status.state) or task.one_off:
                continue
            entry = entries_by_name.get(task.service_name)
            if entry is not None:
                entry["Tasks"].append(
                    {
                        "Name": f"{task.service_name}.{task.slot or task.node_id}.{task.id}",
                        "EndpointIP": next(iter(attachment.addresses), "").partition("/")[0],
                    }
                )
    return entries_by_name


def read_resource(resource: Mapping[str, Any]) -> pb.NetworkSpec:
    """Parses a network in the format of Docker's network API into a spec. Raises InvalidArgument."""
    values_by_key = {key.casefold(): value for key, value in resource.items()}
    ipam = values_by_key.get("ipam") or {}
    if not isinstance(ipam, dict):
        raise InvalidArgument("IPAM: expected an object")
    ipam = {key.casefold(): value for key, value in ipam.items()}
    other_names = {
        "DriverConfiguration": {"Name": values_by_key.get("driver"), "Options": values_by_key.get("options")},
        "IPv6Enabled": values_by_key.get("enableipv6", False),
        "IPAMOptions": {
            "Driver": {"Name": ipam.get("driver"), "Options": ipam.get("options")},
            "Configs": ipam.get("config"),
        },
    }
    spec = from_docker(pb.NetworkSpec, {**values_by_key, **other_names})
    if not spec.config_from.network:
        spec.ClearField("config_from")
    return spec


def _container_resource(standalone: pb.Guest) -> dict[str, str]:
    return {
        "Name": standalone.name,
        "EndpointID": standalone.endpoint_id,
        "IPv4Address": standalone.address,
        "IPv6Address": standalone.address6,
    }
