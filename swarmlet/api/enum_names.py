"""Docker's names for enum values: TASK_STATE_RUNNING is "running".

The one place that knows them, in JSON, flags, filters and what people read. Imports little, as every
command needs it.
"""

import re
from functools import cache
from typing import TYPE_CHECKING

from google.protobuf.descriptor import EnumDescriptor

from swarmlet.api import pb

if TYPE_CHECKING:
    from google.protobuf.internal.enum_type_wrapper import _EnumTypeWrapper


@cache
def words_of(enum: EnumDescriptor) -> dict[int, str]:
    """Maps each number of the enum to Docker's name for it."""
    prefix = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", enum.name).upper() + "_"
    words = {}
    for value in enum.values:
        options = value.GetOptions()
        if options.HasExtension(pb.word):
            words[value.number] = options.Extensions[pb.word]
        else:
            words[value.number] = value.name.removeprefix(prefix).lower().replace("_", "-")
    return words


def word_of[V: int](enum: _EnumTypeWrapper[V], value: V) -> str:
    """Returns the word for an enum value, or the number if it comes from a newer version."""
    return words_of(enum.DESCRIPTOR).get(value, str(value))


def by_word[V: int](enum: _EnumTypeWrapper[V]) -> dict[str, V]:
    """Maps Docker's name for each value of the enum to that value."""
    return {word_of(enum, value): value for value in enum.values()}
