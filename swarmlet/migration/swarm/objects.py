"""Converts Docker's networks and services to specs, and creates those that the swarm does not have yet."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import click

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import SwarmletError
from swarmlet.api.networkresource import read_resource
from swarmlet.api.networks import PREDEFINED_LABEL
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, failures_of
from swarmlet.client.registry_auth import registry_auth
from swarmlet.client.requests import kind_of, warn
from swarmlet.control.validation.network_spec import (
    check_overlay_options,
    fill_network_defaults,
    validate_network_spec,
)
from swarmlet.control.validation.secret_config_spec import validate_payload_spec
from swarmlet.control.validation.service_settings import check_settings
from swarmlet.control.validation.service_spec import fill_defaults, validate_service_spec
from swarmlet.stack.references import refer_by_id

VXLAN_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
"""An option that Docker's swarm adds itself, with the ids that it has allocated."""

type AnySpec = pb.NetworkSpec | pb.SecretSpec | pb.ConfigSpec | pb.ServiceSpec


@dataclass
class Specs:
    """The specs to create, with names where Docker has ids."""

    networks: list[pb.NetworkSpec] = field(default_factory=list)
    secrets: list[pb.SecretSpec] = field(default_factory=list)
    configs: list[pb.ConfigSpec] = field(default_factory=list)
    services: list[pb.ServiceSpec] = field(default_factory=list)

    def __iter__(self) -> Iterator[AnySpec]:
        return iter([*self.networks, *self.secrets, *self.configs, *self.services])


def create_missing(client: Client, specs: Specs, *, with_registry_auth: bool) -> list[str]:
    """Creates everything whose name does not exist yet. Returns the errors of all that was refused."""
    ids: dict[tuple[str, str], str] = {}

    def create(spec: AnySpec) -> None:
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

    errors = failures_of(create, missing(specs.networks, client.find(pb.Network)))
    errors += failures_of(create, missing(specs.secrets, client.find(pb.Secret)))
    errors += failures_of(create, missing(specs.configs, client.find(pb.Config)))
    for kind in (pb.Network, pb.Secret, pb.Config):
        stored_objects: Iterable[Any] = client.find(kind)
        ids |= {(kind_of(kind), stored.spec.name): stored.id for stored in stored_objects}
    # The swarm chooses the lowest free port, which a service that comes later may name.
    services = sorted(
        specs.services, key=lambda spec: any(not port.published_port for port in spec.endpoint_spec.ports)
    )
    return errors + failures_of(create, missing(services, client.find(pb.Service)))


def missing[Spec: AnySpec](desired: Iterable[Spec], current: Iterable[Any]) -> Iterator[Spec]:
    """Yields the specs whose names no current object has, and says which are skipped."""
    names = {stored.spec.name for stored in current}
    for spec in desired:
        if spec.name in names:
            click.echo(f"{kind_of(spec).capitalize()} {spec.name} already exists")
        else:
            yield spec


@dataclass(frozen=True)
class Refusal:
    """An object that cannot be imported until the user acts."""

    kind: str
    name: str
    reason: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}: {self.reason}"


def refusals(specs: Specs) -> Iterator[Refusal]:
    """Validates the specs, and yields a refusal for each invalid one.

    Secrets are not checked: a dry run does not read their data.
    """
    for spec in specs:
        try:
            if isinstance(spec, pb.NetworkSpec):
                fill_network_defaults(spec)
                validate_network_spec(spec)
                check_overlay_options(spec)
            elif isinstance(spec, pb.ConfigSpec):
                validate_payload_spec(spec)
            elif isinstance(spec, pb.ServiceSpec):
                validate_service_spec(spec, CHECKS)
                check_settings(spec)
        except SwarmletError as error:
            yield Refusal(kind_of(spec), spec.name, error.message)


def is_made_by_users(network: Mapping[str, Any]) -> bool:
    """Whether a user created this swarm network.

    False for `host` and `bridge` too, which are in the input only because services refer to their ids.
    """
    predefined = PREDEFINED_LABEL in (network["Labels"] or {})
    return network["Scope"] == "swarm" and not network["Ingress"] and not predefined


def network_spec(description: Mapping[str, Any]) -> pb.NetworkSpec:
    """Converts a network as `docker network inspect` shows it. It keeps its subnets."""
    if (description.get("ConfigFrom") or {}).get("Network"):
        # A node with a task on it shows the settings of its own configuration network.
        return read_resource({**description, "Options": None, "IPAM": None, "EnableIPv6": False})
    options = {key: value for key, value in (description["Options"] or {}).items() if key != VXLAN_OPTION}
    return read_resource(
        {**description, "Options": options, "IPAM": {"Config": description["IPAM"]["Config"]}}
    )


def service_spec(description: Mapping[str, Any], networks: Mapping[str, str]) -> pb.ServiceSpec:
    """Converts a service's spec. `networks` has their names by id; raises CliError if one is missing."""
    spec = from_docker(pb.ServiceSpec, description)
    fill_defaults(spec)
    task = spec.task_template
    for attachment in task.networks:
        name = networks.get(attachment.target)
        if name is None:
            raise CliError(
                f"service {spec.name} is on network {attachment.target}, which is missing from the input: "
                f'add the output of "docker network inspect {attachment.target}"'
            )
        attachment.target = name
    # Docker's API adds these defaults. With them, deploying the same Compose file would replace the tasks.
    if task.runtime == "container":
        task.ClearField("runtime")
    if task.container_spec.isolation == "default":
        task.container_spec.ClearField("isolation")
    if task.restart_policy.HasField("max_attempts") and not task.restart_policy.max_attempts:
        task.restart_policy.ClearField("max_attempts")
    return spec
