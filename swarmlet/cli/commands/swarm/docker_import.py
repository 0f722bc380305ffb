"""Recreates a Docker swarm's networks, configs and services from the output of `docker inspect`.

For `swarmlet swarm import FILE`. Nothing here talks to an engine.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.networkresource import read_resource
from swarmlet.cli.commands.network.config_only import config_networks, create_config_network
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with, failures_of
from swarmlet.client.requests import warn
from swarmlet.client.work import importing
from swarmlet.migration.swarm.ipv6_ports import keep_ipv6_closed
from swarmlet.migration.swarm.objects import (
    Specs,
    create_missing,
    is_made_by_users,
    missing,
    network_spec,
    service_spec,
)


@dataclass
class ImportedSpecs(Specs):
    """The specs that were read from an import file."""

    config_networks: list[pb.NetworkSpec] = field(default_factory=list)
    """Configuration-only networks, for this node alone."""
    data_path_addr: str = ""
    """The data path address of the Docker node whose docker-state.json is in the input."""


def recreate(client: Client, imported_specs: ImportedSpecs, *, with_registry_auth: bool) -> None:
    """Creates everything whose name does not exist yet. Then raises CliError for all that was refused."""
    _check_secrets(imported_specs, client.find(pb.Secret))

    def create_here(spec: pb.NetworkSpec) -> None:
        create_config_network(client, spec)
        click.echo(f"Created configuration network {spec.name} on this node")

    _check_data_path(client, imported_specs.data_path_addr)
    errors = failures_of(create_here, missing(imported_specs.config_networks, config_networks(client)))
    with importing(client) as recorded:
        # The file does not say which engine wrote it, and most serve the routing mesh over IPv4 only.
        keep_ipv6_closed(recorded, imported_specs.services, {pb.PUBLISH_MODE_INGRESS})
        fail_with(errors + create_missing(recorded, imported_specs, with_registry_auth=with_registry_auth))


def _check_data_path(client: Client, of_docker: str) -> None:
    """Warns if Docker's node had a data path address that this one lacks.

    A node gets its data path when it enters a swarm, which is before the import.
    """
    if not of_docker:
        return
    info = client.read(client.local.Info, pb.SwarmInfoRequest())
    if not info.HasField("data_path") and info.node_addr != of_docker:
        warning = (
            f"Docker's node had the data path address {of_docker}, and this one has none: restart its daemon "
            "with --data-path-addr, and give that flag to the nodes that join"
        )
        warn([warning], "WARNING: ")


def _check_secrets(imported_specs: ImportedSpecs, current: Iterable[pb.Secret]) -> None:
    """Raises CliError that names all missing secrets. Called before anything is created."""
    used = {
        s.secret_name for spec in imported_specs.services for s in spec.task_template.container_spec.secrets
    }
    if absent := sorted(used - {secret.spec.name for secret in current}):
        raise CliError(
            f"secrets that the services use are missing: {', '.join(absent)}; "
            'Docker does not reveal their data, so create them first, with "swarmlet secret create"'
        )


def read(text: str) -> ImportedSpecs:
    """Parses Docker's objects into specs.

    Raises CliError for text that is not the output of `docker inspect`, or is incomplete.
    """
    imported_specs = ImportedSpecs()
    try:
        objects = list(_objects(text))
        networks = [item for item in objects if "Driver" in item]
        names = {network["Id"]: network["Name"] for network in networks}
        imported_specs.networks.extend(
            network_spec(network) for network in networks if is_made_by_users(network)
        )
        imported_specs.config_networks.extend(
            read_resource(network) for network in networks if network.get("ConfigOnly")
        )
        for item in objects:
            imported_specs.data_path_addr = item.get("DataPathAddr") or imported_specs.data_path_addr
            spec = item.get("Spec", {})
            if "TaskTemplate" in spec:
                imported_specs.services.append(service_spec(spec, names))
            elif "Data" in spec:
                imported_specs.configs.append(from_docker(pb.ConfigSpec, spec))
    except (ValueError, KeyError, TypeError, AttributeError, InvalidArgument) as error:
        raise CliError(f'this is not what "docker inspect" prints: {error!r}') from None
    return imported_specs


def _objects(text: str) -> Iterator[dict[str, Any]]:
    """Yields the objects of concatenated JSON arrays, as several runs of `docker inspect` print them."""
    decoder = json.JSONDecoder()
    while text := text.lstrip():
        value, end = decoder.raw_decode(text)
        if isinstance(value, dict) and "AdvertiseAddr" in value:
            # The engine's docker-state.json: no `inspect` shows the data path address.
            value = [value]
        if not isinstance(value, list):
            raise TypeError("not a list")
        yield from value
        text = text[end:]
