"""Converts a project to the specs of everything that the stack consists of.

Objects have their names in the cluster: STACK_NAME for those that the stack owns. Secrets and
configs get their ids only when they are created, so they are referred to by name; the caller adds
the ids.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.networks import short_names
from swarmlet.compose.host_settings import set_bind_options, set_host_settings
from swarmlet.compose.interpolation import OutsideValues
from swarmlet.compose.project import Project, read_bytes
from swarmlet.compose.schema import EXTENSION, NETWORK
from swarmlet.compose.service import DEFAULT_NETWORK, ServiceConverter, ends_by_itself
from swarmlet.compose.yaml_loader import ComposeError, KeyPath, dotted
from swarmlet.registry.reference import is_image_reference

HEALTHY, COMPLETED = "service_healthy", "service_completed_successfully"
NOT_AWAITED = f"depends_on is not used without a condition: a stack waits for {HEALTHY} and {COMPLETED}"


@dataclass(frozen=True)
class Stack:
    name: str
    networks: Sequence[pb.NetworkSpec]
    external_networks: Sequence[str]
    secrets: Sequence[pb.SecretSpec]
    configs: Sequence[pb.ConfigSpec]
    services: Mapping[str, pb.ServiceSpec]
    """By the name in the file, in the order of creation."""
    needs: Mapping[str, Sequence[str]]
    """For each service, those that must be healthy or complete before it is created or changed."""
    left_out_needs: Mapping[str, Sequence[str]] = field(default_factory=dict, kw_only=True)
    """Further dependencies, which a deployment of only some services does not wait for."""
    optional_needs: Mapping[str, Set[str]] = field(default_factory=dict, kw_only=True)
    """For each service, the needs with `required: false`, whose failure does not hold it back."""
    named_payloads: Set[tuple[str, str]] = field(default=frozenset(), kw_only=True)
    """The kinds and names of the secrets and configs that have a `name` in the files."""
    completing: Set[str] = frozenset()
    """Services that others need to be complete: jobs, and services that run once."""
    builds: Mapping[str, dict[str, Any]] = field(default_factory=dict)
    """By the name in the file, the `build` sections of services, as `docker compose config` shows them."""
    variables: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    """The project's variables, from which builds take their secrets."""
    images: Mapping[str, str] = field(default_factory=dict)
    """By the name in the file, the images of services, also of those that only builds need."""
    resolutions: Mapping[str, str] = field(default_factory=dict)
    """By the name in the cluster, the services that have their own value of --resolve-image."""
    inactive: Set[str] = frozenset()
    """The names of services that the files have, but that are neither deployed nor pruned now."""
    outside_values: OutsideValues = field(default_factory=OutsideValues, compare=False)
    is_project: bool = False
    """Whether the stack comes from `compose up`."""
    with_profiles: Set[str] = frozenset()
    """The services of a project that have a profile, by the name in the file."""
    commit: str = ""
    """The git commit of a project's checkout; empty without git."""
    set_variables: Sequence[str] | None = None
    """The names of the variables that a project's files use, and that have a value; None if unknown."""
    overridden_name: str = ""
    """The name that a project has from its files or its folder, if the user has given it another."""
    dns_names: Mapping[str, Set[str]] | None = field(default=None, compare=False)
    """By network name, the short names that the files give services; None if it comes from no files."""


def convert(project: Project, stack: str) -> Stack:
    """Converts the project to a stack. Raises ComposeError with all errors of the project.

    These are invalid values, contradictions, undefined references and missing files.
    """
    project = _with_built_images(replace(project, stack=stack))
    services = project.section("services")
    if project.content.get("name", stack) != stack:
        project.warn(("name",), f"name is not used: the stack is named {stack}, as in the command")
    for name in services:
        _check_image(project, name)
    networks, external = _networks(project)
    needs = {name: _needs(project, name) for name in sorted(services)}
    completing = awaited_to_complete(services)
    converted_stack = Stack(
        name=stack,
        networks=networks,
        external_networks=external,
        secrets=_file_objects(project, "secrets", pb.SecretSpec),
        configs=_file_objects(project, "configs", pb.ConfigSpec),
        named_payloads=named_payloads(project),
        services={
            name: _service_spec(project, name, must_complete=name in completing)
            for name in creation_order(project, needs)
        },
        needs=needs,
        optional_needs={
            name: {
                need for need in needs[name] if not services[name]["depends_on"][need].get("required", True)
            }
            for name in needs
        },
        completing=completing,
        builds={name: service["build"] for name, service in services.items() if "build" in service},
        variables=project.variables,
        images={name: service.get("image", "") for name, service in services.items()},
        outside_values=project.variables.outside,
    )
    project.findings.check()
    return replace(converted_stack, dns_names=short_names(converted_stack.services.values()))


