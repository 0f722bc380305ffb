"""Configuration-only networks (`--config-only`): templates that one node's engine keeps.

A network of the swarm with `config_from` takes its subnets and options from the template of that name on each
node. They are copied: the engine's own `ConfigFrom` refuses the labels by which we know our networks.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, NotFound
from swarmlet.api.networkresource import network_resource, read_resource
from swarmlet.api.networks import SCOPE_LOCAL
from swarmlet.runtime.docker.api.engine import Engine

NAMES_MAX = 256
"""The most names that a node's description lists."""


def config_names(entries: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the names of the config-only networks among `entries`, for the node's description."""
    return sorted(entry["Name"] for entry in entries if entry.get("ConfigOnly"))[:NAMES_MAX]


async def list_config_networks(engine: Engine) -> list[pb.Network]:
    """Lists the engine's config-only networks.

    Raises EngineRefused and EngineUnavailable, like the others here.
    """
    return [
        _parse_network(entry) for entry in await engine.call(APIClient.networks) if entry.get("ConfigOnly")
    ]


async def create_config_network(engine: Engine, spec: pb.NetworkSpec) -> str:
    """Creates a config-only network, and returns its id. Raises AlreadyExists."""
    if any(entry["Name"] == spec.name for entry in await engine.call(APIClient.networks)):
        raise AlreadyExists(f"network with name {spec.name} already exists")
    resource = network_resource(pb.Network(spec=spec))
    keys = ("Name", "EnableIPv6", "IPAM", "Options", "Labels", "Internal", "Attachable", "Ingress")
    return str(
        (await engine.call(_create, {key: resource[key] for key in keys} | {"ConfigOnly": True}))["Id"]
    )


async def remove_config_network(engine: Engine, network_id: str) -> None:
    """Removes a config-only network. Raises NotFound, also for the engine's other networks."""
    if all(network.id != network_id for network in await list_config_networks(engine)):
        raise NotFound(f"network {network_id} not found")
    await engine.call(APIClient.remove_network, network_id)


async def with_configuration(engine: Engine, network: pb.Network) -> pb.Network:
    """A copy of the network with the settings of this node's template. Raises NotFound."""
    name = network.spec.config_from.network
    template = next(
        (candidate.spec for candidate in await list_config_networks(engine) if candidate.spec.name == name),
        None,
    )
    if template is None:
        raise NotFound(
            f'network {network.spec.name} needs the configuration network "{name}", which this node lacks: '
            f'create it here with "swarmlet network create --config-only --subnet ... {name}"'
        )
    configured = pb.Network()
    configured.CopyFrom(network)
    spec = configured.spec
    spec.ipam_options.CopyFrom(template.ipam_options)
    spec.driver_configuration.options.update(template.driver_configuration.options)
    spec.ipv6_enabled = template.ipv6_enabled
    spec.labels.update({**template.labels, **spec.labels})
    return configured


def _create(client: APIClient, body: Mapping[str, Any]) -> Any:
    """Creates a network from a raw body: the client's own `create_network` does not know ConfigOnly."""
    return client._result(client._post_json(client._url("/networks/create"), data=body), json=True)  # type: ignore[attr-defined]


def _parse_network(entry: Mapping[str, Any]) -> pb.Network:
    network = pb.Network(id=entry["Id"], spec=read_resource(entry))
    network.spec.scope = SCOPE_LOCAL
    with suppress(ValueError):
        network.created_at.FromJsonString(entry.get("Created", ""))
    return network
