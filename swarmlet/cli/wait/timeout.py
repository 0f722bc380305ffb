"""The timeout of commands that wait for the cluster (`--wait-timeout`), and the message after Ctrl-C."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click

from swarmlet.cli.framework.command import Choice, Flag
from swarmlet.cli.framework.flags import quiet_flag, together
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.errors import INTERRUPTED
from swarmlet.convergence.timeout import WaitTimeout

WAIT_TIMEOUT_HELP = (
    "Give up once a service has made no progress for this long (default 2m while it has no suitable node or "
    "fails again and again, no limit while images are pulled and health checks begin; 0 for no limit at all)"
)


def parse_wait_timeout(text: str) -> WaitTimeout:
    """Parses a duration, or a number of seconds as in `docker compose --wait-timeout`."""
    nanoseconds = parse_positive_duration(f"{text}s" if text.isdecimal() else text)
    return WaitTimeout(nanoseconds / 1e9 if nanoseconds else math.inf, is_for_all=True)


def wait_timeout_flag[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Adds `--wait-timeout`, as `wait_timeout`: a WaitTimeout, or None when not given."""
    kind = Flag("duration", parse_wait_timeout, DURATION)
    return click.option("--wait-timeout", type=kind, help=WAIT_TIMEOUT_HELP)(function)


wait_flags = together(
    click.option(
        "--format", "template", type=Flag("string", Choice("format", "json")), help="'json' for the result"
    ),
    quiet_flag,
    wait_timeout_flag,
)
"""The flags of `service wait` and `stack wait`."""


@contextmanager
def may_be_left(see: str) -> Iterator[None]:
    """Makes Ctrl-C in the block stop only the wait. `see` is the command that shows the progress."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"Operation continuing in background.\nUse `swarmlet {see}` to check progress.")
        raise click.exceptions.Exit(INTERRUPTED) from None
