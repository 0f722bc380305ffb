"""Parsers of flags with structured values: ports, mounts, networks, secrets, configs and ulimits.

Each parser takes one flag's text and gives the message that goes into the spec; it
raises ValueError with Docker's wording. Names of networks, secrets and configs are left
as they are: `client.requests` and control put ids in their place.
"""

import ipaddress
import os
import re
from collections.abc import Callable
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word, word_of
from swarmlet.api.ulimits import ULIMITS
from swarmlet.cli.values import parse_bool, parse_bytes, parse_fields, parse_positive_duration, parse_uint
from swarmlet.util.fields import LONG_SYNTAX, parse_pair

_MOUNT_TYPES = by_word(pb.MountType)
_MOUNT_SWITCHES = ("readonly", "ro", "volume-nocopy", "bind-nonrecursive", "bind-create-src")
_HOST_GATEWAY = "host-gateway"
"""A placeholder for the address at which containers reach the host of their engine."""


def parse_mount(text: str) -> pb.Mount:
    """Parses `type=volume|bind|tmpfs,source=...,target=...` and the options of each type."""
    mount = pb.Mount(type=pb.MOUNT_TYPE_VOLUME)
    for field in parse_fields(text.strip()):
        _set_mount_field(mount, field)
    if not mount.target:
        raise ValueError("target is required")
    _check_mount(mount)
    return mount


def _set_mount_field(mount: pb.Mount, field: str) -> None:
    key, equals, value = field.partition("=")
    key = key.lower()
    if not equals and key not in _MOUNT_SWITCHES:
        raise ValueError(f"invalid field '{field}' must be a key=value pair")
    if equals and not value.strip():
        raise ValueError(f"invalid value for '{key}': value is empty")
    if key == "type":
        if value.lower() not in _MOUNT_TYPES:
            raise ValueError(
                f"invalid value for type: {value} (must be bind, volume, tmpfs, npipe or cluster)"
            )
        mount.type = _MOUNT_TYPES[value.lower()]
    elif key in ("source", "src"):
        mount.source = os.path.normpath(Path(value).absolute()) if value.startswith(".") else value
    elif key in ("target", "dst", "destination"):
        mount.target = value
    elif key in ("readonly", "ro"):
        mount.read_only = _parse_bool_field(key, value, equals)
    elif key == "consistency":
        mount.consistency = value.lower()
    elif key.startswith("bind-"):
        _set_bind_field(mount.bind_options, key, value, equals)
    elif key.startswith("volume-"):
        _set_volume_field(mount.volume_options, key, value, equals)
    elif key == "tmpfs-size":
        try:
            mount.tmpfs_options.size_bytes = parse_bytes(value)
        except ValueError:
            raise ValueError(f"invalid value for {key}: {value}") from None
    elif key == "tmpfs-mode":
        if not re.fullmatch(r"[0-7]{1,10}", value):
            raise ValueError(f"invalid value for {key}: {value}")
        mount.tmpfs_options.mode = int(value, 8)
    else:
        raise ValueError(f"unknown option '{key}' in '{field}'")


def _parse_bool_field(key: str, value: str, equals: str) -> bool:
    """Parses a boolean mount option, which is true if it has no "=". Raises ValueError."""
    try:
        return parse_bool(value) if equals else True
    except ValueError:
        raise ValueError(f"invalid value for '{key}': invalid boolean value: {value}") from None


def _set_bind_field(options: pb.BindOptions, key: str, value: str, equals: str) -> None:
    if key == "bind-propagation":
        options.propagation = value.lower()
    elif key == "bind-nonrecursive":
        options.non_recursive = _parse_bool_field(key, value, equals)
    elif key == "bind-recursive":
        if value not in ("enabled", "disabled", "writable", "readonly"):
            raise ValueError(
                f'invalid value for {key}: {value} (must be "enabled", "disabled", "writable", or "readonly")'
            )
        options.non_recursive = value == "disabled"
        options.read_only_non_recursive = value == "writable"
        options.read_only_force_recursive = value == "readonly"
    elif key == "bind-create-src":
        options.create_mountpoint = _parse_bool_field(key, value, equals)
    else:
        raise ValueError(f"unknown option '{key}' in '{key}={value}'")


