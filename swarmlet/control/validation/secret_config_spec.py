"""Validation of a secret's or config's spec, as far as it does not depend on the cluster.

The rules and their words are SwarmKit's (manager/controlapi/config.go and secret.go).
"""

import re
from collections.abc import Mapping
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument

NAME_LENGTH_MAX = 64
DATA_BYTES_END: Final[Mapping[str, int]] = {"secret": 500 * 1024, "config": 1000 * 1024}
"""Data is smaller than this (SwarmKit's MaxSecretSize and MaxConfigSize)."""
TEMPLATE_DRIVER = "golang"

_NAME = re.compile(r"[a-zA-Z0-9]+(?:[a-zA-Z0-9-_.]*[a-zA-Z0-9])?")


def validate_payload_spec(spec: pb.ConfigSpec | pb.SecretSpec) -> None:
    """Raises InvalidArgument for an invalid name, driver or content of a secret or config."""
    if not spec.name:
        raise InvalidArgument("name must be provided")
    if len(spec.name) > NAME_LENGTH_MAX or not _NAME.fullmatch(spec.name):
        raise InvalidArgument(
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, "
            "and the start and end character must be [a-zA-Z0-9]"
        )
    if isinstance(spec, pb.SecretSpec) and spec.HasField("driver"):
        raise InvalidArgument(
            f'plugin "{spec.driver.name}" not found: secrets have no drivers, give the data instead'
        )
    validate_templating(spec.templating)
    validate_content(spec)


def validate_templating(driver: pb.Driver) -> None:
    """Raises InvalidArgument if the template driver has options."""
    if driver.options:
        raise InvalidArgument(
            f"the template driver has no options: remove {', '.join(sorted(driver.options))}"
        )


def validate_content(spec: pb.ConfigSpec | pb.SecretSpec) -> None:
    """Raises InvalidArgument for missing or too much data, and for an unknown template driver."""
    kind = "secret" if isinstance(spec, pb.SecretSpec) else "config"
    end = DATA_BYTES_END[kind]
    if not 0 < len(spec.data) < end:
        raise InvalidArgument(f"{kind} data must be larger than 0 and less than {end} bytes")
    if spec.HasField("templating") and spec.templating.name != TEMPLATE_DRIVER:
        raise InvalidArgument(f"unrecognized template type '{spec.templating.name}': use {TEMPLATE_DRIVER}")


def outside_stack(kind: str, name: str, verb: str) -> str:
    """Returns the error text for a stack that would overwrite a secret or config from outside it.

    `verb` is "changed" or "created".
    """
    return (
        f"{kind} {name} was {verb} outside the stack, and the stack has other data for it: give the stack "
        f"the {kind}'s present data, or overwrite it with `swarmlet stack deploy --force`"
    )
