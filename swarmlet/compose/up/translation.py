"""Turns a Compose project into a stack that behaves the same on several hosts."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.modes import is_job
from swarmlet.api.networks import ENCRYPTED_OPTION, short_names
from swarmlet.compose.build import service_contexts
from swarmlet.compose.convert import (
    COMPLETED,
    HEALTHY,
    Stack,
    awaited_to_complete,
    convert,
    drop_inherited_check,
    named_payloads,
)
from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.project import Project, absolute
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.service import DEFAULT_NETWORK
from swarmlet.compose.up.checkout.completeness import Use, build_uses, check_checkout
from swarmlet.compose.up.kinds import Mount
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.loading.support import check_support
from swarmlet.compose.up.mounts import Mounts, Source
from swarmlet.compose.up.names import dns_name, object_name, service_name
from swarmlet.compose.up.ownership.proposal import Entry
from swarmlet.compose.up.service import (
    as_stack_service,
    by_target,
    complete_spec,
    network_of_mode,
    own_mounts,
)
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.validation import validate
from swarmlet.registry.reference import with_tag
from swarmlet.rules.commands.notices import Notice

_NOT_LOOKED_UP_AGAIN = ("missing", "if_not_present", "build")


@dataclass(frozen=True)
class Translation:
    stack: Stack
    mounts: Sequence[str]
    """What became of each mount, a line each."""
    ignored: Sequence[str]
    """The keys that have no meaning on several hosts."""
    notices: Mapping[str, Sequence[Notice]] = field(default_factory=dict)
    """By service: what needs attention at every deployment."""
    databases: Mapping[str, Set[str]] = field(default_factory=dict)
    """By volume: the paths of the databases among the project's files."""
    missing_volumes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By service: the external volumes that no node has."""
    sources: Mapping[str, Source] = field(default_factory=dict)
    """By volume: the path of the project that it stands for."""
    copied: Sequence[str] = ()
    """The paths of the project of which each task gets a copy."""
    edited: Mapping[str, Sequence[Path]] = field(default_factory=dict)
    """By config of a mount: the paths that differ from the deployed ones, if the config does."""
    checkout_notices: Sequence[Notice] = ()
    """What the checkout lacks, although it can be deployed."""
    proposal: Sequence[Entry] = ()
    """Proposed `files` and `data` entries, for paths whose owner neither git nor the file states."""
    folder_checks: Mapping[str, pb.FolderCheck] = field(default_factory=dict)
    """By volume: what its nodes are asked before the deployment."""

    def notices_of(self, keys: Iterable[str]) -> list[Notice]:
        """Returns the notices of these services, without duplicates."""
        return list(dict.fromkeys(notice for key in keys for notice in self.notices.get(key, ())))

    def check_volumes(self, keys: Collection[str]) -> None:
        """Raises FailedPrecondition if one of these services lacks an external volume."""
        if missing := sorted({name for key in keys for name in self.missing_volumes.get(key, ())}):
            raise FailedPrecondition(
                f"external volume {', '.join(missing)} not found on any node. Bring its data with "
                f'"swarmlet compose import", or run "docker volume create {missing[0]}" on a node for an '
                "empty one. Nothing was changed"
            )


def translate(
    application: Application,
    deployed: Deployed,
    *,
    removes_untracked: bool = False,
    built: Iterable[str] = (),
) -> Translation:
    """Translates a Compose application to a stack. `built` are the services whose images will be built.

    Raises FailedPrecondition for an incomplete checkout, and ComposeError with all errors of the project.
    """
    name = application.origin.name
    project = replace(application.project, stack=name)
    services = project.section("services")
    ignored = check_support(project)
    declared = dict(project.section("volumes"))
    mounts = Mounts(
        application, _mounts(application, project, declared), deployed, removes_untracked=removes_untracked
    )
    # First, since the errors of a mount that lacks its files would mislead.
    uses = [*mounts.uses(), *_file_uses(project), *build_uses(_builds(application, built))]
    checkout_notices = check_checkout(application.origin.directory, uses)
    all_services = application.all_services
    links = [link for key in application.enabled for link in all_services[key].get("links", ())]
    completing = awaited_to_complete(all_services)
    rewritten = {}
    for key in services:
        service = rewritten[key] = as_stack_service(project, key, links, must_complete=key in completing)
        mounts.translate(key, service)
        service["depends_on"] = _dependencies(application, key)
        _name_login_services(application, service)
    content = {
        "services": rewritten,
        "networks": _networks(project),
        "volumes": {**declared, **mounts.volumes},
        "secrets": _used(project, "secrets", rewritten),
        "configs": {**_used(project, "configs", rewritten), **mounts.packer.configs},
    }
    project = replace(project, content=content)
    # By now every secret and config has a name.
    stack = replace(convert(project, name), named_payloads=named_payloads(application.project))
    for key, spec in stack.services.items():
        spec.name = service_name(name, key)
        complete_spec(project, key, spec, services[key])
        if key in completing or _is_unwatched_one_shot(all_services, key, spec):
            drop_inherited_check(spec)
    validate(project, stack)
    policies = {spec.name: services[key].get("pull_policy") for key, spec in stack.services.items()}
    stack = replace(
        stack,
        completing=completing,
        inactive={service_name(name, key) for key in application.inactive},
        dns_names=_dns_names(application, project, stack),
        resolutions={
            service: "never" if policy == "never" else "always"
            for service, policy in policies.items()
            if policy and policy not in _NOT_LOOKED_UP_AGAIN
        },
    )
    ignored_keys = sorted({*ignored, *project.findings.ignored})
    return Translation(
        stack,
        mounts.lines,
        ignored_keys,
        mounts.notices,
        mounts.packer.databases,
        mounts.missing_volumes,
        mounts.sources,
        mounts.copied,
        edited=mounts.packer.edited,
        checkout_notices=checkout_notices,
        proposal=mounts.propose(),
        folder_checks=mounts.packer.checks,
    )


def _dns_names(application: Application, project: Project, stack: Stack) -> dict[str, set[str]]:
    """Returns `Stack.dns_names`, with the keys of the services that the command has merely not selected."""
    names = short_names(stack.services.values())
    for key, service in application.inactive.items():
        if not service.get("profiles") and "network_mode" not in service:
            for network in service.get("networks") or [DEFAULT_NETWORK]:
                names.setdefault(project.name_of("networks", network), set()).add(key)
    return names


def with_builds(stack: Stack, application: Application, keys: Iterable[str]) -> Stack:
    """Gives the stack the builds of these services, of the images that they name, and of their bases."""
    builds, images = _builds(application, keys), _images(application)
    return replace(stack, builds=builds, images=images, variables=application.project.variables)


def check_contexts(application: Application, keys: Iterable[str]) -> None:
    """Raises FailedPrecondition if the checkout lacks a part of what these services are built from."""
    check_checkout(application.origin.directory, [*build_uses(_builds(application, keys))])


def _images(application: Application) -> dict[str, str]:
    """Returns the image name of every service; the default is PROJECT-SERVICE."""
    name, all_services = application.origin.name, application.all_services
    return {key: service.get("image") or f"{name}-{key}".lower() for key, service in all_services.items()}


def _builds(application: Application, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Returns, by service, the `build` sections needed for these services' images and their bases."""
    active = application.project.section("services")
    all_services, images = application.all_services, _images(application)
    pulled = {
        key
        for key, service in all_services.items()
        if service.get("pull_policy") == "always" and "image" in service
    }
    builds = {
        key: service["build"]
        for key, service in all_services.items()
        if "build" in service and key not in pulled
    }
    # The build of a profile, such as one for development, must not replace an image unasked.
    builders = {
        with_tag(images[key]): key
        for key in reversed(builds)
        if key in active or "profiles" not in all_services[key]
    }
    needed, pending = {}, [*keys]
    of_steps = [image for key in pending for image in _step_images(active.get(key, {}))]
    pending += (builders[image] for image in of_steps if image in builders)
    for name in pending:
        key = name if name in builds else builders.get(with_tag(images.get(name, "")), "")
        if key and key not in needed:
            needed[key] = builds[key]
            pending += service_contexts(builds[key]).values()
    return needed


