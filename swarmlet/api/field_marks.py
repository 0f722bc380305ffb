"""Finds the fields of a spec that are marked with one of the options in options.proto."""

from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor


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
