"""The field types of a Compose file: how each is validated, read and merged.

Reading gives a value's one long form, which `stack config` prints. Trimming leaves out what is empty,
zero or false. Merging follows Docker's client: a later file is trimmed first, and adds to lists and mappings.
Extending is Compose's one rule for later files, `extends` and `include`: mappings are merged by key, lists
are joined without duplicates, and any other value wins. Only the final result is trimmed.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from swarmlet.compose import EXTENSION
from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.limits import Budget
from swarmlet.compose.suggestions import nearest, odd_character
from swarmlet.compose.yaml_loader import BROKEN, GLUED_KEY, ComposeError, Document, KeyPath, dotted
from swarmlet.util.quantities import format_duration, parse_bytes, parse_cpus, parse_duration

_OBJECT_NAME = re.compile(r"[a-zA-Z0-9._-]+")
_INTEGER = re.compile(r"[-+]?[0-9]{1,20}")
_OCTAL = re.compile(r"[0-7]{1,5}")
_OCTAL_LOOKING = re.compile(r"[-+]?0[0-7]+")
_IN_CURLY_QUOTES = re.compile("[“”„‘’].*[“”‘’]", re.DOTALL)
_YES = ("y", "yes", "true", "on")
_NO = ("n", "no", "false", "off")
_UNITS = ("", "K", "M", "G", "T")
_FLOAT_WITH_EXPONENT_FROM = 1e21

# Warnings about values that have a surprising meaning, as in Docker's client.
OTHER_TEXT = (
    "without quotes this value changes, as 3.10 becomes 3.1, 0123 becomes 83 and True becomes true: "
    "put it in quotes"
)
TEXT_HERE = (
    "yes, no, on, off and 22:22 without quotes are text here, but not to other YAML parsers: put them in "
    "quotes"
)
OCTAL = "a number that begins with 0 is octal, as 010 is 8: leave the 0 out"
CURLY_QUOTES = "curly quotes are part of the text: write straight ones"
BLANK_IN_NAME = "the space before = is part of the name: remove it, and the one after it"
DECIMAL_MODE = "a file mode that does not begin with 0 is decimal: write 0644, not 644"


@dataclass(frozen=True)
class Location:
    """The position of a value in a Compose file, for errors and warnings."""

    document: Document
    findings: Diagnostics
    budget: Budget
    path: KeyPath = ()
    records: tuple[tuple[KeyPath, Record], ...] = ()
    """The records around the value, the outermost first, with their paths."""
    keeps_variables: bool = False
    """Whether variables are not replaced, so that some values are not known yet."""
    is_partial: bool = False
    """Whether the value is one of several that Compose's rule combines, where null changes nothing."""

    def __truediv__(self, key: str | int) -> Location:
        return replace(self, path=(*self.path, key))

    def read(self, kind: FieldType, value: Any) -> Any:
        """Parses the value as `kind`. If it is invalid, records an error and returns BROKEN."""
        if value is BROKEN:
            return BROKEN
        if isinstance(value, str) and _IN_CURLY_QUOTES.fullmatch(value):
            self.warn(CURLY_QUOTES)
        has_variables = isinstance(value, str) and "$" in value.replace("$$", "")
        if has_variables and self.keeps_variables and kind.needs_value:
            return value
        try:
            return kind.read(value, self)
        except ComposeError as error:
            self.findings.add(error)
            return BROKEN

    @property
    def is_in_list(self) -> bool:
        """Whether the value is part of a list's entry, which later values replace as a whole."""
        return any(isinstance(step, int) for step in self.path)

    @property
    def written(self) -> str | None:
        """The source text of an unquoted value that some YAML parser reads as a non-string; else None."""
        return self.document.written.get(self.path)

    def error(self, text: str) -> ComposeError:
        """Builds an error such as `services.web.image must be a string`, with file and line."""
        return self.document.error(self.path, f"{dotted(self.path) or '(root)'} {text}", reason=text)

    def warn(self, text: str) -> None:
        self.findings.warn(self.document.name, self.document.line_of(self.path), text)

    def ignore(self, key: str) -> None:
        """Records an ignored key, without the name of the service or network that has it."""
        kind, inner = self.path[:1], [part for part in self.path[2:] if isinstance(part, str)]
        parts = [*(str(part) for part in kind if part != "services"), *inner, key]
        self.findings.ignored.add(".".join(parts))

    def warn_of_extension(self, value: Any) -> None:
        """Warns that the keys of this `x-swarmlet` are not read here, and names the places where they are."""
        places = sorted(self.records[0][1].extensions(""), key=lambda extension: len(extension[0]))
        moved: dict[str, list[str]] = {}
        for key in value if isinstance(value, dict) else ():
            if proper_path := next((path for path, record in places if key in record.fields), ""):
                moved.setdefault(proper_path, []).append(key)
        hint = "; ".join(f"move {', '.join(keys)} to {proper_path}" for proper_path, keys in moved.items())
        hint = hint or f"the settings of a service belong in services.NAME.{EXTENSION}"
        self.warn(f"{EXTENSION} is not read here: {hint}")


