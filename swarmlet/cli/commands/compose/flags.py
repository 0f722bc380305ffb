"""Flags that several commands of `compose` have."""

from collections.abc import Callable
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag, Choice, Flag
from swarmlet.cli.framework.flags import together
from swarmlet.cli.values import parse_uint

_WITHOUT_EFFECT: dict[str, Any] = {
    "hidden": True,
    "expose_value": False,
    "help": "Accepted as in Compose, and changes nothing",
}
pull_flag = click.option(
    "--pull",
    type=Flag("string", Choice("pull policy", "always", "missing", "never")),
    help='When to look up the newest image of a tag ("always", "missing", "never") (default "missing")',
)
registry_auth_flag = BoolFlag.option(
    "--with-registry-auth", help="Send registry authentication details to Swarm agents"
)
timeout_flag = click.option(
    "-t",
    "--timeout",
    type=Flag("uint", parse_uint),
    help="Refuse if a task would get fewer seconds than these to end",
)


def accepted(*switches: str) -> Callable[[Any], Any]:
    """Declares boolean flags of Docker Compose that are accepted and ignored, each like "-y --yes"."""
    return together(*(BoolFlag.option(*names.split(), **_WITHOUT_EFFECT) for names in switches))


def accepted_with_value(*names: str) -> Callable[[Any], Any]:
    """Declares flags of Docker Compose that take a value, and are accepted and ignored."""
    return together(*(click.option(name, multiple=True, **_WITHOUT_EFFECT) for name in names))
