"""Recreates a Docker swarm's networks, configs and services from the output of `docker inspect`.

For `swarmlet swarm import`. Nothing here talks to an engine.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

import click

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.networkresource import read_resource
from swarmlet.api.networks import PREDEFINED_LABEL
from swarmlet.cli.client import Client
from swarmlet.cli.commands.network.config_only import config_networks, create_config_network
from swarmlet.cli.errors import CliError, fail_with, failures_of
from swarmlet.cli.registry_auth import registry_auth
from swarmlet.cli.requests import kind_of, warn
from swarmlet.stack.references import refer_by_id

_VXLAN_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
"""An option that Docker's swarm adds itself, with the ids that it has allocated."""

Spec = TypeVar("Spec", pb.NetworkSpec, pb.ConfigSpec, pb.ServiceSpec)


@dataclass
class ImportedSpecs:
    """The specs to create, with names where Docker has ids."""

    networks: list[pb.NetworkSpec] = field(default_factory=list)
    configs: list[pb.ConfigSpec] = field(default_factory=list)
    services: list[pb.ServiceSpec] = field(default_factory=list)
    config_networks: list[pb.NetworkSpec] = field(default_factory=list)
    """Configuration-only networks, for this node alone."""
    data_path_addr: str = ""
    """Of the Docker node whose docker-state.json is in the input."""


def recreate(client: Client, found: ImportedSpecs, *, with_registry_auth: bool) -> None:
    """Creates everything whose name does not exist yet. Then raises CliError for all that was refused."""
    _check_secrets(found, client.find(pb.Secret))
    ids: dict[tuple[str, str], str] = {}

    def create(spec: pb.NetworkSpec | pb.ConfigSpec | pb.ServiceSpec) -> None:
        try:
            if isinstance(spec, pb.ServiceSpec):
                refer_by_id(spec, ids)
                if with_registry_auth:
                    container = spec.task_template.container_spec
                    container.pull_auth = registry_auth(container.image)
            response = client.create(spec)
        except CliError as error:
            raise CliError(f"failed to create {kind_of(spec)} {spec.name}: {error}") from None
        click.echo(f"Created {kind_of(spec)} {spec.name}")
        warn(getattr(response, "warnings", ()))

    def create_here(spec: pb.NetworkSpec) -> None:
        create_config_network(client, spec)
        click.echo(f"Created configuration network {spec.name} on this node")

    _check_data_path(client, found.data_path_addr)
    errors = failures_of(create_here, _missing(found.config_networks, config_networks(client)))
    errors += failures_of(create, _missing(found.networks, client.find(pb.Network)))
    errors += failures_of(create, _missing(found.configs, client.find(pb.Config)))
    for kind in (pb.Network, pb.Secret, pb.Config):
        listed: Iterable[Any] = client.find(kind)
        ids |= {(kind_of(kind), each.spec.name): each.id for each in listed}
    errors += failures_of(create, _missing(found.services, client.find(pb.Service)))
    fail_with(errors)


def _check_data_path(client: Client, of_docker: str) -> None:
    """A node gets its data path when it enters a swarm, which is before the import."""
    if not of_docker:
        return
    info = client.read(client.local.Info, pb.SwarmInfoRequest())
    if not info.HasField("data_path") and info.node_addr != of_docker:
        warning = (
            f"Docker's node had the data path address {of_docker}, and this one has none: restart its daemon "
            "with --data-path-addr, and give that flag to the nodes that join"
        )
        warn([warning], "WARNING: ")


def _check_secrets(found: ImportedSpecs, current: Iterable[pb.Secret]) -> None:
    """Called before anything is created. Raises CliError that names all missing secrets."""
    used = {s.secret_name for each in found.services for s in each.task_template.container_spec.secrets}
    missing = sorted(used - {secret.spec.name for secret in current})
    if missing:
        raise CliError(
            f"secrets that the services use are missing: {', '.join(missing)}; "
            'Docker does not reveal their data, so create them first, with "swarmlet secret create"'
        )


def _missing(desired: Iterable[Spec], current: Iterable[Any]) -> Iterator[Spec]:
    names = {each.spec.name for each in current}
    for spec in desired:
        if spec.name in names:
            click.echo(f"{kind_of(spec).capitalize()} {spec.name} already exists")
        else:
            yield spec


def read(text: str) -> ImportedSpecs:
    """Raises CliError for text that is not the output of `docker inspect`, or is incomplete."""
    found = ImportedSpecs()
    try:
        objects = list(_objects(text))
        networks = [each for each in objects if "Driver" in each]
        names = {network["Id"]: network["Name"] for network in networks}
        found.networks.extend(_network(each) for each in networks if _is_made_by_users(each))
        found.config_networks.extend(read_resource(each) for each in networks if each.get("ConfigOnly"))
        for each in objects:
            found.data_path_addr = each.get("DataPathAddr") or found.data_path_addr
            spec = each.get("Spec", {})
            if "TaskTemplate" in spec:
                found.services.append(_service(spec, names))
            elif "Data" in spec:
                found.configs.append(from_docker(pb.ConfigSpec, spec))
    except (ValueError, KeyError, TypeError, AttributeError, InvalidArgument) as error:
        raise CliError(f'this is not what "docker inspect" prints: {error!r}') from None
    return found


def _is_made_by_users(network: Mapping[str, Any]) -> bool:
    """False for `host` and `bridge` too, which are in the input only because services refer to their ids."""
    predefined = PREDEFINED_LABEL in (network["Labels"] or {})
    return network["Scope"] == "swarm" and not network["Ingress"] and not predefined


def _objects(text: str) -> Iterator[dict[str, Any]]:
    decoder = json.JSONDecoder()
    while text := text.lstrip():
        some, end = decoder.raw_decode(text)
        if isinstance(some, dict) and "AdvertiseAddr" in some:
            # The engine's docker-state.json: no `inspect` shows the data path address.
            some = [some]
        if not isinstance(some, list):
            raise TypeError("not a list")
        yield from some
        text = text[end:]


def _network(shown: Mapping[str, Any]) -> pb.NetworkSpec:
    if (shown.get("ConfigFrom") or {}).get("Network"):
        # A node with a task on it shows the settings of its own configuration network.
        return read_resource({**shown, "Options": None, "IPAM": None, "EnableIPv6": False})
    options = {key: value for key, value in (shown["Options"] or {}).items() if key != _VXLAN_OPTION}
    return read_resource({**shown, "Options": options, "IPAM": {"Config": shown["IPAM"]["Config"]}})


def _service(shown: Mapping[str, Any], networks: Mapping[str, str]) -> pb.ServiceSpec:
    spec = from_docker(pb.ServiceSpec, shown)
    for attachment in spec.task_template.networks:
        name = networks.get(attachment.target)
        if name is None:
            raise CliError(
                f"service {spec.name} is on network {attachment.target}, which is missing from the input: "
                f'add the output of "docker network inspect {attachment.target}"'
            )
        attachment.target = name
    return spec
