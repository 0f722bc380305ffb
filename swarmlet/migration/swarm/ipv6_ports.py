"""Keeps an import from publishing ports over IPv6 that Docker's swarm served over IPv4 only."""

import re
from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.requests import warn
from swarmlet.migration.swarm.source import DockerSwarm

_MESH_OVER_IPV6_SINCE = (29, 8)
_ALL_IPV4 = "0.0.0.0"


def modes_without_ipv6(swarm: DockerSwarm) -> set[pb.PublishMode.ValueType]:
    """Returns the modes of the ports that no host of Docker's swarm serves over IPv6.

    The engine's userland proxy serves ports in host mode there, and since 29.8 those of the routing mesh.
    """
    if not swarm.has_userland_proxy:
        return {pb.PUBLISH_MODE_INGRESS, pb.PUBLISH_MODE_HOST}
    versions = (node["Description"].get("Engine", {}).get("EngineVersion", "") for node in swarm.nodes)
    releases = (tuple(map(int, re.findall(r"\d+", version)[:2])) for version in versions)
    return (
        set() if any(release >= _MESH_OVER_IPV6_SINCE for release in releases) else {pb.PUBLISH_MODE_INGRESS}
    )


def keep_ipv6_closed(
    client: Client, specs: Iterable[pb.ServiceSpec], modes: set[pb.PublishMode.ValueType]
) -> None:
    """Keeps the ports of these modes from IPv6, for those of `specs` that the swarm lacks. Raises CliError.

    Turns the swarm's setting off, which outlasts the next deployment of a stack. If other services use that
    setting, changes the ports in `specs` instead.
    """
    services = client.find(pb.Service)
    existing_names = {service.spec.name for service in services}
    ports_by_service = {
        spec.name: ports
        for spec in specs
        if spec.name not in existing_names
        and (ports := [port for port in spec.endpoint_spec.ports if port.publish_mode in modes])
    }
    if not ports_by_service or not client.get(pb.Cluster).spec.publish_ipv6:
        return
    if not any(service.spec.endpoint_spec.ports or service.spec.endpoint_spec.routes for service in services):
        client.update(pb.Cluster, None, lambda cluster: setattr(cluster.spec, "publish_ipv6", False))
        hint = 'to add IPv6, run "swarmlet swarm update --publish-ipv6 on"'
        warn([f"The swarm publishes ports over IPv4 only, so that the import opens none: {hint}."])
        return
    for name, ports in ports_by_service.items():
        for port in ports:
            port.host_ip = _ALL_IPV4
        hint = f'add "host_ip: {_ALL_IPV4}" to the ports in its file, or the next deployment adds IPv6'
        warn([f"service {name} is published over IPv4 only: {hint}"], "WARNING: ")