def _set_volume_field(options: pb.VolumeOptions, key: str, value: str, equals: str) -> None:
    name, _, text = value.partition("=")
    if key == "volume-nocopy":
        options.no_copy = _parse_bool_field(key, value, equals)
    elif key == "volume-label":
        options.labels[name] = text
    elif key == "volume-driver":
        options.driver_config.name = value
    elif key == "volume-opt":
        options.driver_config.options[name] = text
    elif key == "volume-subpath":
        options.subpath = value
    else:
        raise ValueError(f"unknown option '{key}' in '{key}={value}'")


def _check_mount(mount: pb.Mount) -> None:
    """Raises ValueError if the mount's options or source do not suit its type."""
    kind = word_of(pb.MountType, mount.type)
    for options, owner in (
        ("bind_options", "bind"),
        ("volume_options", "volume"),
        ("tmpfs_options", "tmpfs"),
    ):
        if mount.HasField(options) and kind != owner:  # type: ignore[arg-type]
            raise ValueError(f"cannot mix '{owner}-*' options with mount type '{kind}'")
    _check_read_only(mount)
    if kind == "bind" and not mount.source:
        raise ValueError("source is required for a mount of type 'bind'")
    if kind == "tmpfs" and mount.source:
        raise ValueError("source is not allowed for a mount of type 'tmpfs'")


def _check_read_only(mount: pb.Mount) -> None:
    """Raises ValueError if bind-recursive lacks the readonly or propagation setting that it needs."""
    options = mount.bind_options
    for word, requested in (
        ("writable", options.read_only_non_recursive),
        ("readonly", options.read_only_force_recursive),
    ):
        if requested and not mount.read_only:
            raise ValueError(
                f"option 'bind-recursive={word}' requires 'readonly' to be specified in conjunction"
            )
    if options.read_only_force_recursive and options.propagation != "rprivate":
        raise ValueError(
            "option 'bind-recursive=readonly' requires 'bind-propagation=rprivate' "
            "to be specified in conjunction"
        )


def parse_network(text: str) -> pb.NetworkAttachmentConfig:
    """Parses `NAME` or `name=NAME,alias=ALIAS,driver-opt=KEY=VALUE`."""
    if not LONG_SYNTAX.search(text):
        return pb.NetworkAttachmentConfig(target=text)
    network = pb.NetworkAttachmentConfig()
    for field in parse_fields(text):
        key, value = parse_pair(field)
        if key == "name":
            network.target = value
        elif key == "alias":
            network.aliases.append(value)
        elif key == "driver-opt":
            option, equals, setting = value.partition("=")
            if not equals or not option:
                raise ValueError("invalid key value pair format in driver options")
            network.driver_opts[option] = setting
        else:
            raise ValueError(f"invalid field key {key}")
    if not network.target:
        raise ValueError("network name/id is not specified")
    return network


def parse_secret(text: str) -> pb.SecretReference:
    """Parses `NAME` or `source=NAME,target=FILE,uid=0,gid=0,mode=0444,env=VARIABLE`; `env` can repeat."""
    fields = parse_fields(text)
    variables = [field for field in fields if field.lower().startswith("env=")]
    name, file = _file_reference([field for field in fields if field not in variables], "secret")
    return pb.SecretReference(secret_name=name, file=file, env=[parse_pair(field)[1] for field in variables])


def parse_config(text: str) -> pb.ConfigReference:
    """Parses `NAME` or `source=NAME,target=/FILE,uid=0,gid=0,mode=0444`."""
    name, file = _file_reference(parse_fields(text), "config")
    return pb.ConfigReference(config_name=name, file=file)


def _file_reference(fields: list[str], what: str) -> tuple[str, pb.FileTarget]:
    """Parses the fields of --secret or --config into the object's name and its target file."""
    name = ""
    file = pb.FileTarget(uid="0", gid="0", mode=0o444)
    if len(fields) == 1 and "=" not in fields[0]:
        file.name = fields[0]
        return fields[0], file
    for field in fields:
        key, value = parse_pair(field)
        if key in ("source", "src"):
            name = value
        elif key == "target":
            file.name = value
        elif key == "uid":
            file.uid = value
        elif key == "gid":
            file.gid = value
        elif key == "mode":
            file.mode = _parse_file_mode(value)
        else:
            raise ValueError(f"invalid field in {what} request: {key}")
    if not name:
        raise ValueError("source is required")
    file.name = file.name or name
    return name, file