def _step_images(service: Mapping[str, Any]) -> list[str]:
    """Returns the images that the service's `pre_start` steps name, each with its tag."""
    steps = service.get("pre_start") or service.get(EXTENSION, {}).get("pre_start", ())
    return [with_tag(step["image"]) for step in steps if step.get("image")]


def _file_uses(project: Project) -> Iterator[Use]:
    """Yields the files of the secrets and configs that the services get."""
    for kind in ("secrets", "configs"):
        for reference in (
            entry for service in project.section("services").values() for entry in service.get(kind, ())
        ):
            if file := project.section(kind).get(reference["source"], {}).get("file"):
                yield Use(Path(file), needs_git=False)


def _is_unwatched_one_shot(services: Mapping[str, Any], key: str, spec: pb.ServiceSpec) -> bool:
    """Whether the service is a job or is never restarted, and nothing waits for it to be healthy."""
    is_final = spec.task_template.restart_policy.condition == pb.RESTART_CONDITION_NONE
    conditions = (
        service.get("depends_on", {}).get(key, {}).get("condition") for service in services.values()
    )
    is_watched = HEALTHY in conditions or spec.endpoint_spec.ports or spec.endpoint_spec.routes
    return (is_final or is_job(spec.mode)) and not is_watched


def _routes_with_options(service: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [route for route in service.get(EXTENSION, {}).get("routes", ()) if isinstance(route, dict)]


def _name_login_services(application: Application, service: Mapping[str, Any]) -> None:
    """Replaces project services in the routes' `forward_auth` by their swarm names, also inactive ones."""
    for route in _routes_with_options(service):
        key, _, rest = route.get("forward_auth", "").partition(":")
        if key in application.all_services:
            route["forward_auth"] = f"{service_name(application.origin.name, key)}:{rest}"


def _dependencies(application: Application, name: str) -> dict[str, Any]:
    """Returns the service's `depends_on` for the stack.

    A service's name resolves once it is healthy, so that is when it counts as started.
    """
    project = application.project
    dependencies_by_name = {}
    for other, dependency in project.section("services")[name].get("depends_on", {}).items():
        if other not in application.inactive:
            is_started = dependency.get("condition") != COMPLETED
            dependencies_by_name[other] = {**dependency, "condition": HEALTHY} if is_started else dependency
        elif dependency.get("required", True):
            text = f'service "{name}" depends on service "{other}", whose profile is not enabled'
            project.refuse(("services", name, "depends_on", other), text)
    return dependencies_by_name


def _mounts(application: Application, project: Project, declared: dict[str, Any]) -> dict[str, list[Mount]]:
    """The mounts of each service, with those of `volumes_from`. Adds the volumes for these to `declared`.

    Inactive services count too, so that a service is the same whichever others are selected.
    """
    services = application.all_services
    # Their errors do not concern this deployment.
    inactive = replace(project, content={**project.content, "services": services}, findings=Diagnostics())
    direct_mounts = {}
    for name in dict.fromkeys([*application.enabled, *services]):
        mounts = own_mounts(inactive if name in application.inactive else project, name)
        direct_mounts[name] = [_as_bind_mount(application, mount) for mount in mounts]
    volumes_from = {
        name: [text.partition(":")[::2] for text in services[name].get("volumes_from", ())]
        for name in application.enabled
    }
    for other in {
        other for source_services in volumes_from.values() for other, _ in source_services
    } & direct_mounts.keys():
        for number, mount in enumerate(direct_mounts[other]):
            if mount["type"] == "volume" and not mount.get("source"):
                # Only a volume with a name can be shared.
                key = object_name(f"{other}{mount.get('target')}")
                declared[key], direct_mounts[other][number] = {}, {**mount, "source": key}
    all_mounts = direct_mounts
    for _ in range(sum(map(bool, volumes_from.values()))):
        all_mounts = {
            name: by_target(
                [
                    *(
                        m
                        for other, mode in volumes_from.get(name, ())
                        for m in _shared_mounts(all_mounts, other, mode)
                    ),
                    *mounts,
                ]
            )
            for name, mounts in direct_mounts.items()
        }
    return all_mounts


def _shared_mounts(mounts: Mapping[str, Sequence[Mount]], other: str, mode: str) -> list[Mount]:
    """Returns the mounts that `volumes_from: OTHER:MODE` inherits: all but tmpfs."""
    shared = [mount for mount in mounts.get(other, ()) if mount["type"] != "tmpfs"]
    return [{**mount, "read_only": True} for mount in shared] if mode == "ro" else shared


def _as_bind_mount(application: Application, mount: Mount) -> Mount:
    """Turns a volume that only stands for a folder of the project into a bind mount of that folder."""
    volume = application.project.section("volumes").get(mount.get("source", ""), {})
    options, directory = volume.get("driver_opts", {}), application.origin.directory
    if mount["type"] != "volume" or "bind" not in options.get("o", "").split(",") or "device" not in options:
        return mount
    source = absolute(directory, options["device"])
    if not source.startswith(f"{directory}/"):
        return mount
    return {
        **{key: value for key, value in mount.items() if key != "volume"},
        "type": "bind",
        "source": source,
    }


def _networks(project: Project) -> dict[str, Any]:
    """Returns the stack's networks: bridges become overlays, and each `network_mode` an external network."""
    stack_networks = {}
    for key, network in {DEFAULT_NETWORK: {}, **project.section("networks")}.items():
        stack_networks[key] = dict(network)
        if network.get("external"):
            continue
        stack_networks[key]["name"] = dns_name(project.name_of("networks", key))
        pools = network.get("ipam", {}).get("config", [])
        ipv4_pools = [pool for pool in pools if ":" not in pool.get("subnet", "")]
        if ipv4_pools != pools and not network.get("enable_ipv6"):
            # The engine ignores them too, so files switch IPv6 off with that one key.
            stack_networks[key]["ipam"] = {**network["ipam"], "config": ipv4_pools}
            project.warn(("networks", key), f"network {key}: IPv6 subnets are ignored without enable_ipv6")
        if network.get("driver", "bridge") == "bridge":
            # A bridge ends at its host.
            stack_networks[key].pop("driver", None)
            options = dict(stack_networks[key].pop("driver_opts", None) or {})
            if ENCRYPTED_OPTION in options:
                stack_networks[key]["driver_opts"] = {ENCRYPTED_OPTION: options.pop(ENCRYPTED_OPTION)}
            if options:
                project.findings.ignored.add("networks.driver_opts")
    for service in project.section("services").values():
        if mode := service.get("network_mode"):
            stack_networks[network_of_mode(mode)] = {"name": mode, "external": True}
    return stack_networks


def _used(project: Project, kind: str, services: Mapping[str, Any]) -> dict[str, Any]:
    """The secrets or configs that services and routes get; Compose does not read the others."""
    used = {reference["source"] for service in services.values() for reference in service[kind]}
    if kind == "secrets":
        used |= {
            route.get("basic_auth")
            for service in services.values()
            for route in _routes_with_options(service)
        }
    used_objects = {key: dict(declared) for key, declared in project.section(kind).items() if key in used}
    for key, declared in used_objects.items():
        if not declared.get("external"):
            declared["name"] = object_name(project.name_of(kind, key))
            if kind == "configs" and not declared.keys() & {"file", "environment"}:
                # A config cannot be empty.
                declared.setdefault("content", "\n")
    return used_objects
