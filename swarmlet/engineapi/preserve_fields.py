"""Preserves the fields of a spec that a client of the Engine API, or its API version, does not know.

Such clients read a spec, change it, and send it back without the keys that they do not know. Those
settings would be lost, so they stay as they are; Swarmlet's own commands can change them.
"""

from copy import deepcopy
from operator import attrgetter
from typing import Any, Final

from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.api.field_marks import leads_to_marks, marked_fields
from swarmlet.rules.services.spec_changes import update_config_of
from swarmlet.runtime.docker.api.connection import Version
from swarmlet.transport.addresses import is_ip_address

_KEYS: Final = {
    "Mount": attrgetter("type", "source", "target", "read_only"),
    # Rotating a secret puts one of another name at the same target.
    "SecretReference": attrgetter("file.name"),
    "ConfigReference": attrgetter("config_name", "file.name"),
    "PortConfig": attrgetter("protocol", "target_port", "published_port", "publish_mode"),
}
"""By message: what tells the entries of a list apart."""


def keep_unknown(requested: Message, current: Message, version: Version) -> None:
    """Copies to `requested` the current values of omitted fields that this API version does not have.

    A field's `docker_api` option in the proto names the version that introduced it.
    """
    marks = marked_fields(current.DESCRIPTOR, pb.docker_api)
    present_names = {field.name for field, _ in requested.ListFields()}
    for field, value in current.ListFields():
        since, is_given = marks.get(field.name), field.name in present_names
        if since and (since == "none" or version < tuple(map(int, since.split(".")))):
            if not is_given:
                requested.MergeFrom(type(requested)(**{field.name: value}))
        elif not leads_to_marks(field, pb.docker_api):
            continue
        elif field.is_repeated:
            key = _KEYS[value[0].DESCRIPTOR.name]
            # Entries that look alike to the client, such as one port on two addresses, are paired in order.
            before: dict[object, list[Message]] = {}
            for entry in value:
                before.setdefault(key(entry), []).append(entry)
            for entry in getattr(requested, field.name):
                if alike := before.get(key(entry)):
                    keep_unknown(entry, alike.pop(0) if len(alike) > 1 else alike[0], version)
        # A client that leaves out a mode, or a setting that it has learned, wants all of it gone.
        elif is_given or not (since or field.containing_oneof):
            keep_unknown(getattr(requested, field.name), value, version)


def preserve_fields(requested: pb.ServiceSpec, current: pb.ServiceSpec, version: Version) -> None:
    """Adds to `requested` the present settings that a client of this version does not know."""
    # Workers load this module too, and none of the managers' code.
    from swarmlet.control.validation.import_guard import keep_import_guard

    keep_unknown(requested, current, version)
    keep_import_guard(current, requested)
    for server in requested.task_template.container_spec.dns_config.nameservers:
        if not is_ip_address(server):
            return  # Validation must reject it, so it must not count as equivalent to the stored spec.
    _preserve_equivalent_fields(requested, current)


def _preserve_equivalent_fields(requested: pb.ServiceSpec, current: pb.ServiceSpec) -> None:
    """Keeps the stored form of each field whose meaning has not changed.

    Some clients read a spec with its defaults and send them back: tasks need not be replaced for that.
    """
    normalized, before = _normalized(requested), _normalized(current)
    stored = deepcopy(current)
    for part in ("update_config", "rollback_config"):
        if getattr(normalized, part) != getattr(before, part):
            # An absent one has the parallelism 1, and an empty one has no limit.
            getattr(stored, part).CopyFrom(update_config_of(current, part))
    for part in ("task_template", "update_config", "rollback_config", "endpoint_spec"):
        _keep_if_equivalent(part, requested, stored, normalized, before)


def _keep_if_equivalent(
    name: str, requested: Message, stored: Message, normalized: Message, before: Message
) -> None:
    """Gives a field of `requested` its stored value if both mean the same; else does so for its subfields.

    `normalized` and `before` are the normalized forms of `requested` and `stored`.
    """
    if _value(normalized, name) == _value(before, name):
        requested.ClearField(name)
        requested.MergeFrom(type(requested)(**{name: _value(stored, name)}))
    elif isinstance(part := _value(requested, name), Message):
        others = [getattr(message, name) for message in (stored, normalized, before)]
        for field in part.DESCRIPTOR.fields:
            _keep_if_equivalent(field.name, part, *others)


def _value(message: Message, name: str) -> Any:
    """Returns the value of a field; None if the field is absent."""
    is_absent = message.DESCRIPTOR.fields_by_name[name].has_presence and not message.HasField(name)
    return None if is_absent else getattr(message, name)


def _normalized(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns the spec with defaults filled in, and without values that have no effect."""
    normalized = with_defaults(pb.Service(spec=spec)).spec
    task = normalized.task_template
    if task.runtime == "container":
        task.ClearField("runtime")
    if task.container_spec.isolation == "default":
        task.container_spec.ClearField("isolation")
    if servers := task.container_spec.dns_config.nameservers:
        # Clients are not shown the others.
        servers[:] = [server for server in servers if is_ip_address(server)]
    # Docker's client adds empty parts, and sorts these lists, whatever it was asked to change.
    container, resources = task.container_spec, task.resources
    for part in (
        container.dns_config,
        container.privileges,
        resources.limits,
        resources.reservations,
        task.placement,
        normalized.endpoint_spec,
    ):
        part.SetInParent()
    container.mounts.sort(key=attrgetter("target"))
    container.ulimits.sort(key=attrgetter("name"))
    return normalized
