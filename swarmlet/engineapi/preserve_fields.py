"""Preserves the fields of a service that a client of the Engine API, or its API version, does not know.

Such clients read a spec, change it, and send it back without the keys that they do not know. Those
settings would be lost, so they stay as they are; `swarmlet service update` can change them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final, TypeVar

from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.runtime.docker.api.connection import Version
from swarmlet.transport.addresses import is_ip_address

M = TypeVar("M", pb.Mount, pb.PortConfig, pb.SecretReference, pb.ConfigReference)

NEVER: Final[Version] = (9999, 0)

_PRESERVED: Final[tuple[tuple[str, str, Version], ...]] = (
    # Where it is, what it is called, and the first version whose clients know it.
    ("", "follow_image_ns", NEVER),
    ("", "backup", NEVER),
    ("", "canary", NEVER),
    ("", "pre_start", NEVER),
    ("mode.replicated", "autoscale", NEVER),
    ("mode.replicated", "stopped_replicas", NEVER),
    ("endpoint_spec", "routes", NEVER),
    ("mode.replicated_job", "schedule", NEVER),
    ("mode.global_job", "schedule", NEVER),
    ("task_template.restart_policy", "max_delay_ns", NEVER),
    ("task_template.placement", "sticky_volumes", NEVER),
    ("task_template.placement", "sticky_wait_ns", NEVER),
    ("task_template.placement", "pin_volumes", NEVER),
    ("task_template.placement", "single_writer", NEVER),
    ("task_template.container_spec.privileges", "privileged", NEVER),
    ("task_template.container_spec.privileges", "devices", NEVER),
    ("task_template.container_spec.privileges", "device_requests", NEVER),
    ("task_template.container_spec.privileges", "unconfined_system_paths", NEVER),
    ("task_template.resources", "swap_bytes", (1, 52)),
    ("task_template.resources", "memory_swappiness", (1, 52)),
    ("task_template.container_spec", "oom_score_adj", (1, 46)),
    ("task_template.container_spec.privileges", "seccomp", (1, 44)),
    ("task_template.container_spec.privileges", "apparmor", (1, 44)),
    ("task_template.container_spec.privileges", "no_new_privileges", (1, 44)),
    ("task_template.container_spec.healthcheck", "start_interval_ns", (1, 44)),
)
_PRESERVED_OF_MOUNTS: Final[tuple[tuple[str, str, Version], ...]] = (
    ("bind_options", "create_mountpoint", (1, 42)),
    ("bind_options", "read_only_non_recursive", (1, 44)),
    ("bind_options", "read_only_force_recursive", (1, 44)),
    ("volume_options", "subpath", (1, 45)),
    ("tmpfs_options", "options", (1, 46)),
)
# What tells entries apart.
_MOUNT_KEY = attrgetter("type", "source", "target", "read_only")
_SECRET_KEY = attrgetter("secret_name", "file.name")
_CONFIG_KEY = attrgetter("config_name", "file.name")
_PORT_KEY = attrgetter("protocol", "target_port", "published_port", "publish_mode")


def preserve_fields(requested: pb.ServiceSpec, current: pb.ServiceSpec, version: Version) -> None:
    """Adds to `requested` the present settings that a client of this version does not know."""
    for path, name, known_since in _PRESERVED:
        if version < known_since:
            _keep(requested, current, path.split(".") if path else [], name)
    mounts, before = (spec.task_template.container_spec.mounts for spec in (requested, current))
    for mount, known_mount in _known(mounts, before, _MOUNT_KEY):
        for path, name, known_since in _PRESERVED_OF_MOUNTS:
            if version < known_since:
                _keep(mount, known_mount, [path], name)
    configs, earlier = (spec.task_template.container_spec.configs for spec in (requested, current))
    for config, known_config in _known(configs, earlier, _CONFIG_KEY):
        for name in ("archive_part", "writable"):
            _keep(config, known_config, ["file"], name)
    for port, known_port in _known(requested.endpoint_spec.ports, current.endpoint_spec.ports, _PORT_KEY):
        for name in ("host_ip", "source"):
            _keep(port, known_port, [], name)
    secrets, secrets_before = (spec.task_template.container_spec.secrets for spec in (requested, current))
    for secret, known_secret in _known(secrets, secrets_before, _SECRET_KEY):
        _keep(secret, known_secret, [], "env")
    for server in requested.task_template.container_spec.dns_config.nameservers:
        if not is_ip_address(server):
            return  # It is to be refused, not taken for the present form.
    _preserve_equivalent_fields(requested, current)


def _preserve_equivalent_fields(requested: pb.ServiceSpec, current: pb.ServiceSpec) -> None:
    """Keeps the stored form of parts of the spec whose meaning has not changed.

    Some clients read a spec with its defaults and send them back: tasks need not be replaced for that.
    """
    meant, before = _normalized(requested), _normalized(current)
    for part in ("task_template", "update_config", "rollback_config", "endpoint_spec"):
        if getattr(meant, part) != getattr(before, part):
            continue
        requested.ClearField(part)
        if current.HasField(part):
            getattr(requested, part).CopyFrom(getattr(current, part))


def _normalized(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns the spec with defaults filled in, and without values that have no effect."""
    meant = with_defaults(pb.Service(spec=spec)).spec
    task = meant.task_template
    if task.runtime == "container":
        task.ClearField("runtime")
    if task.container_spec.isolation == "default":
        task.container_spec.ClearField("isolation")
    if servers := task.container_spec.dns_config.nameservers:
        # Clients are not shown the others.
        servers[:] = [server for server in servers if is_ip_address(server)]
    if not task.container_spec.dns_config.ByteSize():
        task.container_spec.ClearField("dns_config")
    return meant


def _keep(requested: Message, current: Message, path: list[str], name: str) -> None:
    for step in path:
        if not current.HasField(step):
            return
        oneof = current.DESCRIPTOR.fields_by_name[step].containing_oneof
        if oneof is not None and requested.WhichOneof(oneof.name) != step:
            return
        requested, current = getattr(requested, step), getattr(current, step)
    if _has(current, name) and not _has(requested, name):
        requested.MergeFrom(type(requested)(**{name: getattr(current, name)}))


def _has(message: Message, name: str) -> bool:
    return any(field.name == name for field, _ in message.ListFields())


def _known(requested: Iterable[M], current: Iterable[M], key: Callable[[M], object]) -> Iterator[tuple[M, M]]:
    """Pairs each requested entry with the current one of the same key, if there is one."""
    before = {key(entry): entry for entry in current}
    return ((entry, before[key(entry)]) for entry in requested if key(entry) in before)