@dataclass(frozen=True)
class FieldType:
    api: str = field(default="", kw_only=True)
    """The value's name in Docker's API, if the API has one that means the same."""

    needs_value = True
    """Whether reading converts a text, which then must not contain variables any more."""
    null_overrides = False
    """Whether null replaces an earlier value."""

    def read(self, value: Any, location: Location) -> Any:
        """Validates the value and returns its long form. Raises ComposeError for an invalid one."""
        raise NotImplementedError

    def merge(self, base: Any, later: Any) -> Any:
        """Merges a later file's value into an earlier file's."""
        return later or base

    def extend(self, base: Any, override: Any) -> Any:
        """Combines two values by Compose's rule."""
        return override

    def trimmed(self, value: Any) -> Any:
        """Returns the value without the absent ones inside it. It may still be text with variables."""
        return value

    def is_absent(self, value: Any) -> bool:
        """Whether a parsed value is equivalent to a missing one."""
        return value is None or value in ("", [], {}, False)

    def to_api(self, value: Any) -> Any:
        """Converts a parsed value to its form in Docker's API."""
        return value

    def to_file(self, value: Any) -> Any:
        """Converts a value of Docker's API to its form in a file: the reverse of `to_api`."""
        return value

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        """Yields each `x-swarmlet` that is read inside a value at `path`, with its own path."""
        yield from ()


class Text(FieldType):
    needs_value = False

    def read(self, value: Any, location: Location) -> str:
        if not isinstance(value, str):
            raise location.error("must be a string")
        return value


class Scalar(FieldType):
    """Text, or a number that is read as its text."""

    needs_value = False

    def read(self, value: Any, location: Location) -> str:
        if isinstance(value, list | dict) or value is None:
            raise location.error("must be a string or number")
        return text_of(value)


class Value(Scalar):
    """The field type of a scalar that other code parses, possibly depending on its source text."""

    def read(self, value: Any, location: Location) -> str:
        text = super().read(value, location)
        if location.written is not None:
            if text != location.written:
                location.warn(OTHER_TEXT)
            elif isinstance(value, str):
                location.warn(TEXT_HERE)
        return text


@dataclass(frozen=True)
class Word(FieldType):
    """One of a fixed set of words, in any case."""

    words: Sequence[str]
    default: str = ""
    """The API's value for a key that a file can leave out."""

    def read(self, value: Any, location: Location) -> str:
        if value == "":
            return ""
        if not isinstance(value, str) or value.lower() not in self.words:
            choices = ", ".join(f'"{word}"' for word in self.words)
            raise location.error(f"must be one of the following: {choices}")
        return value.lower()

    def to_file(self, value: str) -> str:
        return "" if value == self.default else value


@dataclass(frozen=True)
class Integer(FieldType):
    least: int = 0

    def read(self, value: Any, location: Location) -> int:
        if isinstance(value, str) and _INTEGER.fullmatch(value):
            value = int(value)
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise location.error("must be a integer")
        self._warn_of_radix(value, location)
        if not self.least <= value < 2**63:
            raise location.error(f"must be at least {self.least}" if value < self.least else "is too large")
        return value

    def _warn_of_radix(self, value: int, location: Location) -> None:
        """Warns if the number is read in another base than its author probably meant."""
        if _OCTAL_LOOKING.fullmatch(location.written or ""):
            location.warn(OCTAL)


