"""Every key of the Compose specification, where it is read otherwise than for a stack.

All keys are kept, so that `compose config` shows them; `support` says which of them a swarm supports.
"""

import posixpath
import re
from collections.abc import Hashable
from dataclasses import replace
from typing import Any

from swarmlet.compose import host_settings, schema
from swarmlet.compose.build_section import BUILD
from swarmlet.compose.field_types import (
    Duration,
    FieldType,
    Flag,
    Integer,
    Items,
    Location,
    Merged,
    Named,
    Options,
    Pairs,
    Record,
    Scalar,
    Size,
    Switch,
    Text,
    Word,
)
from swarmlet.compose.syntax import (
    Attachments,
    Command,
    Dependencies,
    Mount,
    Port,
    Ports,
    TextOr,
    Unique,
    split_volume,
)
from swarmlet.compose.yaml_loader import BROKEN


class _Unchecked(FieldType):
    """The field type of an unsupported key, which accepts any value."""

    def read(self, value: Any, location: Location) -> Any:
        return value

    def extend(self, base: Any, override: Any) -> Any:
        if isinstance(base, dict) and isinstance(override, dict):
            return base | {key: self.extend(base.get(key), item) for key, item in override.items()}
        if isinstance(base, list) and isinstance(override, list):
            return Items(self).extend(base, override)
        return base if override is None else override


class _Pools(Items):
    """The address pools of a network. Later ones replace the list, but inherit from one with their subnet."""

    def extend(self, base: list[dict[str, Any]], override: list[dict[str, Any]]) -> list[dict[str, Any]]:
        pools_by_subnet = {pool.get("subnet"): pool for pool in base}
        return [self.item.extend(pools_by_subnet.get(pool.get("subnet"), {}), pool) for pool in override]


def _extended_record[R: Record](record: R, **fields: FieldType) -> R:
    """Copies the record with added or replaced `fields`, and accepts its unused keys without validation."""
    unchecked_fields = dict.fromkeys(record.unused, _Unchecked())
    return replace(record, fields={**unchecked_fields, **record.fields, **fields}, unused=())


def _nested_record(record: FieldType, *keys: str) -> Record:
    for key in keys:
        assert isinstance(record, Record)
        record = record.fields[key]
    if isinstance(record, Named):
        record = record.item
    assert isinstance(record, Record)
    return record


def split_words(text: str) -> list[str]:
    """Splits a command as Compose does: it has no comments, and ends at an operator of the shell.

    Raises ValueError for an unclosed quote or parenthesis.
    """
    words: list[str] = []
    word: str | None = None
    quote = ""
    rest = iter(text)
    for character in rest:
        if character == "\\" and quote != "'":
            following = next(rest, None)
            if following is None:
                raise ValueError("it ends with a backslash")
            word = (word or "") + {"n": "\n", "t": "\t"}.get(following, following)
        elif quote:
            is_end = character == quote
            word = (word or "") + ("" if is_end and quote in "'\"" else character)
            quote = "" if is_end else quote
        elif character in "'\"":
            quote, word = character, word or ""
        elif character == "`" or (character == "(" and (word or "").endswith("$")):
            quote, word = character.replace("(", ")"), (word or "") + character
        elif character in "()":
            raise ValueError("put parentheses in quotes")
        elif character in ";&|<>":
            # As in 2>file.
            word = None if character == ">" and word and word[0].isdigit() else word
            break
        elif character in " \t\r\n":
            words += [] if word is None else [word]
            word = None
        else:
            word = (word or "") + character
    if quote:
        raise ValueError(f"a closing {quote} is missing")
    return words if word is None else [*words, word]


class _Command(Command):
    """The field type of a command. Unlike a missing one, an empty one replaces the image's."""

    def read(self, value: Any, location: Location) -> Any:
        if not isinstance(value, str):
            return None if value is None else super().read(value, location)
        try:
            return split_words(value)
        except ValueError as error:
            raise location.error(f"is not a valid command: {error}") from None

    def is_absent(self, value: Any) -> bool:
        return value is None


class _Duration(Duration):
    """A duration that may also have days and weeks, as in Compose."""

    def read(self, value: Any, location: Location) -> str:
        def in_hours(match: re.Match[str]) -> str:
            return f"{int(match[1]) * (24 if match[2] == 'd' else 7 * 24)}h"

        return super().read(re.sub(r"(?<![0-9.])([0-9]{1,9})([dw])", in_hours, str(value)), location)


class _MemoryLimit(Size):
    def read(self, value: Any, location: Location) -> str:
        return "0" if value in (-1, "-1") else super().read(value, location)


class _RestartCondition(Word):
    """A restart condition that may also be a value of `restart`, as in Compose."""

    def read(self, value: Any, location: Location) -> str:
        synonyms = {"always": "any", "unless-stopped": "any", "no": "none"}
        return super().read(synonyms.get(value, value) if isinstance(value, str) else value, location)


class _Ports(Ports):
    def read(self, value: Any, location: Location) -> list[dict[str, Any]]:
        return self.extend([], super().read(value, location))

    def extend(self, base: list[dict[str, Any]], override: list[dict[str, Any]]) -> list[dict[str, Any]]:
        def key(port: dict[str, Any]) -> Hashable:
            address = port.get("host_ip", "0.0.0.0")
            return address, port.get("published"), port.get("target"), port.get("protocol", "tcp")

        return [*{key(port): port for port in (*base, *override)}.values()]


class _Dependencies(Dependencies):
    def read(self, value: Any, location: Location) -> dict[str, Any]:
        """Reads the dependencies. One in a list is required, also if an earlier file says that it is not."""
        required = {"required": True} if isinstance(value, list) and location.is_partial else {}
        return {name: item | required for name, item in super().read(value, location).items()}


class _PublishedPort(Integer):
    def read(self, value: Any, location: Location) -> int:
        return 0 if value == "" else super().read(value, location)


class _Mount(Mount):
    def read(self, value: Any, location: Location) -> Any:
        long_form = super().read(value, location)
        if long_form is not BROKEN and "target" in long_form:
            long_form["target"] = posixpath.normpath(long_form["target"])
        return long_form


def _short_mount(text: str) -> dict[str, Any]:
    """Expands a mount's short syntax, including the SELinux options `z` and `Z`."""
    long_form = split_volume(text)
    labels = {"z", "Z"}.intersection(text.split(":")[2].split(",")) if text.count(":") == 2 else ()
    if labels and long_form["type"] == "bind":
        long_form.setdefault("bind", {})["selinux"] = min(labels)
    return long_form


_RESOURCES = _nested_record(schema.DEPLOY, "resources")
_DEPLOY = _extended_record(
    schema.DEPLOY,
    restart_policy=_extended_record(
        _nested_record(schema.DEPLOY, "restart_policy"),
        condition=_RestartCondition(("any", "on-failure", "none"), api="Condition"),
    ),
    resources=_extended_record(
        _RESOURCES,
        reservations=_extended_record(
            _nested_record(_RESOURCES, "reservations"), devices=Items(host_settings.DEVICE_REQUEST)
        ),
    ),
)
_MOUNT = _extended_record(
    schema.MOUNT,
    type=Word(("volume", "bind", "tmpfs", "npipe", "cluster", "image")),
    bind=_extended_record(_nested_record(schema.MOUNT, "bind"), **host_settings.BIND_FIELDS),
    volume=_extended_record(_nested_record(schema.MOUNT, "volume"), labels=Pairs()),
)
_ENV_FILE = Record({"path": Text(), "required": Switch(), "format": Word(("raw",))}, required=("path",))
_OWNERSHIP_FIELDS = {"data": Items(Text()), "files": Items(Text())}
_EXTRAS = _extended_record(schema.EXTRAS, **_OWNERSHIP_FIELDS)
_SERVICE = _extended_record(
    schema.SERVICE,
    **dict.fromkeys(("cap_add", "cap_drop", "dns", "dns_opt", "dns_search"), Unique(Text())),
    **dict.fromkeys(("label_file", "links", "volumes_from"), Unique(Text())),
    **dict.fromkeys(("container_name", "network_mode", "platform", "pull_policy", "runtime"), Text()),
    **dict.fromkeys(("cpu_period", "cpu_quota"), Integer(least=-1)),
    **dict.fromkeys(("command", "entrypoint"), _Command()),
    **{schema.EXTENSION: _EXTRAS},
    **host_settings.FIELDS,
    annotations=Pairs(),
    build=BUILD,
    depends_on=_Dependencies(_nested_record(schema.SERVICE, "depends_on")),
    deploy=_DEPLOY,
    env_file=Unique(TextOr(_ENV_FILE, lambda text: {"path": text}), lambda file: file["path"]),
    expose=Items(Scalar()),
    healthcheck=Record(
        {
            key: _Duration() if isinstance(kind, Duration) else kind
            for key, kind in _nested_record(schema.SERVICE, "healthcheck").fields.items()
        }
    ),
    mem_limit=_MemoryLimit(),
    models=Attachments(_Unchecked()),
    networks=Attachments(_extended_record(_nested_record(schema.SERVICE, "networks"), driver_opts=Options())),
    ports=_Ports(Port(_extended_record(schema.PORT, published=_PublishedPort()))),
    shm_size=Size(),
    stop_grace_period=_Duration(api="StopGracePeriod"),
    tmpfs=Unique(Text(), lambda text: text.partition(":")[0]),
    use_api_socket=Flag(),
    volumes=Unique(_Mount(_MOUNT, _short_mount), lambda mount: mount.get("target")),
)
_IPAM = _extended_record(_nested_record(schema.NETWORK, "ipam"), config=_Pools(schema.POOL))
FILE = _extended_record(
    schema.FILE,
    services=Merged(_SERVICE),
    networks=schema.Declarations(_extended_record(schema.NETWORK, enable_ipv4=Switch(), ipam=_IPAM)),
    **{schema.EXTENSION: Record(_OWNERSHIP_FIELDS)},
)
