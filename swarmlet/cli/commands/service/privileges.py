"""Flags that give a service's containers power over the host: devices, confinement.

Their syntax is that of `docker run`. `control` decides whether the cluster allows them.
"""

from collections.abc import Mapping
from typing import Any

from swarmlet.api import pb
from swarmlet.api.host_access import set_security_options
from swarmlet.cli.values import parse_fields
from swarmlet.client.errors import CliError
from swarmlet.util.textfile import read_small_file


def parse_gpus(text: str) -> list[pb.DeviceRequest]:
    """Parses `all`, a number, or fields such as `"device=0,1",capabilities=utility`; `none` gives none."""
    if text == "none":
        return []
    request = pb.DeviceRequest(capabilities=["gpu"])
    seen_keys: set[str] = set()
    for field in parse_fields(text):
        key, equals, value = field.partition("=")
        if not equals:
            key, value = "count", key
        if key in seen_keys:
            raise ValueError(f"gpu request key '{key}' can be specified only once")
        seen_keys.add(key)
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
    if not seen_keys & {"count", "device"}:
        request.count = 1
    return [request]


def _count(text: str) -> int:
    """Parses a number of GPUs; "all" is -1."""
    if text == "all":
        return -1
    if not text.isascii() or not text.isdigit():
        raise ValueError(f'invalid count ({text}): value must be either "all" or an integer')
    return int(text)


def parse_credential_spec(text: str) -> pb.CredentialSpec:
    """Wraps the text in a CredentialSpec, which the cluster refuses: those are for Windows."""
    return pb.CredentialSpec(config=text)


def set_privileges(container: pb.ContainerSpec, flags: Mapping[str, Any]) -> None:
    """Applies the privilege flags. Raises CliError for an unknown security option."""
    if flags["privileged"] is not None:
        container.privileges.privileged = flags["privileged"]
    if flags["gpus"] is not None:
        del container.privileges.device_requests[:]
        container.privileges.device_requests.extend(flags["gpus"])
    if flags["credential_spec"] is not None:
        container.privileges.credential_spec.CopyFrom(flags["credential_spec"])
    if flags["security_opt"]:
        try:
            set_security_options(
                container.privileges, flags["security_opt"], "--security-opt", read_small_file
            )
        except ValueError as error:
            raise CliError(str(error)) from None