def named_payloads(project: Project) -> set[tuple[str, str]]:
    """Returns the kind and name of each secret and config to which the project gives a `name`."""
    return {
        (kind, declared["name"])
        for kind in ("secret", "config")
        for declared in project.section(f"{kind}s").values()
        if declared.get("name")
    }


def awaited_to_complete(services: Mapping[str, Any]) -> set[str]:
    """Returns the services that others depend on with `service_completed_successfully`."""
    needs = (item for service in services.values() for item in service.get("depends_on", {}).items())
    return {other for other, dependency in needs if dependency.get("condition") == COMPLETED}


def _with_built_images(project: Project) -> Project:
    """Gives services that only have `build` the name of their image, as Compose does."""
    services = {
        name: {"image": f"{project.stack}-{name}".lower(), **service} if "build" in service else service
        for name, service in project.section("services").items()
    }
    return replace(project, content={**project.content, "services": services})


def _check_image(project: Project, name: str) -> None:
    """Records an error if the service's image is missing or not a valid reference."""
    image = project.section("services")[name].get("image")
    reason = "invalid reference format" if image else "no image specified"
    if not image or not is_image_reference(image):
        project.refuse(("services", name, "image"), f"invalid image reference for service {name}: {reason}")


def _service_spec(project: Project, name: str, *, must_complete: bool) -> pb.ServiceSpec:
    docker_json = ServiceConverter(project, name, must_complete=must_complete).spec()
    spec = _to_message(project, ("services", name), pb.ServiceSpec, docker_json)
    service = project.section("services")[name]
    try:
        set_host_settings(spec, service.get(EXTENSION, {}), project.read_relative)
    except ValueError as error:
        project.refuse(("services", name, EXTENSION), f"service {name}: {error}")
    extensions = {volume.get("target"): volume.get(EXTENSION) for volume in service.get("volumes", ())}
    for mount in spec.task_template.container_spec.mounts:
        if mount.type == pb.MOUNT_TYPE_BIND and (options := extensions.get(mount.target)):
            set_bind_options(mount, options)
    if must_complete:
        drop_inherited_check(spec)
    return spec


def drop_inherited_check(spec: pb.ServiceSpec) -> None:
    """Turns off the image's health check, unless the file has set or tuned one.

    For a service that runs to completion: the check is meant for the image's server, and would end it.
    """
    container = spec.task_template.container_spec
    if not container.HasField("healthcheck"):
        container.healthcheck.test.append("NONE")


def _to_message[M: Message](
    project: Project, path: KeyPath, kind: type[M], docker_json: Mapping[str, Any]
) -> M:
    """Parses Docker's JSON into a message. If it is invalid, records an error and returns an empty one."""
    try:
        return from_docker(kind, docker_json)
    except InvalidArgument as error:
        project.refuse(path, f"{dotted(path)}: {error}")
        return kind()


def _needs(project: Project, name: str) -> list[str]:
    """Returns the services in `depends_on` that the deployment waits for; reports unusable entries."""
    services = project.section("services")
    awaited_services = []
    for other, dependency in services[name].get("depends_on", {}).items():
        condition = dependency.get("condition")
        # A task that starts too early is restarted. But a step of pre_start that fails ends the rollout, and
        # the other service's steps may be the migration that this one needs.
        has_steps = other in services and (_has_pre_start(services[name]) or _has_pre_start(services[other]))
        if condition not in (HEALTHY, COMPLETED) and not has_steps:
            project.warn(("services", name, "depends_on"), NOT_AWAITED)
            continue
        key_path = ("services", name, "depends_on", other)
        if other not in services:
            if not dependency.get("required", True):
                continue
            project.refuse(key_path, f'service "{name}" depends on undefined service "{other}"')
            continue
        if condition == COMPLETED and not ends_by_itself(services[other]):
            hint = "set its restart policy to on-failure or none, or its deploy.mode to replicated-job"
            project.refuse(key_path, f"service {other} never completes: {hint}")
        awaited_services.append(other)
    return awaited_services


