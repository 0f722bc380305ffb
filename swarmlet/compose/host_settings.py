"""The keys for privileges, devices, swap and the options of bind mounts: read, put into specs, and written.

A project has them where Compose does. A stack ignores them there, as Docker's does, so both also take
them below `x-swarmlet`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.host_access import parse_device, set_security_options
from swarmlet.compose.field_types import (
    Count,
    FieldType,
    Flag,
    Integer,
    Items,
    Location,
    Pairs,
    Record,
    Size,
    Switch,
    Text,
    Word,
)
from swarmlet.compose.syntax import TextOr, Unique

_RECURSIONS = {
    "disabled": "NonRecursive",
    "writable": "ReadOnlyNonRecursive",
    "readonly": "ReadOnlyForceRecursive",
}


class _SizeOrUnlimited(Size):
    def read(self, value: Any, location: Location) -> str:
        return "-1" if value in (-1, "-1") else super().read(value, location)


class _DeviceCount(Integer):
    def read(self, value: Any, location: Location) -> int:
        return -1 if isinstance(value, str) and value.lower() == "all" else super().read(value, location)


class _Gpus(Items):
    def read(self, value: Any, location: Location) -> list[Any]:
        return super().read([{"count": -1}] if value == "all" else value, location)


def _short_device(text: str) -> dict[str, str]:
    """Parses the short syntax `SOURCE[:TARGET[:PERMISSIONS]]`."""
    source, *rest = text.split(":")
    if len(rest) > 2:
        raise ValueError("too many colons: write SOURCE[:TARGET[:PERMISSIONS]]")
    return {"source": source, "target": source, **dict(zip(("target", "permissions"), rest, strict=False))}


_DEVICE = Record(
    {
        "source": Text(api="PathOnHost"),
        "target": Text(api="PathInContainer"),
        "permissions": Text(api="CgroupPermissions"),
    },
    required=("source",),
)
DEVICE_REQUEST = Record(
    {
        "capabilities": Items(Text(), api="Capabilities"),
        "count": _DeviceCount(least=-1, api="Count"),
        "device_ids": Items(Text(), api="DeviceIDs"),
        "driver": Text(api="Driver"),
        "options": Pairs(api="Options"),
    }
)
FIELDS: Mapping[str, FieldType] = {
    "devices": Unique(TextOr(_DEVICE, _short_device), lambda device: device.get("target", device["source"])),
    "gpus": _Gpus(DEVICE_REQUEST),
    "mem_swappiness": Count(least=-1),
    "memswap_limit": _SizeOrUnlimited(),
    "privileged": Flag(),
    "security_opt": Unique(Text()),
}
BIND_FIELDS: Mapping[str, FieldType] = {
    "create_host_path": Switch(),
    "recursive": Word(("enabled", *_RECURSIONS)),
}


def set_host_settings(
    spec: pb.ServiceSpec,
    keys: Mapping[str, Any],
    read_file: Callable[[str], bytes],
    requests: Sequence[Mapping[str, Any]] = (),
) -> None:
    """Sets privileges, devices and swap from the Compose `keys` and device `requests`. Raises ValueError."""
    privileges = _privileges(keys, read_file, requests)
    spec.task_template.container_spec.privileges.MergeFrom(privileges)
    resources = spec.task_template.resources
    if "mem_swappiness" in keys:
        resources.memory_swappiness = keys["mem_swappiness"]
    total, memory = int(keys.get("memswap_limit", 0)), resources.limits.memory_bytes
    if total > 0 and not 0 < memory <= total:
        raise ValueError("memswap_limit includes the memory: it needs a mem_limit that is not larger")
    if total and memory:
        resources.swap_bytes = -1 if total == -1 else total - memory


def set_bind_options(mount: pb.Mount, keys: Mapping[str, Any]) -> None:
    """Sets a bind mount's options from the keys `create_host_path` and `recursive`."""
    options, recursion = mount.bind_options, keys.get("recursive")
    options.create_mountpoint = keys.get("create_host_path", False)
    options.non_recursive = recursion == "disabled"
    options.read_only_non_recursive = mount.read_only and recursion == "writable"
    options.read_only_force_recursive = mount.read_only and recursion == "readonly"


