"""Rejects service settings that cannot be carried out, although earlier versions stored them.

They are refused where they are new. A service that has one already can still be changed and rolled back.
"""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.modes import is_global
from swarmlet.api.pushed_images import is_pushed
from swarmlet.api.tasktemplates import context_for, expand
from swarmlet.control.validation.service_spec import TEMPLATES_CHECKED_MAX
from swarmlet.registry.reference import ImageReference, is_image_reference
from swarmlet.transport.addresses import is_ip_address

HOSTNAME_BYTES_MAX = 64
"""The kernel's limit."""
FOLLOW_DAYS_MAX = 30
PUBLISHED_PORTS_MAX = 5_000
"""A port costs every node two sockets and its rules, or in host mode a process of the engine."""
_PLACEHOLDER_ID = "x" * 25


def check_settings(spec: pb.ServiceSpec, current: pb.ServiceSpec | None = None) -> None:
    """Raises InvalidArgument for the first refused setting that the `current` spec does not have."""
    current_refusals = set() if current is None else set(_refusals(current))
    for reason in _refusals(spec):
        if reason not in current_refusals:
            raise InvalidArgument(reason)
    generic = spec.task_template.resources.reservations.generic_resources
    if current is None or generic != current.task_template.resources.reservations.generic_resources:
        for requested in (resource.discrete for resource in generic):
            # A negative reservation would add to what a node has.
            if requested.value < 0:
                raise InvalidArgument(
                    f"invalid generic-resource value {requested.kind}={requested.value}: Must be at least 0"
                )


def _refusals(spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields an error text for each setting of the spec that cannot be applied."""
    task, container = spec.task_template, spec.task_template.container_spec
    yield from _hostname_errors(spec)
    yield from _follow_image_errors(spec)
    yield from _resource_errors(task.resources)
    yield from _security_profile_errors(container.privileges)
    if (count := len(spec.endpoint_spec.ports)) > PUBLISHED_PORTS_MAX:
        yield (
            f"a service can publish at most {PUBLISHED_PORTS_MAX:,} ports, not {count:,}: narrow the range, "
            "or publish none and use the host's network (--network host)"
        )
    for server in container.dns_config.nameservers:
        if not is_ip_address(server):
            yield f"invalid DNS server {server!r}: Must be an IP address"
    for config in container.configs:
        if config.HasField("runtime"):
            yield f"config {config.config_name} needs a file as its target: only Windows has runtime configs"
    for mount in container.mounts:
        kind = word_of(pb.MountType, mount.type)
        for owner in ("bind", "volume", "tmpfs"):
            if owner != kind and getattr(mount, f"{owner}_options").ByteSize():
                yield f"invalid mount at {mount.target}: {owner} options cannot be used with type {kind}"


def _hostname_errors(spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields why the hostname is invalid, if it is.

    A template is expanded with the shortest values that a task can have.
    """
    hostname = spec.task_template.container_spec.hostname
    if "{{" in hostname:
        if len(hostname) > TEMPLATES_CHECKED_MAX:
            return
        slot = int(not is_global(spec.mode))
        task = pb.Task(
            id=_PLACEHOLDER_ID,
            service_id=_PLACEHOLDER_ID,
            node_id=_PLACEHOLDER_ID,
            service_name=spec.name,
            service_labels=spec.labels,
            slot=slot,
        )
        try:
            hostname = expand(hostname, context_for(task, "x", pb.Platform()), "hostname")
        except InvalidArgument:
            return  # It may work with a real node's values.
    if (size := len(hostname.encode())) > HOSTNAME_BYTES_MAX:
        yield f"invalid hostname: Must be at most {HOSTNAME_BYTES_MAX} characters, but has {size}"


def _follow_image_errors(spec: pb.ServiceSpec) -> Iterator[str]:
    if not spec.follow_image_ns:
        return
    if not 10**9 <= spec.follow_image_ns <= FOLLOW_DAYS_MAX * 86_400 * 10**9:
        yield f"invalid interval to follow the image: Must be between a second and {FOLLOW_DAYS_MAX} days"
    image = spec.task_template.container_spec.image
    reference = ImageReference.parse(image) if is_image_reference(image) else None
    if reference is None or reference.is_image_id() or (reference.digest and not reference.tag):
        yield f"cannot follow the image {image}: name it with a tag, such as app:latest"
    elif is_pushed(image):
        yield f"cannot follow the image {image}: it was pushed to the swarm, and is in no registry"


def _resource_errors(resources: pb.ResourceRequirements) -> Iterator[str]:
    if resources.reservations.pids:
        yield "pids can be limited, but not reserved"
    if resources.limits.generic_resources:
        yield "generic resources can be reserved, but not limited"


def _security_profile_errors(privileges: pb.Privileges) -> Iterator[str]:
    for name, off, mode, has_profile in (
        ("seccomp", "unconfined", privileges.seccomp.mode, bool(privileges.seccomp.profile)),
        ("AppArmor", "disabled", privileges.apparmor.mode, bool(privileges.apparmor.profile)),
    ):
        if mode not in ("", "default", off, "custom"):
            yield f"invalid {name} mode {mode!r}: Must be default, {off} or custom"
        elif has_profile != (mode == "custom"):
            yield f"invalid {name} options: the mode custom and a profile must be given together"