def _has_pre_start(service: Mapping[str, Any]) -> bool:
    return any(section.get("pre_start") for section in (service, service.get(EXTENSION, {})))


def creation_order(project: Project, needs: Mapping[str, Sequence[str]]) -> list[str]:
    """Returns the services, each after those that it needs. Records an error for a cycle."""
    try:
        return [*TopologicalSorter(needs).static_order()]
    except CycleError as error:
        cycle = error.args[1][::-1]
        text = f"dependency cycle detected: {' -> '.join(cycle)}"
        project.refuse(("services", cycle[0], "depends_on"), text)
        return sorted(needs)


def _networks(project: Project) -> tuple[list[pb.NetworkSpec], list[str]]:
    """The networks that services use: the specs of the stack's own, and the names of the others."""
    used = {
        name
        for service in project.section("services").values()
        for name in service.get("networks") or (DEFAULT_NETWORK,)
    }
    declared = project.section("networks")
    stack_networks: list[pb.NetworkSpec] = []
    external: list[str] = []
    for name in sorted(used):
        network = declared.get(name, {})
        if network.get("external"):
            external.append(network["name"])
        else:
            stack_networks.append(_network_spec(project, name, network))
    return stack_networks, external


def _network_spec(project: Project, name: str, network: Mapping[str, Any]) -> pb.NetworkSpec:
    api_values, ipam = NETWORK.to_api(network), network.get("ipam", {})
    driver = {"Name": network.get("driver", "overlay"), "Options": network.get("driver_opts")}
    ipam_driver = {"Name": ipam.get("driver", "default"), "Options": ipam.get("options")}
    api_values |= {
        "Name": project.name_of("networks", name),
        "Labels": project.labels(network.get("labels")),
        "DriverConfiguration": driver,
        "IPAMOptions": {**api_values.get("IPAMOptions", {}), "Driver": ipam_driver},
    }
    if template := network.get(EXTENSION, {}).get("config_from"):
        api_values["ConfigFrom"] = {"Network": template}
    return _to_message(project, ("networks", name), pb.NetworkSpec, api_values)


def _file_objects[F: (pb.SecretSpec, pb.ConfigSpec)](
    project: Project, object_kind: str, kind: type[F]
) -> list[F]:
    """The secrets or configs that the stack owns, with their data."""
    specs = []
    for name, declared in sorted(project.section(object_kind).items()):
        if declared.get("external"):
            continue
        driver, template_driver = declared.get("driver"), declared.get("template_driver")
        described = {
            "Name": project.name_of(object_kind, name),
            "Labels": project.labels(declared.get("labels")),
            "Driver": {"Name": driver, "Options": declared.get("driver_opts")} if driver else None,
            "Templating": {"Name": template_driver} if template_driver else None,
        }
        spec = _to_message(project, (object_kind, name), kind, described)
        if not driver:
            spec.data = _data(project, object_kind, name)
            project.variables.budget.data_bytes.use(len(spec.data))
        specs.append(spec)
    return specs


def _data(project: Project, kind: str, name: str) -> bytes:
    """Returns the data of a secret or config, from its `content`, `environment` or `file`."""
    declared = project.section(kind)[name]
    key_path = (kind, name)
    if "content" in declared:
        return _bytes(declared["content"])
    if "environment" in declared:
        variable = declared["environment"]
        if variable not in project.variables:
            project.refuse((*key_path, "environment"), f'environment variable "{variable}" is not set')
            return b""
        return _bytes(project.variables.inserted(variable))
    if "file" not in declared:
        project.refuse(key_path, f"{kind}.{name} must have a file, an environment, or be external")
        return b""
    try:
        return read_bytes(Path(declared["file"]), project.read_file)
    except ComposeError as error:
        project.refuse((*key_path, "file"), str(error))
        return b""


def _bytes(text: str) -> bytes:
    """Encodes the text, restoring bytes from the environment that were not valid UTF-8."""
    return text.encode(errors="surrogateescape")
