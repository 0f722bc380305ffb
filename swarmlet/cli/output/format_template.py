"""Docker's `--format` and `-f`: Go's templates with the functions of Docker's command line.

`Template(text).render(value)` for the tables and `inspect`, and the values that a template sees: the
rows of a list, and objects with Docker's field names. Imported only when a template is given: the
default tables do not need it.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from google.protobuf.message import Message

from swarmlet.api.docker_json import to_docker
from swarmlet.client.errors import CliError
from swarmlet.util.gotemplate import template as gotemplate
from swarmlet.util.gotemplate.functions import Duration, Encoded, Functions, go_text
from swarmlet.util.gotemplate.template import Fields, Method

__all__ = ["Fields", "Template"]


class Template:
    """A parsed template, or "json" for all fields. Raises CliError for any other text."""

    def __init__(self, text: str) -> None:
        try:
            self._parsed = gotemplate.Template("{{json .}}" if text == "json" else text, FUNCTIONS)
        except gotemplate.TemplateError as error:
            raise CliError(f"template parsing error: {error}") from None

    def render(self, value: Any, functions: Functions | None = None) -> str:
        """Renders the template.

        Raises CliError for a field that `value` does not have; `functions` replace Docker's.
        """
        try:
            return self._parsed.render(value, functions)
        except gotemplate.TemplateError as error:
            raise CliError(f"template parsing error: {error}") from None


def to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _join(items: Any, separator: str) -> str:
    """Implements the template function `join`, for a list or for a map's sorted values."""
    if items is None:
        return ""
    if isinstance(items, Mapping):
        return separator.join(sorted(go_text(item) for item in items.values()))
    if not isinstance(items, list | tuple):
        raise TypeError(f"expected slice, got {type(items).__name__}")
    return separator.join(go_text(item) for item in items)


def _pad(text: str, before: int, after: int) -> str:
    """Surrounds text with spaces, unless it is empty."""
    return " " * before + text + " " * after if text else text


FUNCTIONS: Functions = {
    "json": to_json,
    "join": _join,
    "split": lambda text, separator: text.split(separator),
    "lower": lambda text: text.lower(),
    "upper": lambda text: text.upper(),
    "title": lambda text: re.sub(r"\b\w", lambda first: first[0].upper(), text),
    "pad": _pad,
    "truncate": lambda text, length: text[:length],
}

HEADER_FUNCTIONS: Functions = {
    name: lambda text, *_rest: text
    for name in ("json", "join", "split", "lower", "upper", "title", "truncate")
}
"""For the header line of a table: the column's title stays as it is."""


class Row(Fields):
    """One table row's values for `--format` templates, with methods that JSON output omits."""

    def __init__(self, row: Mapping[str, Any]) -> None:
        public_keys = (key for key in sorted(row) if key[0].isupper() and not isinstance(row[key], Method))
        super().__init__((key, row[key]) for key in public_keys)
        self._row = row

    def __contains__(self, name: object) -> bool:
        return name in self._row

    def __missing__(self, name: str) -> Any:
        return self._row[name]


def label_fields(labels: Mapping[str, str]) -> dict[str, Any]:
    """Returns the template fields `{{.Labels}}`, and `{{.Label "name"}}` for a single label."""
    labels_text = ",".join(f"{key}={labels[key]}" for key in sorted(labels))
    return {"Labels": labels_text, "Label": Method(lambda name: labels.get(name, ""))}


def column_titles(headers: Mapping[str, str]) -> dict[str, Any]:
    """Returns the values with which a table's template renders its header line."""
    return {**headers, "Label": Method(_label_title)}


def _label_title(name: str) -> str:
    """Returns Docker's column title for a label: "my label" for "com.example.my-label"."""
    return name.rpartition(".")[2].replace("-", " ").replace("_", " ")


def struct_of(value: Message | dict[str, Any]) -> Fields:
    """Wraps an object for templates, with Docker's field names and Go's zero values for unset fields."""
    return _with_fields(value) if isinstance(value, dict) else _Struct(value.DESCRIPTOR, to_docker(value))


def _with_fields(value: Any) -> Any:
    """Converts the dicts in a nested value to Fields."""
    if isinstance(value, dict):
        return _Resource((key, _with_fields(item)) for key, item in value.items())
    return [_with_fields(item) for item in value] if isinstance(value, list) else value


class _Resource(Fields):
    """Docker's JSON for templates, which also reach its `Id` as `ID`, the name in Go's struct."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or (name == "ID" and super().__contains__("Id"))

    def __missing__(self, name: str) -> Any:
        if name != "ID":
            raise KeyError(name)
        return self["Id"]


class _Struct(Fields):
    """A message for templates: `json` prints Docker's JSON, and paths can also reach unset fields."""

    def __init__(self, descriptor: Any, document: Mapping[str, Any]) -> None:
        super().__init__(document)
        self._fields = {f.json_name: f for f in descriptor.fields}

    def __bool__(self) -> bool:
        """Like Go's pointer to a struct, a message is true although none of its fields is set."""
        return True

    def __contains__(self, name: object) -> bool:
        return name in self._fields

    def __missing__(self, name: str) -> Any:
        """Returns Go's zero value for a field that is not set."""
        field = self._fields[name]
        if _is_map(field):
            return {}
        if field.is_repeated:
            return []
        if field.message_type is not None or field.has_presence:
            return None
        return "" if field.cpp_type in (field.CPPTYPE_STRING, field.CPPTYPE_ENUM) else field.default_value

    def __getitem__(self, name: str) -> Any:
        value = super().__getitem__(name)
        field = self._fields.get(name)
        if field is not None and field.type == field.TYPE_BYTES:
            return Encoded(value)
        if field is not None and field.name.endswith("_ns") and value is not None:
            return Duration(value)
        if field is None or field.message_type is None or _is_map(field):
            return value
        if isinstance(value, list):
            return [_Struct(field.message_type, item) for item in value]
        return _Struct(field.message_type, value) if isinstance(value, dict) else value


def _is_map(field: Any) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry
