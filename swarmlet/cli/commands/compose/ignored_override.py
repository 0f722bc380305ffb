"""Keeps an override file that exists only in this checkout from opening ports on the servers."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.enum_names import word_of
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.compose.convert import Stack
from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.interpolation import Variables
from swarmlet.compose.limits import read_file
from swarmlet.compose.schema import PORT
from swarmlet.compose.up.checkout import git
from swarmlet.compose.up.loading.discovery import Origin
from swarmlet.compose.up.loading.reader import read_application
from swarmlet.rules.data.folder_writes import HOST_NETWORK
from swarmlet.transport.addresses import is_loopback

_PORTS_SHOWN_MAX = 10


def check_ignored_override(
    client: Client, origin: Origin, stack: Stack, deployed: Sequence[pb.Service]
) -> None:
    """Raises CliError if an unnamed override that git ignores would newly publish a port beyond loopback."""
    if origin.implicit_override is None or not git.is_ignored(origin.implicit_override):
        return
    deployed_ports = {service.spec.name: service.spec.endpoint_spec.ports for service in deployed}
    base = replace(
        origin, sources=origin.sources[:1], variables=Variables({**origin.variables}), findings=Diagnostics()
    )
    base_services = read_application(base, read_file).all_services
    opened_ports = []
    for key, spec in stack.services.items():
        entries = base_services.get(key, {}).get("ports", ())
        allowed = [
            *deployed_ports.get(spec.name, ()),
            *(from_docker(pb.PortConfig, PORT.to_api(entry)) for entry in entries),
        ]
        opened_ports += [
            f"{_port_text(port)} of {key}"
            for port in spec.endpoint_spec.ports
            if not is_loopback(port.host_ip) and not _is_open(port, allowed)
        ]
        is_on_host = any(network.target == HOST_NETWORK for network in spec.task_template.networks)
        is_in_base = base_services.get(key, {}).get("network_mode") == HOST_NETWORK
        if is_on_host and not is_in_base and not _was_on_host(client, spec.name, deployed):
            opened_ports.append(f"every port of {key}")
    if opened_ports:
        main, override = (source.name for source in origin.sources)
        shown_ports = ", ".join(opened_ports[:_PORTS_SHOWN_MAX])
        raise CliError(
            f"{override}, which git ignores, would publish {shown_ports} on the servers. To leave that file "
            f'out, run "swarmlet compose -f {main} up". To deploy it, run '
            f'"swarmlet compose -f {main} -f {override} up". Nothing was changed'
        )


def _was_on_host(client: Client, name: str, deployed: Sequence[pb.Service]) -> bool:
    """Whether the service is deployed on the host's network."""
    host_ids = {network.id for network in client.find(pb.Network) if network.spec.name == HOST_NETWORK}
    templates = (service.spec.task_template for service in deployed if service.spec.name == name)
    return any(network.target in host_ids for template in templates for network in template.networks)


def _port_text(port: pb.PortConfig) -> str:
    """Returns the port as PUBLISHED:TARGET/PROTOCOL, without its address."""
    return f"{port.published_port or 'any'}:{port.target_port}/{word_of(pb.PortProtocol, port.protocol)}"


def _is_open(port: pb.PortConfig, open_ports: Iterable[pb.PortConfig]) -> bool:
    """Whether one of `open_ports` has the port's numbers and protocol, on its address or on all."""
    return any(
        _port_text(other) == _port_text(port) and other.host_ip in ("", port.host_ip) for other in open_ports
    )