@dataclass(frozen=True)
class Limit(Integer):
    """The field type of a limit: -1 means unlimited, which is 0 in the API."""

    least: int = -1

    def to_api(self, value: int) -> int:
        return max(value, 0)


class Count(Integer):
    """The field type of a number for which zero differs from a missing value."""

    def merge(self, base: int, later: int) -> int:
        return later

    def is_absent(self, value: Any) -> bool:
        return value is None


class FileMode(Count):
    """A file's mode; in a string it is octal."""

    def read(self, value: Any, location: Location) -> int:
        if isinstance(value, str) and _OCTAL.fullmatch(value):
            return int(value, 8)
        return super().read(value, location)

    def _warn_of_radix(self, value: int, location: Location) -> None:
        text = location.written or ""
        is_decimal = _OCTAL.fullmatch(text) and not text.startswith("0")
        # 511 is how programs write 0777.
        if is_decimal and _is_plausible_mode(int(text, 8)) and value != 0o777:
            location.warn(DECIMAL_MODE)


def _is_plausible_mode(mode: int) -> bool:
    """Whether the owner may read, the group may do no more than the owner, and others no more than that."""
    owner, group, others = mode >> 6 & 7, mode >> 3 & 7, mode & 7
    return owner in (4, 5, 6, 7) and group | owner == owner and others | group == group


class Decimal(FieldType):
    def read(self, value: Any, location: Location) -> float:
        if isinstance(value, str | int | float) and not isinstance(value, bool):
            try:
                return float(value)
            except ValueError:
                pass  # reported below
        raise location.error("must be a number")


class Flag(FieldType):
    def read(self, value: Any, location: Location) -> bool:
        if isinstance(value, str) and value.lower() in (*_YES, *_NO):
            return value.lower() in _YES
        if not isinstance(value, bool):
            raise location.error("must be a boolean")
        return value


class Switch(Flag):
    """A flag for which `false` differs from a missing value."""

    def is_absent(self, value: Any) -> bool:
        return value is None


class Duration(FieldType):
    def read(self, value: Any, location: Location) -> str:
        try:
            return format_duration(parse_duration(text_of(value)))
        except ValueError as error:
            raise location.error(f"must be a duration such as 1m30s: {error}") from None

    def merge(self, base: str, later: str) -> str:
        return base if later == "0s" else later

    def to_api(self, value: str) -> int:
        return parse_duration(value)

    def to_file(self, value: int) -> str:
        return format_duration(value)


class Size(FieldType):
    """A size such as 512m, read as the number of bytes, in text."""

    def read(self, value: Any, location: Location) -> str:
        try:
            return str(parse_bytes(text_of(value)))
        except ValueError as error:
            raise location.error(f"must be a size such as 512m: {error}") from None

    def to_api(self, value: str) -> int:
        return int(value)

    def to_file(self, value: int) -> str:
        """Writes the size in the largest unit that gives a whole number."""
        unit = 0
        while value and value % 1024 == 0 and unit < len(_UNITS) - 1:
            value, unit = value // 1024, unit + 1
        return f"{value}{_UNITS[unit]}"


class Processors(Scalar):
    needs_value = True

    def read(self, value: Any, location: Location) -> str:
        text = super().read(value, location)
        try:
            parse_cpus(text)
        except ValueError as error:
            raise location.error(f"must be a number of processors: {error}") from None
        return text

    def to_api(self, value: str) -> int:
        return parse_cpus(value)

    def to_file(self, value: int) -> str:
        return f"{value / 1e9:g}"


@dataclass(frozen=True)
class Items(FieldType):
    item: FieldType

    def read(self, value: Any, location: Location) -> list[Any]:
        if not isinstance(value, list):
            raise location.error("must be a list")
        read_items = [(location / number).read(self.item, item) for number, item in enumerate(value)]
        return [item for item in read_items if item is not BROKEN]

    def merge(self, base: list[Any], later: list[Any]) -> list[Any]:
        return [*base, *later]

    def extend(self, base: list[Any], override: list[Any]) -> list[Any]:
        return [*{repr(item): item for item in (*base, *override)}.values()]

    def to_api(self, value: list[Any]) -> list[Any]:
        return [self.item.to_api(item) for item in value]

    def to_file(self, value: list[Any]) -> list[Any]:
        return [item for item in map(self.item.to_file, value) if item != {}]

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        return self.item.extensions(f"{path}[N]")


