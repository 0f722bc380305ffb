"""Values of a Compose file that have a short and a long syntax: ports, volumes, networks, commands ..."""

import posixpath
import re
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.ports import parse_port
from swarmlet.compose import EXTENSION
from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.field_types import (
    Count,
    FieldType,
    Flag,
    Items,
    Location,
    Named,
    Pairs,
    Record,
    Text,
    TextOrItems,
    Value,
)
from swarmlet.compose.limits import located
from swarmlet.compose.yaml_loader import without

PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")
_PORT_RANGE = re.compile(r"(?<![0-9])0*([0-9]{1,5})-0*([0-9]{1,5})(?![0-9])")
NONE_AS_COMMAND = 'this runs a command NONE, which is never healthy: write ["NONE"], or disable: true'
HOST_WITHOUT_ADDRESS = "an entry of extra_hosts without an address is not used: write NAME:ADDRESS"


def split_command(text: str) -> list[str]:
    """Splits a command into words as Docker's client does.

    A backslash quotes the next character, also between double quotes, and a `#` before a word
    begins a comment. Raises ValueError for an unclosed quote.
    """
    words: list[str] = []
    word: list[str] | None = None
    quote = ""
    rest = iter(text)
    for character in rest:
        if character == "\\" and quote != "'":
            following = next(rest, None)
            if following is None:
                raise ValueError("EOF found after escape character")
            word = word or []
            word.append(following)
        elif quote:
            if character == quote:
                quote = ""
            else:
                word = word or []
                word.append(character)
        elif character in "'\"":
            quote, word = character, word or []
        elif character in " \t\r\n":
            if word is not None:
                words.append("".join(word))
            word = None
        elif character == "#" and word is None:
            for character in rest:
                if character == "\n":
                    break
        else:
            word = word or []
            word.append(character)
    if quote:
        raise ValueError("EOF found when expecting closing quote")
    return words if word is None else [*words, "".join(word)]


class Command(FieldType):
    needs_value = False
    null_overrides = True

    def read(self, value: Any, location: Location) -> list[str]:
        if value is None:
            return []
        if not isinstance(value, str):
            return Items(Text()).read(value, location)
        try:
            return split_command(value)
        except ValueError as error:
            raise location.error(f"is not a valid command: {error}") from None


class Entrypoint(Command):
    """The field type of `entrypoint`. Unlike a missing one, an empty one replaces the inherited one."""

    def read(self, value: Any, location: Location) -> Any:
        return None if value is None else super().read(value, location)

    def is_absent(self, value: Any) -> bool:
        return value is None


class HealthTest(FieldType):
    needs_value = False

    def read(self, value: Any, location: Location) -> list[str]:
        if not isinstance(value, str):
            return Items(Text()).read(value, location)
        if value == "NONE":
            location.warn(NONE_AS_COMMAND)
        return ["CMD-SHELL", value]


class Healthcheck(Record):
    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        return super().extend(without(base, {("test",)}) if override.get("disable") else base, override)

    def to_api(self, value: Mapping[str, Any]) -> dict[str, Any]:
        return {"Test": ["NONE"]} if value.get("disable") else super().to_api(value)

    def to_file(self, value: Mapping[str, Any]) -> dict[str, Any]:
        return {"disable": True} if value.get("Test") == ["NONE"] else super().to_file(value)


class Hosts(Items):
    """`name:address`, from a list, or from a mapping of names to one address or a list of them."""

    def read(self, value: Any, location: Location) -> list[str]:
        if isinstance(value, dict):
            single = {host: address for host, address in value.items() if not isinstance(address, list)}
            pairs = list(Pairs().read(single, location).items())
            for host in (host for host in value if host not in single):
                pairs += ((host, address) for address in Items(Text()).read(value[host], location / host))
            return sorted(f"{host}:{_strip_brackets(str(address))}" for host, address in pairs)
        host_entries = []
        for entry in super().read(value, location):
            host, separator, address = entry.partition("=" if "=" in entry else ":")
            if separator:
                host_entries.append(f"{host}:{_strip_brackets(address)}")
            else:
                location.warn(HOST_WITHOUT_ADDRESS)
        return host_entries

    def to_api(self, value: list[str]) -> list[str]:
        """Converts the entries to lines as in /etc/hosts."""
        return [f"{address} {host}" for host, _, address in (entry.partition(":") for entry in value)]

    def to_file(self, value: list[str]) -> list[str]:
        return [f"{name}:{words[0]}" for words in map(str.split, value) for name in words[1:]]


def _strip_brackets(address: str) -> str:
    return address[1:-1] if address.startswith("[") and address.endswith("]") else address


@dataclass(frozen=True)
class TextOr(FieldType):
    """A record, or a text that `expand` turns into one; `expand` raises ValueError for invalid text."""

    record: Record
    expand: Callable[[str], dict[str, Any]]

    def read(self, value: Any, location: Location) -> Any:
        if not isinstance(value, str):
            return self.record.read(value, location)
        try:
            return self.expand(value)
        except ValueError as error:
            raise location.error(f"has an invalid spec: {value}: {error}") from None

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        return self.record.extensions(path)


class EntryExtension(Record):
    """The `x-swarmlet` of a port or a mount. Mistakes are only warnings, since deployed files have them."""

    def read(self, value: Any, location: Location) -> Any:
        entry_values = value if isinstance(value, dict) else {}
        supported_values = {key: item for key, item in entry_values.items() if key in self.fields}
        if supported_values != value and value is not None:
            location.warn_of_extension(
                {key: item for key, item in entry_values.items() if key not in supported_values}
            )
        trial = Diagnostics()
        long_form = super().read(supported_values, replace(location, findings=trial))
        for problem in trial.problems:
            location.warn(f"{EXTENSION}.{problem.path[-1]} is not used: it {problem.reason}")
        return long_form


@dataclass(frozen=True)
class Unique(TextOrItems):
    """A list in which an entry replaces an earlier one with the same `key`, also within one file."""

    key: Callable[[Any], Hashable] = repr

    def read(self, value: Any, location: Location) -> list[Any]:
        return self.extend([], super().read(value, location))

    def merge(self, base: list[Any], later: list[Any]) -> list[Any]:
        return self.extend(base, later)

    def extend(self, base: list[Any], override: list[Any]) -> list[Any]:
        return [*{self.key(item): item for item in (*base, *override)}.values()]


