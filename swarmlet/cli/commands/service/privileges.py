"""Flags that give a service's containers power over the host: devices, confinement.

Their syntax is that of `docker run`. `control` decides whether the cluster allows them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.cli.errors import CliError
from swarmlet.cli.values import parse_fields

_DEVICE_RIGHTS = "rwm"


def parse_device(text: str) -> pb.DeviceMapping:
    """`/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rw`."""
    host, *rest = text.split(":")
    rights = rest.pop() if rest and _are_rights(rest[-1]) else _DEVICE_RIGHTS
    target = rest.pop() if rest else host
    if rest or not host.startswith("/") or not target.startswith("/"):
        raise ValueError(f"bad format for path: {text}")
    return pb.DeviceMapping(path_on_host=host, path_in_container=target, cgroup_permissions=rights)


def _are_rights(text: str) -> bool:
    return bool(text) and len(set(text)) == len(text) and set(text) <= set(_DEVICE_RIGHTS)


def parse_gpus(text: str) -> list[pb.DeviceRequest]:
    """`all`, a number, or fields such as `"device=0,1",capabilities=utility`; `none` takes them away."""
    if text == "none":
        return []
    request = pb.DeviceRequest(capabilities=["gpu"])
    given: set[str] = set()
    for field in parse_fields(text):
        key, equals, value = field.partition("=")
        if not equals:
            key, value = "count", key
        if key in given:
            raise ValueError(f"gpu request key '{key}' can be specified only once")
        given.add(key)
        if key == "count":
            request.count = _count(value)
        elif key == "device":
            request.device_ids.extend(value.split(","))
        elif key == "driver":
            request.driver = value
        elif key == "capabilities":
            request.capabilities[:] = [*value.split(","), "gpu"]
        elif key == "options":
            request.options.update(option.partition("=")[::2] for option in value.split(","))
        else:
            raise ValueError(f"unexpected key '{key}' in '{field}'")
    if not given & {"count", "device"}:
        request.count = 1
    return [request]


def _count(text: str) -> int:
    if text == "all":
        return -1
    if not text.isascii() or not text.isdigit():
        raise ValueError(f'invalid count ({text}): value must be either "all" or an integer')
    return int(text)


def parse_credential_spec(text: str) -> pb.CredentialSpec:
    """Passes the text on: the cluster refuses it, since credential specs are for Windows."""
    return pb.CredentialSpec(config=text)


def set_privileges(container: pb.ContainerSpec, given: Mapping[str, Any]) -> None:
    """Raises CliError for an unknown security option."""
    if given["privileged"] is not None:
        container.privileges.privileged = given["privileged"]
    if given["gpus"] is not None:
        del container.privileges.device_requests[:]
        container.privileges.device_requests.extend(given["gpus"])
    if given["credential_spec"] is not None:
        container.privileges.credential_spec.CopyFrom(given["credential_spec"])
    if given["security_opt"]:
        _set_security_options(container.privileges, given["security_opt"])


def _set_security_options(privileges: pb.Privileges, options: Sequence[str]) -> None:
    """Each option replaces an earlier one of its kind; SELinux labels add up."""
    if any(option.startswith("label") for option in options):
        privileges.ClearField("selinux_context")
    for option in options:
        name, separator, value = option.partition("=" if "=" in option else ":")
        if name == "no-new-privileges" and value in ("", "true", "false"):
            privileges.no_new_privileges = value != "false"
        elif not separator or not value:
            raise CliError(f'invalid --security-opt: "{option}"')
        elif name == "seccomp":
            privileges.seccomp.CopyFrom(_seccomp(value))
        elif name == "apparmor":
            privileges.apparmor.CopyFrom(_apparmor(value))
        elif name == "label":
            _set_label(privileges.selinux_context, value, option)
        elif option == "systempaths=unconfined":
            privileges.unconfined_system_paths = True
        else:
            raise CliError(f'invalid --security-opt: "{option}"')


def _seccomp(value: str) -> pb.SeccompOptions:
    if value in ("builtin", "unconfined"):
        return pb.SeccompOptions(mode="default" if value == "builtin" else value)
    try:
        profile = json.dumps(json.loads(Path(value).read_bytes()), separators=(",", ":"))
    except OSError as error:
        raise CliError(f"opening seccomp profile ({value}) failed: {error.strerror}") from None
    except ValueError as error:
        raise CliError(f"the seccomp profile {value} is not valid JSON: {error}") from None
    return pb.SeccompOptions(mode="custom", profile=profile.encode())


def _apparmor(value: str) -> pb.AppArmorOptions:
    if value in ("docker-default", "unconfined"):
        return pb.AppArmorOptions(mode="default" if value == "docker-default" else "disabled")
    return pb.AppArmorOptions(mode="custom", profile=value)


def _set_label(selinux: pb.SELinuxContext, value: str, option: str) -> None:
    kind, _, label = value.partition(":")
    if value == "disable":
        selinux.disable = True
    elif kind in ("user", "role", "type", "level") and label:
        setattr(selinux, kind, label)
    else:
        raise CliError(f'invalid --security-opt: "{option}"')
