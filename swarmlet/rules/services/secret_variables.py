"""The rules for secrets that tasks also get as environment variables. Pure; no error contains a value."""

import re

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument

VALUE_BYTES_MAX = 64 << 10
"""Linux starts no program that has a variable of 128 KiB."""

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,254}")


def has_secret_variables(container: pb.ContainerSpec) -> bool:
    return any(reference.env for reference in container.secrets)


def validate_secret_variables(container: pb.ContainerSpec) -> None:
    """Raises InvalidArgument for a malformed name, and for a variable that would get two values."""
    sources_by_name = {entry.partition("=")[0]: "--env (in a file: environment)" for entry in container.env}
    for reference in container.secrets:
        secret = f"secret {reference.secret_name}"
        for name in reference.env:
            if not _NAME.fullmatch(name):
                raise InvalidArgument(f"invalid variable name for {secret}: use letters, digits and _")
            if name in sources_by_name:
                raise InvalidArgument(
                    f"variable {name} is set by {secret} and by {sources_by_name[name]}: remove one"
                )
            sources_by_name[name] = secret


def variable_value(reference: pb.SecretReference, data: bytes) -> str:
    """Returns the data as text, without a byte order mark and one final newline. Raises InvalidArgument."""
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        reason = "it is not UTF-8 text"
    else:
        if len(data) <= VALUE_BYTES_MAX and "\0" not in text:
            return text.removesuffix("\r\n" if text.endswith("\r\n") else "\n")
        reason = "it has a NUL byte" if "\0" in text else f"it is larger than {VALUE_BYTES_MAX >> 10} KiB"
    raise InvalidArgument(
        f"secret {reference.secret_name} cannot be the variable {reference.env[0]}: {reason}. "
        "Give it other data, or read it from its file"
    )
