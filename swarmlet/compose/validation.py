"""Finds what control would refuse in any cluster, and reports it with its place in the file."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import replace

from google.protobuf.message import Message

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.compose.convert import Stack
from swarmlet.compose.project import Project
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.service import DEFAULT_NETWORK
from swarmlet.compose.yaml_loader import KeyPath
from swarmlet.control.validation.network_spec import fill_network_defaults, validate_network_spec
from swarmlet.control.validation.secret_config_spec import validate_payload_spec
from swarmlet.control.validation.service_spec import fill_defaults, validate_service_spec
from swarmlet.https.routes.passwords import read_passwords
from swarmlet.rules.routes.spec import password_secrets


def validate(project: Project, stack: Stack) -> None:
    """Validates the stack's services, networks, secrets and configs. Raises ComposeError with all errors."""
    for name, service in stack.services.items():
        _run_check(project, ("services", name), f"service {name}", _validate_service, service)
    project = replace(project, stack=stack.name)
    for section, word, specs, check in (
        ("networks", "network", stack.networks, _validate_network),
        ("secrets", "secret", stack.secrets, validate_payload_spec),
        ("configs", "config", stack.configs, validate_payload_spec),
    ):
        names = {
            project.name_of(section, name): name for name in (DEFAULT_NETWORK, *project.section(section))
        }
        for spec in specs:
            name = names[spec.name]
            _run_check(project, (section, name), f"{word} {name}", check, spec)
    _check_passwords(project, stack)
    _check_ports(project, stack.services)
    project.findings.check()


def _run_check(
    project: Project, key_path: KeyPath, subject: str, check: Callable[..., object], spec: Message
) -> None:
    """Runs the check on a copy of the spec, and records its error at `key_path`."""
    try:
        check(deepcopy(spec))
    except SwarmletError as error:
        project.refuse(key_path, f"{subject}: {error}")


def _validate_service(spec: pb.ServiceSpec) -> None:
    container = spec.task_template.container_spec
    # Their names stand for the ids, which they have only once they exist.
    for secret in container.secrets:
        secret.secret_id = secret.secret_name
    for config in container.configs:
        config.config_id = config.config_name
    fill_defaults(spec)
    validate_service_spec(spec, CHECKS)


def _validate_network(spec: pb.NetworkSpec) -> None:
    fill_network_defaults(spec)
    validate_network_spec(spec)


def _check_passwords(project: Project, stack: Stack) -> None:
    """Records an error for each of the stack's `basic_auth` secrets that is not a valid password file."""
    secrets_by_name = {secret.name: secret for secret in stack.secrets}
    for name, service in stack.services.items():
        for secret in filter(None, map(secrets_by_name.get, password_secrets(service))):
            key_path = ("services", name, EXTENSION, "routes")
            _run_check(
                project,
                key_path,
                f"service {name}",
                lambda spec: read_passwords(spec.name, spec.data),
                secret,
            )


def _check_ports(project: Project, services: Mapping[str, pb.ServiceSpec]) -> None:
    """Refuses a port that two services publish, unless both do so on their own nodes only (mode=host)."""
    holders: dict[tuple[int, int], tuple[str, int]] = {}
    for name in sorted(services):
        for port in services[name].endpoint_spec.ports:
            key = (port.protocol, port.published_port)
            holder, mode = holders.setdefault(key, (name, port.publish_mode))
            on_hosts = mode == port.publish_mode == pb.PUBLISH_MODE_HOST
            if port.published_port and holder != name and not on_hosts:
                text = f"service {name}: port {port.published_port} is published by service {holder} too"
                project.refuse(("services", name, "ports"), text)
