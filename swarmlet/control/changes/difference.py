"""The settings in which two specs differ, by the names that `inspect` shows. Pure.

Driven by the descriptors, so a new field needs nothing here. Two messages that are not equal always have a
difference. Bytes and internal fields may be secret: only the fact that they differ is reported.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.rules.routes.spec import route_name
from swarmlet.util.quantities import format_duration

NOT_SHOWN: Final = "(not shown)"
_ITEM_KEYS: Final = ("SecretName", "ConfigName", "TargetPort", "Target", "PathInContainer", "Name")
"""The keys that identify a list item, in order of preference. Without any, its position does."""


@dataclass(frozen=True)
class Difference:
    path: str
    """Such as `TaskTemplate.ContainerSpec.Env[COLOUR]`."""
    old: Any = None
    """As in Docker's JSON; None if it is not set."""
    new: Any = None
    is_hidden: bool = False
    """The old value is left out, and the new one too if it is None."""
    field: str = ""
    """The protobuf field's name, which includes the unit."""

    def __str__(self) -> str:
        if self.is_hidden and self.new is None:
            return f"{self.path}: changed {NOT_SHOWN}"
        old = NOT_SHOWN if self.is_hidden else self.text_of(self.old)
        return f"{self.path}: {old} -> {self.text_of(self.new)}"

    def text_of(self, value: Any) -> str:
        """Formats a setting's old or new value for display, on one line."""
        if value is None:
            return "(none)"
        if isinstance(value, int) and self.field.endswith("_ns"):
            return format_duration(value)
        if isinstance(value, int) and self.field.endswith("_bytes") and value > 0 and not value % 2**20:
            return f"{value // 2**20}MiB"
        if isinstance(value, int) and self.field == "nano_cpus":
            return f"{value / 1e9:g} CPU"
        return json.dumps(value, ensure_ascii=False)


def differences(old: Message | None, new: Message | None) -> list[Difference]:
    """Compares two messages of one type, in the order of its fields.

    With None for one of them, returns all settings of the other.
    """
    return list(_diff_messages("", old, new))


def _diff_messages(path: str, old: Message | None, new: Message | None) -> Iterator[Difference]:
    present = new if old is None else old
    if present is None or old == new:
        return
    documents = [{} if message is None else to_docker(message) for message in (old, new)]
    is_found = False
    for field in cast(Sequence[FieldDescriptor], present.DESCRIPTOR.fields):
        before, after = _value(old, field), _value(new, field)
        values = [document.get(field.json_name) for document in documents]
        # A zero that appears with its message may mean something: a parallelism of 0 is "all at once".
        if before != after or (field.message_type is None and values[0] != values[1]):
            name = f"{path}.{field.json_name}" if path else field.json_name
            for difference in _diff_field(name, field, before, after, *values):
                is_found = True
                yield difference
    if is_found:
        return
    if old is None or new is None:
        yield Difference(path, None if old is None else {}, None if new is None else {})
    else:
        # Fields that only a newer version knows.
        yield Difference(path or "Spec", is_hidden=True)


def _value(message: Message | None, field: FieldDescriptor) -> Any:
    """Returns the field's value; None if it is not set."""
    if message is None:
        return None
    value = getattr(message, field.name)
    is_set = message.HasField(field.name) if field.has_presence else bool(value)
    return value if is_set else None


def _diff_field(
    path: str, field: FieldDescriptor, before: Any, after: Any, old: Any, new: Any
) -> Iterator[Difference]:
    """Yields the differences in one field.

    `before` and `after` are the field's values in the messages, `old` and `new` those in the JSON.
    """
    kind = field.message_type
    if field.type == FieldDescriptor.TYPE_BYTES or field.GetOptions().Extensions[pb.internal]:
        yield Difference(path, is_hidden=True)
    elif kind is not None and kind.GetOptions().map_entry:
        yield from _diff_by_key(path, old or {}, new or {})
    elif field.is_repeated and field.name == "env":
        yield from _diff_lists(path, _variables(old or ()), _variables(new or ()))
    elif field.is_repeated and kind is not None:
        yield from _diff_lists(path, _items(before or (), old or ()), _items(after or (), new or ()))
    elif kind is not None and not isinstance(old or new, str):
        yield from _diff_messages(path, before, after)
    else:
        yield Difference(path, old, new, field=field.name)


@dataclass(frozen=True)
class _Item:
    message: Message
    shown: Any


def _diff_lists(path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[Difference]:
    """Yields the differences between two lists of keyed items, including a change of their order."""
    yield from _diff_by_key(path, old, new)
    before, after = [key for key in old if key in new], [key for key in new if key in old]
    if before != after:
        yield Difference(f"{path} (order)", before, after)


def _diff_by_key(path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[Difference]:
    for key in {**old, **new}:
        before, after = old.get(key), new.get(key)
        if isinstance(before, _Item) and isinstance(after, _Item) and isinstance(before.shown, dict):
            yield from _diff_messages(f"{path}[{key}]", before.message, after.message)
        elif before != after:
            before, after = (value.shown if isinstance(value, _Item) else value for value in (before, after))
            yield Difference(f"{path}[{key}]", before, after)


def _variables(texts: Sequence[str]) -> dict[str, Any]:
    """Returns the values of NAME=VALUE texts by name; True for a name without one."""
    parts = [text.partition("=") for text in texts]
    return _by_key([(name, value if equals else True) for name, equals, value in parts])


def _items(messages: Sequence[Message], documents: Sequence[Any]) -> dict[str, Any]:
    """Pairs each message of a list with its JSON form, keyed by what identifies the item."""
    pairs = []
    for position, (message, item) in enumerate(zip(messages, documents, strict=True)):
        key = next((item[name] for name in _ITEM_KEYS if isinstance(item, dict) and name in item), position)
        name = route_name(message) if isinstance(message, pb.Route) else str(key)
        pairs.append((name, _Item(message, item)))
    return _by_key(pairs)


def _by_key(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a dict from the pairs, and numbers repeated keys: `53`, `53 #2`."""
    key_counts: Counter[str] = Counter()
    values_by_key = {}
    for key, value in pairs:
        key_counts[key] += 1
        values_by_key[key if key_counts[key] == 1 else f"{key} #{key_counts[key]}"] = value
    return values_by_key