def _parse_file_mode(text: str) -> int:
    base = 8 if re.fullmatch(r"0[0-7]+", text) else 10
    if base == 10 and not re.fullmatch(r"0|[1-9][0-9]*", text):
        raise ValueError(f'invalid mode specified: must be a number such as 0440, not "{text}"')
    mode = int(text, base)
    if mode >= 2**32:
        raise ValueError(f"invalid mode specified: must be less than 2^32, not {text}")
    return mode


def parse_ulimit(text: str) -> pb.Ulimit:
    """Parses `nofile=1024` or `nofile=1024:2048` (soft:hard); -1 is no limit."""
    name, equals, values = text.partition("=")
    soft, colon, hard = values.partition(":")
    if not equals or not name:
        raise ValueError(f"invalid ulimit argument: {text}")
    if name.lower() not in ULIMITS:
        raise ValueError(f"invalid ulimit type: {name}")
    if not re.fullmatch(r"-?\d+", soft) or (colon and not re.fullmatch(r"-?\d+", hard)):
        raise ValueError(f"invalid ulimit value: {values}")
    ulimit = pb.Ulimit(name=name, soft=int(soft), hard=int(hard) if colon else int(soft))
    if ulimit.hard != -1 and (ulimit.soft > ulimit.hard or ulimit.soft == -1):
        raise ValueError(
            f"ulimit soft limit must be less than or equal to hard limit: {soft} > {ulimit.hard}"
        )
    return ulimit


def parse_preference(text: str) -> pb.PlacementPreference:
    strategy, equals, descriptor = text.partition("=")
    if not equals or not strategy:
        raise ValueError('placement preference must be of the format "<strategy>=<arg>"')
    if strategy != "spread":
        raise ValueError(f"unsupported placement preference {strategy} (only spread is supported)")
    return pb.PlacementPreference(spread=pb.SpreadOver(spread_descriptor=descriptor))


def parse_generic_resource(text: str) -> pb.GenericResource:
    kind, equals, value = text.partition("=")
    if not equals or not kind or not re.fullmatch(r"[0-9]+", value):
        raise ValueError(f"invalid generic-resource request `{text}`: only KIND=NUMBER is supported")
    return pb.GenericResource(discrete=pb.DiscreteGenericResource(kind=kind, value=int(value)))


def parse_extra_host(text: str) -> str:
    """Converts `HOST:IP` to a line of /etc/hosts: "IP HOST"."""
    host, separator, address = (
        re.split(r"([:=])", text, maxsplit=1) if re.search("[:=]", text) else (text, "", "")
    )
    if not separator or not host:
        raise ValueError(f"bad format for add-host: {text!r}")
    try:
        if address != _HOST_GATEWAY:
            ipaddress.ip_address(address.strip("[]"))
    except ValueError:
        raise ValueError(f"invalid IP address in add-host: {address!r}") from None
    return f"{address.strip('[]')} {host}"


def parse_ip(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text.strip()))
    except ValueError:
        raise ValueError(f"{text} is not an ip address") from None


def parse_autoscale(text: str) -> pb.Autoscale:
    """Parses `min=2,max=10,cpu=70[,interval=15s][,window=5m]`; `off` gives a maximum of 0, meaning off."""
    if text.lower() == "off":
        return pb.Autoscale()
    fields = dict(field.partition("=")[::2] for field in text.split(","))
    if not {"min", "max", "cpu"} <= fields.keys() <= {"min", "max", "cpu", "interval", "window"}:
        raise ValueError(f"invalid autoscale {text!r}: write min=2,max=10,cpu=70 or off")
    minimum, maximum, percent = (
        _parse_field(name, parse_uint, fields[name]) for name in ("min", "max", "cpu")
    )
    if not maximum:
        raise ValueError(f"invalid autoscale {text!r}: max must be at least 1")
    interval, window = (
        _parse_field(name, parse_positive_duration, fields.get(name, "0")) for name in ("interval", "window")
    )
    return pb.Autoscale(min=minimum, max=maximum, cpu_percent=percent, interval_ns=interval, window_ns=window)


def _parse_field(name: str, parse: Callable[[str], int], text: str) -> int:
    """Returns `parse(text)`, and prefixes any ValueError with the field's name."""
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