class TextOrItems(Items):
    """`dns: 1.1.1.1` means the same as a list with one item."""

    def read(self, value: Any, location: Location) -> list[Any]:
        return super().read([value] if isinstance(value, str) else value, location)


class Pair(Text):
    """`KEY=value`, or a key alone."""

    def read(self, value: Any, location: Location) -> str:
        if isinstance(value, dict) and len(value) == 1:
            raise location.error(f"must be a string: write {next(iter(value))}=VALUE, or no dash before it")
        text = super().read(value, location)
        if text.partition("=")[0].endswith((" ", "\t")):
            location.warn(BLANK_IN_NAME)
        return text


@dataclass(frozen=True)
class Pairs(FieldType):
    """`KEY: value` or a list of `KEY=value`; a key alone has the value `alone`."""

    alone: str | None = ""

    def read(self, value: Any, location: Location) -> dict[str, Any]:
        if isinstance(value, list):
            entries = Items(Pair()).read(value, location)
            split = [entry.partition("=") for entry in entries]
            return {key: text if equals else self.alone for key, equals, text in split}
        if not isinstance(value, dict):
            raise location.error("must be a mapping or a list")
        values_by_key = {
            key: self.alone if item is None else (location / key).read(Value(), item)
            for key, item in value.items()
        }
        return {key: item for key, item in values_by_key.items() if item is not BROKEN}

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return {**base, **later}

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        return {**base, **override}


class Environment(Pairs):
    """Environment variables. An empty value in a later file does not override an earlier one."""

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return {**later, **base, **{key: value for key, value in later.items() if value}}

    def to_api(self, value: dict[str, str | None]) -> list[str]:
        return sorted(name if item is None else f"{name}={item}" for name, item in value.items())

    def to_file(self, value: list[str]) -> dict[str, str | None]:
        parts = (entry.partition("=") for entry in value)
        return {name: item if equals else None for name, equals, item in parts}


class Options(Pairs):
    """The field type of a `KEY: value` mapping that may not be written as a list. Null changes nothing."""

    def read(self, value: Any, location: Location) -> dict[str, Any]:
        if not isinstance(value, dict):
            raise location.error("must be a mapping")
        options = super().read(value, location)
        return {key: None if value[key] is None else item for key, item in options.items()}

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        return base | {key: base.get(key) if item is None else item for key, item in override.items()}

    def trimmed(self, value: Any) -> Any:
        return {key: item or "" for key, item in value.items()} if isinstance(value, dict) else value


