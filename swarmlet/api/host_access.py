"""Devices and security options in the syntax of `docker run`, as flags and Compose files have them."""

import json
from collections.abc import Callable, Sequence

from swarmlet.api import pb

_DEVICE_RIGHTS = "rwm"


def parse_device(text: str) -> pb.DeviceMapping:
    """Parses `/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rw`."""
    host, *rest = text.split(":")
    rights = rest.pop() if rest and _is_device_permissions(rest[-1]) else _DEVICE_RIGHTS
    target = rest.pop() if rest else host
    if rest or not host.startswith("/") or not target.startswith("/"):
        raise ValueError(f"bad format for path: {text}")
    return pb.DeviceMapping(path_on_host=host, path_in_container=target, cgroup_permissions=rights)


def _is_device_permissions(text: str) -> bool:
    return bool(text) and len(set(text)) == len(text) and set(text) <= set(_DEVICE_RIGHTS)


def set_security_options(
    privileges: pb.Privileges, options: Sequence[str], what: str, read_file: Callable[[str], bytes]
) -> None:
    """Applies the options: each replaces an earlier one of its kind, and SELinux labels add up.

    Raises ValueError, which names them as `what`.
    """
    if any(option.startswith("label") for option in options):
        privileges.ClearField("selinux_context")
    for option in options:
        name, separator, value = option.partition("=" if "=" in option else ":")
        if name == "no-new-privileges" and value in ("", "true", "false"):
            privileges.no_new_privileges = value != "false"
        elif not separator or not value:
            raise ValueError(f'invalid {what}: "{option}"')
        elif name == "seccomp":
            privileges.seccomp.CopyFrom(_parse_seccomp(value, read_file))
        elif name == "apparmor":
            privileges.apparmor.CopyFrom(_parse_apparmor(value))
        elif name == "label":
            _set_label(privileges.selinux_context, value, option, what)
        elif option == "systempaths=unconfined":
            privileges.unconfined_system_paths = True
        else:
            raise ValueError(f'invalid {what}: "{option}"')


def _parse_seccomp(value: str, read_file: Callable[[str], bytes]) -> pb.SeccompOptions:
    if value in ("builtin", "unconfined"):
        return pb.SeccompOptions(mode="default" if value == "builtin" else value)
    try:
        profile = json.dumps(json.loads(read_file(value)), separators=(",", ":"))
    except OSError as error:
        raise ValueError(f"opening seccomp profile ({value}) failed: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"the seccomp profile {value} is not valid JSON: {error}") from None
    return pb.SeccompOptions(mode="custom", profile=profile.encode())


def _parse_apparmor(value: str) -> pb.AppArmorOptions:
    if value in ("docker-default", "unconfined"):
        return pb.AppArmorOptions(mode="default" if value == "docker-default" else "disabled")
    return pb.AppArmorOptions(mode="custom", profile=value)


def _set_label(selinux: pb.SELinuxContext, value: str, option: str, what: str) -> None:
    kind, _, label = value.partition(":")
    if value == "disable":
        selinux.disable = True
    elif kind in ("user", "role", "type", "level") and label:
        setattr(selinux, kind, label)
    else:
        raise ValueError(f'invalid {what}: "{option}"')