def to_file(template: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the privileges, devices and swap of a task's spec in Docker's JSON to Compose keys.

    A custom seccomp profile is left out, since a file can only name the path of one.
    """
    privileges = template.get("ContainerSpec", {}).get("Privileges", {})
    requests = [DEVICE_REQUEST.to_file(request) for request in privileges.get("DeviceRequests", ())]
    cdi_devices = [
        name
        for request in requests
        if request.get("driver") == "cdi"
        for name in request.get("device_ids", ())
    ]
    values = {
        "privileged": privileges.get("Privileged"),
        "devices": [*map(_DEVICE.to_file, privileges.get("Devices", ())), *cdi_devices],
        "gpus": [_gpu_to_file(request) for request in requests if "gpu" in request.get("capabilities", ())],
        "security_opt": [*_security_options(privileges)],
    }
    values = _without_empty(values)
    resources = template.get("Resources", {})
    if "MemorySwappiness" in resources:
        values["mem_swappiness"] = resources["MemorySwappiness"]
    swap, memory = resources.get("SwapBytes"), resources.get("Limits", {}).get("MemoryBytes", 0)
    if swap is not None:
        values["memswap_limit"] = -1 if swap == -1 else Size().to_file(memory + swap)
    return values


def bind_options_to_file(options: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a bind mount's options in Docker's JSON to `create_host_path` and `recursive`."""
    recursion = next((word for word, name in _RECURSIONS.items() if options.get(name)), None)
    return _without_empty({"create_host_path": options.get("CreateMountpoint"), "recursive": recursion})


def _privileges(
    keys: Mapping[str, Any], read_file: Callable[[str], bytes], extra_requests: Sequence[Mapping[str, Any]]
) -> pb.Privileges:
    """Builds the privileges from the keys `privileged`, `security_opt`, `devices` and `gpus`."""
    privileges = pb.Privileges(privileged=keys.get("privileged", False))
    written = keys.get("security_opt", ())
    options = [text.lower() if text.startswith("no-new-privileges") else text for text in written]
    set_security_options(privileges, options, "security_opt", read_file)
    gpus = ({**gpu, "capabilities": [*gpu.get("capabilities", ()), "gpu"]} for gpu in keys.get("gpus", ()))
    requests = [*extra_requests, *gpus]
    for device in keys.get("devices", ()):
        if "=" in device["source"] and not device["source"].startswith("/"):
            requests.append({"driver": "cdi", "device_ids": [device["source"]]})
        else:
            parts = (device["source"], device.get("target"), device.get("permissions"))
            privileges.devices.append(parse_device(":".join(filter(None, parts))))
    for request in requests:
        # Without a number or ids, it is for all devices.
        count = {} if "device_ids" in request else {"Count": -1}
        privileges.device_requests.append(
            from_docker(pb.DeviceRequest, count | DEVICE_REQUEST.to_api(request))
        )
    return privileges


def _gpu_to_file(request: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a device request to an entry of `gpus`, without the implied capability `gpu`."""
    capabilities = [capability for capability in request["capabilities"] if capability != "gpu"]
    return _without_empty({**request, "capabilities": capabilities})


def _without_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value}


def _security_options(privileges: Mapping[str, Any]) -> Iterator[str]:
    """Yields the `security_opt` entries for privileges in Docker's JSON."""
    if privileges.get("NoNewPrivileges"):
        yield "no-new-privileges"
    modes = {"default": "builtin", "unconfined": "unconfined"}
    if seccomp := modes.get(privileges.get("Seccomp", {}).get("Mode")):
        yield f"seccomp={seccomp}"
    apparmor = privileges.get("AppArmor", {})
    profiles = {"default": "docker-default", "disabled": "unconfined", "custom": apparmor.get("Profile")}
    if profile := profiles.get(apparmor.get("Mode")):
        yield f"apparmor={profile}"
    for name, label in privileges.get("SELinuxContext", {}).items():
        if label:
            yield "label=disable" if name == "Disable" else f"label={name.lower()}:{label}"
    if privileges.get("UnconfinedSystemPaths"):
        yield "systempaths=unconfined"
