"""Finds the fields of a spec that are marked with one of the options in options.proto."""

from __future__ import annotations

from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.features import require_feature


@cache
def marked_fields(message: Descriptor, option: Any) -> dict[str, Any]:
    """The fields that have the option, or lead to one that has: by name, with the option's value or None."""
    marks_by_name = {}
    for field in message.fields:
        value = field.GetOptions().Extensions[option]
        if value or leads_to_marks(field, option):
            marks_by_name[field.name] = value or None
    return marks_by_name


def leads_to_marks(field: FieldDescriptor, option: Any) -> bool:
    """Whether the field's message type has a field with the option, at any depth."""
    return field.message_type is not None and bool(marked_fields(field.message_type, option))


def require_features(spec: Message, level: int, current: Message | None = None) -> None:
    """Raises FailedPrecondition if a set field that differs from `current` needs a higher feature level."""
    marks = marked_fields(spec.DESCRIPTOR, pb.level)
    # Only those that are set: an empty message, such as a budget of 0, differs from an absent one.
    stored = {} if current is None else dict(current.ListFields())
    for field, value in spec.ListFields():
        before = stored.get(field)
        if field.name not in marks or value is False or value == before:
            continue
        require_feature(field.GetOptions().Extensions[pb.feature], marks[field.name] or 0, level)
        if leads_to_marks(field, pb.level):
            for entry in value if field.is_repeated else [value]:
                require_features(entry, level, None if field.is_repeated else before)