@dataclass(frozen=True)
class Record(FieldType):
    """A mapping with known keys, and any that begin with x-."""

    fields: Mapping[str, FieldType]
    required: Sequence[str] = ()
    unused: Sequence[str] = ()
    """Keys of the Compose specification that a swarm does not support: ignored with a warning."""

    def read(self, value: Any, location: Location) -> Any:
        if not isinstance(value, dict | None):
            glued = isinstance(value, str) and GLUED_KEY.match(value)
            hint = f': write a space after "{glued[1]}:"' if glued else ""
            raise location.error(f"must be a mapping{hint}")
        inside = replace(location, records=(*location.records, (location.path, self)))
        values_by_key = {}
        for key, item in (value or {}).items():
            kind = self.fields.get(key)
            if kind is not None:
                if item is not None or kind.null_overrides or not location.is_partial or location.is_in_list:
                    values_by_key[key] = (inside / key).read(kind, item)
            elif key in self.unused:
                location.ignore(key)
            elif key == EXTENSION:
                (inside / key).warn_of_extension(item)
            elif not key.startswith("x-"):
                location.findings.add(self._unknown_key_error(key, item, inside))
        for key in self.required:
            if key not in values_by_key or self.fields[key].is_absent(values_by_key[key]):
                raise location.error(f"{key} is required")
            if values_by_key[key] is BROKEN:
                return BROKEN
        valid_values = {key: item for key, item in values_by_key.items() if item is not BROKEN}
        return self.trimmed(valid_values) if location.is_in_list else valid_values

    def trimmed(self, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        values_by_key = {key: self.fields[key].trimmed(item) for key, item in value.items()}
        return {key: item for key, item in values_by_key.items() if not self.fields[key].is_absent(item)}

    def _unknown_key_error(self, key: str, item: Any, location: Location) -> ComposeError:
        """Returns the error for an unknown key, in the words of Docker's client and with a suggestion."""
        reason = f"Additional property {key} is not allowed"
        odd, meant = odd_character(key), self._suggested_path(key, location)
        if odd:
            reason += f": it has the character {odd}"
        elif not location.path and isinstance(item, dict) and item.keys() & {"image", "build"}:
            reason += ": it looks like a service, which belongs below services:"
        elif meant:
            is_here = meant[:-1] == location.path
            reason += f"; did you mean {meant[-1] if is_here else dotted(meant)}?"
        text = f"{dotted(location.path) or '(root)'} {reason}"
        return location.document.error((*location.path, key), text, reason=reason, about=meant)

    def _suggested_path(self, key: str, location: Location) -> KeyPath:
        """Suggests the intended key path: the same key at another nesting level, or a similar key."""
        if inside := self._path_to(key):
            return *location.path, *inside
        for path, record in reversed(location.records):
            if key in record.fields:
                return *path, key
        name = nearest(key, (*self.fields, *self.unused))
        return (*location.path, name) if name else ()

    def _path_to(self, key: str) -> KeyPath:
        """Returns the path to the key in this record or a nested one; empty if there is none."""
        if key in self.fields:
            return (key,)
        paths = ((name, kind._path_to(key)) for name, kind in self.fields.items() if isinstance(kind, Record))
        return next(((name, *path) for name, path in paths if path), ())

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        both = {key: self.fields[key].merge(base[key], later[key]) for key in base if key in later}
        return {**base, **later, **both}

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        both = {key: self.fields[key].extend(base[key], override[key]) for key in base if key in override}
        return {**base, **override, **both}

    def to_api(self, value: Mapping[str, Any]) -> dict[str, Any]:
        """Converts the fields that have an equivalent in Docker's API, and keys them by their API names."""
        api_fields = {key: kind for key, kind in self.fields.items() if kind.api and key in value}
        return {kind.api: kind.to_api(value[key]) for key, kind in api_fields.items()}

    def to_file(self, value: Mapping[str, Any]) -> dict[str, Any]:
        api_fields = {key: kind for key, kind in self.fields.items() if kind.api in value}
        values_by_key = {key: kind.to_file(value[kind.api]) for key, kind in api_fields.items()}
        return {key: item for key, item in values_by_key.items() if not api_fields[key].is_absent(item)}

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        for key, kind in self.fields.items():
            inner = f"{path}.{key}".removeprefix(".")
            if key == EXTENSION and isinstance(kind, Record):
                yield inner, kind
            else:
                yield from kind.extensions(inner)


@dataclass(frozen=True)
class Named(FieldType):
    """Objects by name. A later file's object replaces one of the same name."""

    item: FieldType

    def read(self, value: Any, location: Location) -> dict[str, Any]:
        if value is None:
            return {}
        if not isinstance(value, dict):
            raise location.error("must be a mapping")
        for name in value:
            if not _OBJECT_NAME.fullmatch(name):
                location.findings.add(
                    (location / name).error("is not a valid name: only [a-zA-Z0-9._-] are allowed")
                )
        values_by_key = {name: (location / name).read(self.item, item) for name, item in value.items()}
        # Invalid objects are kept, empty, so that references to them are not errors too.
        return {name: {} if item is BROKEN else item for name, item in values_by_key.items()}

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return {**base, **later}

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        both = {name: self.item.extend(base[name], override[name]) for name in base if name in override}
        return {**base, **override, **both}

    def trimmed(self, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        return {name: self.item.trimmed(item) for name, item in value.items()}

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        return self.item.extensions(f"{path}.NAME")


class Merged(Named):
    """Objects by name. A later file's object is merged into one of the same name."""

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        both = {name: self.item.merge(base[name], later[name]) for name in base if name in later}
        return {**base, **later, **both}


def text_of(value: Any) -> str:
    """A scalar as Go prints it: `1.0` becomes "1"."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer() and abs(value) < _FLOAT_WITH_EXPONENT_FROM:
        return str(int(value))
    return str(value)
