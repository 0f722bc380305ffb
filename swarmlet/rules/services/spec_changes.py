"""Classifies a change of a service's spec, and applies a change that is no release to another revision. Pure.

The update state machine (`updates`) decides by the class what the change does to an update.
"""

from collections.abc import MutableMapping, MutableSequence
from copy import deepcopy
from enum import Enum, auto
from typing import Any

from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.rules.nodes.constraints import contradict
from swarmlet.rules.services.revision import revision_digest


class Change(Enum):
    """The kinds of spec change. A change with several parts gets the first kind that applies."""

    RELEASE = auto()
    """Tasks run something else: another image, command, variable, mount, target port, or secret data."""
    PLACEMENT = auto()
    METADATA = auto()
    """Settings that tasks do not see, such as the service's labels, its budget and its update settings."""
    SCALING = auto()
    NONE = auto()
    """At most the registry login differs."""


def classify(before: pb.ServiceSpec, after: pb.ServiceSpec) -> Change:
    """Returns the first kind of change that applies: RELEASE, PLACEMENT, METADATA, SCALING or NONE.

    A release changes what the tasks run. Metadata are settings that tasks do not see, such as service labels.
    """
    if revision_digest(before) != revision_digest(after):
        return Change.RELEASE
    if before.task_template.placement != after.task_template.placement:
        return Change.PLACEMENT
    if _metadata(before) != _metadata(after):
        return Change.METADATA
    return Change.NONE if before.mode == after.mode else Change.SCALING


def carry_over(before: pb.ServiceSpec, after: pb.ServiceSpec, earlier: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of `earlier` with the scaling, placement and metadata changes from `before` to `after`.

    Settings that depend on the release are not carried over: the image's platforms and login, and ports and
    routes if the release has changed those too. A rollback keeps the backups and the budget anyway.
    """
    spec = deepcopy(earlier)
    if before.mode != after.mode:
        spec.mode.CopyFrom(after.mode)
    if before.endpoint_spec != after.endpoint_spec and before.endpoint_spec == earlier.endpoint_spec:
        spec.endpoint_spec.CopyFrom(after.endpoint_spec)
    for name in ("labels", "follow_image_ns", "canary", "no_port_check"):
        _merge_field(name, before, after, spec)
    for name in ("update_config", "rollback_config"):
        old_config, new_config = update_config_of(before, name), update_config_of(after, name)
        if old_config != new_config:
            config = getattr(spec, name)
            config.CopyFrom(update_config_of(earlier, name))
            _merge_fields(old_config, new_config, config)
    _merge_placement(*(revision.task_template.placement for revision in (before, after, spec)))
    return spec


def update_config_of(spec: pb.ServiceSpec, name: str) -> pb.UpdateConfig:
    """Returns the spec's "update_config" or "rollback_config", or Docker's default of one task at a time."""
    is_set = spec.HasField(name)  # type: ignore[arg-type]
    return getattr(spec, name) if is_set else pb.UpdateConfig(parallelism=1)


def _metadata(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of the spec without its task template and its mode."""
    metadata = deepcopy(spec)
    metadata.ClearField("task_template")
    metadata.ClearField("mode")
    # Clients differ in whether they send an empty endpoint spec.
    metadata.endpoint_spec.SetInParent()
    return metadata


def _merge_placement(before: pb.Placement, after: pb.Placement, target: pb.Placement) -> None:
    """Applies to `target` the differences between two placements, except for the image's platforms.

    A new constraint is left out if it contradicts one that only `target` has: a release has removed that one,
    and a rollback with both would find no node.
    """
    restored = set(target.constraints) - set(before.constraints)
    after = deepcopy(after)
    after.constraints[:] = [
        rule for rule in after.constraints if rule in before.constraints or not contradict([rule], restored)
    ]
    _merge_fields(before, after, target, skip="platforms")


def _merge_fields(before: Any, after: Any, target: Any, *, skip: str = "") -> None:
    """Applies to `target` the differences between two messages of its type."""
    for field in target.DESCRIPTOR.fields:
        if field.name != skip:
            _merge_field(field.name, before, after, target)


def _merge_field(name: str, before: Any, after: Any, target: Any) -> None:
    """Applies to `target` the difference in one field. Maps and lists are merged item by item."""
    old, new, merged = getattr(before, name), getattr(after, name), getattr(target, name)
    has_presence = target.DESCRIPTOR.fields_by_name[name].has_presence
    if old == new and not (has_presence and before.HasField(name) != after.HasField(name)):
        return
    if has_presence and not after.HasField(name):
        target.ClearField(name)
    elif isinstance(new, Message):
        merged.CopyFrom(new)
    elif isinstance(new, MutableMapping):
        for key in set(old) - set(new):
            merged.pop(key, None)
        merged.update({key: value for key, value in new.items() if old.get(key) != value})
    elif isinstance(new, MutableSequence):
        if any(item not in new and item not in merged for item in old):
            # It corrects the release's own item, whose replacement may contradict the earlier ones.
            return
        kept_items = [deepcopy(item) for item in merged if item in new or item not in old]
        added = [item for item in new if item not in old and item not in kept_items]
        del merged[:]
        merged.extend([*kept_items, *added])
    else:
        setattr(target, name, new)