@dataclass(frozen=True)
class Keyed(Items):
    """A list whose entries a later file replaces by their `key`."""

    key: str

    def merge(self, base: list[dict[str, Any]], later: list[dict[str, Any]]) -> list[dict[str, Any]]:
        entries_by_key = {self._key_of(entry): entry for entry in (*base, *later)}
        return [entries_by_key[key] for key in sorted(entries_by_key)]

    def extend(self, base: list[dict[str, Any]], override: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return self.merge(base, override)

    def _key_of(self, entry: dict[str, Any] | str) -> str:
        """Returns the entry's `key` field, or the whole entry if it is text with unexpanded variables."""
        return entry if isinstance(entry, str) else entry.get(self.key, "")


@dataclass(frozen=True)
class FileReferences(Keyed):
    """The secrets or configs of a service. Extending replaces them by their files in the container."""

    directory: str

    def extend(self, base: list[dict[str, Any]], override: list[dict[str, Any]]) -> list[dict[str, Any]]:
        entries_by_path = {self._container_path(entry): entry for entry in (*base, *override)}
        return sorted(entries_by_path.values(), key=self._key_of)

    def _container_path(self, entry: dict[str, Any] | str) -> str:
        name = entry if isinstance(entry, str) else entry.get("target") or entry["source"]
        return posixpath.join(self.directory, name)


class Ports(Items):
    def read(self, value: Any, location: Location) -> list[dict[str, Any]]:
        if isinstance(value, list):
            with located(f"{location.document.name}:{location.document.line_of(location.path)}"):
                location.budget.ports.use(sum(map(_count_ports, value)), "counting each port of a range")
        entries = super().read(value, location)
        return [port for entry in entries for port in (entry if isinstance(entry, list) else [entry])]

    def merge(self, base: list[dict[str, Any]], later: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Merges by published port and protocol.

        Docker ignores the protocol, and loses 53/tcp beside 53/udp.
        """
        return _override_ports(base, later, _published_as)

    def extend(self, base: list[dict[str, Any]], override: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Merges by published port and host address.

        Compose keeps two targets for one published port, and then cannot start the service.
        """
        return _override_ports(base, override, lambda port: (_published_as(port), _host_mode_address(port)))


def _override_ports(
    base: list[dict[str, Any]],
    later: list[dict[str, Any]],
    key: Callable[[dict[str, Any]], tuple[object, ...]],
) -> list[dict[str, Any]]:
    """Replaces the base's ports by later ones with the same key. Within one list, every address stays."""
    overridden = set(map(key, later))
    ports = [port for port in base if key(port) not in overridden] + later
    unique = {(key(port), _host_ip(port)): port for port in ports}
    return sorted(unique.values(), key=key)


def _host_ip(port: dict[str, Any] | str) -> str:
    return port.get("host_ip", "") if isinstance(port, dict) else ""


def _host_mode_address(port: dict[str, Any] | str) -> str:
    """Returns the host IP of a host-mode port, else "". A number can be published once per address."""
    return port.get("host_ip", "") if isinstance(port, dict) and port.get("mode") == "host" else ""


def _count_ports(entry: Any) -> int:
    """How many ports an entry stands for, without expanding it."""
    text = entry.get("published") if isinstance(entry, dict) else entry
    ranges = _PORT_RANGE.findall(text) if isinstance(text, str) else ()
    return max([1, *(int(last) - int(first) + 1 for first, last in ranges if int(last) <= 65535)])


@dataclass(frozen=True)
class Port(FieldType):
    """An entry of `Ports`, read as a list of ports, since it may be a range."""

    record: Record

    def read(self, value: Any, location: Location) -> list[dict[str, Any]]:
        if isinstance(value, dict):
            return self._read_long_form(value, location)
        if isinstance(value, float):
            raise location.error(f'is the number {value:g}: write "HOST:CONTAINER", in quotes')
        if not isinstance(value, str | int) or isinstance(value, bool):
            raise location.error("must be a number, a string or a mapping")
        Value().read(value, location)
        try:
            return [_to_long_form(port) for port in parse_port(str(value))]
        except ValueError as error:
            raise location.error(f"is not a valid port: {error}") from None

    def _read_long_form(self, entry: dict[str, Any], location: Location) -> list[dict[str, Any]]:
        published = entry.get("published")
        if isinstance(published, str) and re.fullmatch(r"[0-9]{1,20}-[0-9]{1,20}", published):
            first, last = (int(end) for end in published.split("-"))
            if not first <= last <= 65535:
                raise (location / "published").error("is not a valid port range")
            return [
                self.record.read({**entry, "published": port}, location) for port in range(first, last + 1)
            ]
        return [self.record.read(entry, location)]

    def extensions(self, path: str) -> Iterator[tuple[str, Record]]:
        return self.record.extensions(path)


def _published_as(port: dict[str, Any] | str) -> tuple[int, str, int]:
    """Identifies a port by what it publishes, or by its target if the cluster chooses the number."""
    if isinstance(port, str):
        return -1, port, 0
    published = port.get("published", 0)
    return published, port.get("protocol", "tcp"), 0 if published else port.get("target", 0)


def _to_long_form(port: pb.PortConfig) -> dict[str, Any]:
    long_form = {
        "mode": word_of(pb.PublishMode, port.publish_mode),
        "target": port.target_port,
        "published": port.published_port,
        "protocol": word_of(pb.PortProtocol, port.protocol),
        # "[::]:80:80" has always stood for all addresses here.
        "host_ip": "" if port.host_ip == "::" else port.host_ip,
    }
    return {key: value for key, value in long_form.items() if value}


class Mount(TextOr):
    """An entry of `volumes`. Unsupported options of the short syntax are reported as ignored."""

    def read(self, value: Any, location: Location) -> Any:
        long_form = super().read(value, location)
        options = value.split(":")[2].split(",") if isinstance(value, str) and value.count(":") == 2 else ()
        for option in options:
            if option not in ("ro", "rw", "nocopy", *long_form.get("bind", {}).values()):
                location.ignore(option)
        return long_form


def split_volume(spec: str) -> dict[str, Any]:
    """Expands `[SOURCE:]TARGET[:OPTIONS]` to its long form. Raises ValueError."""
    parts = spec.split(":")
    if "" in parts:
        raise ValueError("empty section between colons")
    if len(parts) > 3:
        raise ValueError("too many colons")
    if len(parts) == 1:
        return {"type": "volume", "target": spec}
    source, target, *options = parts
    long_form: dict[str, Any] = {
        "type": "bind" if source[0] in "./~" else "volume",
        "source": source,
        "target": target,
    }
    for option in options[0].split(",") if options else ():
        if option == "ro":
            long_form["read_only"] = True
        elif option == "nocopy":
            long_form["volume"] = {"nocopy": True}
        elif option in PROPAGATIONS:
            long_form["bind"] = {"propagation": option}
    return long_form


class Attachments(Named):
    """The networks of a service; None for one without settings."""

    def read(self, value: Any, location: Location) -> dict[str, Any]:
        if isinstance(value, list):
            return {name: {} for name in Items(Text()).read(value, location)}
        return super().read(value, location)

    def trimmed(self, value: Any) -> Any:
        attachments = super().trimmed(value)
        return {name: attachments[name] or None for name in value} if isinstance(value, dict) else value

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        both = {name: {**(base.get(name) or {}), **settings} for name, settings in later.items() if settings}
        return {**later, **base, **both}

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        # What a stack includes has been trimmed.
        return super().extend(*({name: item or {} for name, item in one.items()} for one in (base, override)))


class Ulimit(FieldType):
    """A ulimit: one number, or a mapping with `soft` and `hard`."""

    def read(self, value: Any, location: Location) -> Any:
        number = Count(least=-1)
        if isinstance(value, dict):
            return Record({"soft": number, "hard": number}, required=("soft", "hard")).read(value, location)
        return number.read(value, location)


class Ulimits(Named):
    def to_api(self, value: dict[str, Any]) -> list[dict[str, Any]]:
        # An invalid ulimit, which has been reported, has neither `soft` nor `hard`.
        pairs = {k: v if isinstance(v, dict) else {"soft": v, "hard": v} for k, v in value.items()}
        return [{"Name": k, "Soft": v.get("soft"), "Hard": v.get("hard")} for k, v in sorted(pairs.items())]

    def to_file(self, value: list[dict[str, Any]]) -> dict[str, Any]:
        return {limit["Name"]: {"soft": limit["Soft"], "hard": limit["Hard"]} for limit in value}


class Spread(Text):
    def to_api(self, value: str) -> dict[str, str]:
        return {"SpreadDescriptor": value}

    def to_file(self, value: dict[str, str]) -> str:
        return value["SpreadDescriptor"]


class Dependencies(Named):
    """The services that a service depends on, and the condition for each."""

    def read(self, value: Any, location: Location) -> dict[str, Any]:
        if isinstance(value, list):
            return {name: {"condition": "service_started"} for name in Items(Text()).read(value, location)}
        return super().read(value, location)


class Logging(Record):
    """The field type of `logging`. A later file's options replace earlier ones if the driver differs."""

    def merge(self, base: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
        return later if _differ_in_driver(base, later) else super().merge(base, later)

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        return override if _differ_in_driver(base, override) else super().extend(base, override)


def _differ_in_driver(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return "driver" in one and "driver" in other and one["driver"] != other["driver"]


class External(FieldType):
    """The field type of `external`: a flag, or the older form `{name: ...}`, which stays a mapping."""

    def read(self, value: Any, location: Location) -> bool | dict[str, Any]:
        if isinstance(value, dict):
            long_form = Record({"name": Text()}).read(value, location)
            return long_form if long_form.get("name") else True
        return Flag().read(value, location)
