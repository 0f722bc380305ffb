"""`swarmlet swarm unlock` and `unlock-key`, and functions for unlock keys in other commands.

An unlock key is typed or piped, never an argument: every user of the machine can read command lines.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click

from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.client.errors import CliError, DaemonError
from swarmlet.client.losses import Warnings
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.util.textfile import decode, read_small_file
lazy from swarmlet.api import pb
lazy from swarmlet.api.wire import UNLOCK_KEY_NOT_STORED
lazy from swarmlet.client.client import Client

UNLOCK_SECONDS = 60.0
"""A manager reads all of its state before it answers."""

KEY_STORED_SECONDS = 2.0
"""How long a manager gets to store a new unlock key before the command warns."""

_POLL_SECONDS = 0.05
_REFUSALS = ("INVALID_ARGUMENT", "FAILED_PRECONDITION")
_KEY_NOT_SHOWN = (
    'the swarm may have an unlock key that was not shown: run "swarmlet swarm unlock-key" before a manager '
    "restarts"
)


@click.command("unlock", cls=Command)
@click.pass_obj
def unlock(options: GlobalOptions) -> None:
    """Unlock swarm"""
    client = options.of_one_node().connect()
    state = client.read(client.local.Info, pb.SwarmInfoRequest()).local_node_state
    if state == pb.LOCAL_NODE_STATE_INACTIVE:
        raise CliError("Error: This node is not part of a swarm")
    if state != pb.LOCAL_NODE_STATE_LOCKED:
        raise CliError("Error: swarm is not locked")
    request = pb.SwarmUnlockRequest(unlock_key=read_unlock_key())
    client.once(client.local.Unlock, request, UNLOCK_SECONDS)


@click.command("unlock-key", cls=Command)
@BoolFlag.option("-q", "--quiet", help="Only display token")
@BoolFlag.option("--rotate", help="Rotate unlock key")
@click.pass_obj
def unlock_key(options: GlobalOptions, quiet: bool, rotate: bool) -> None:
    """Manage the unlock key"""

    def check(cluster: pb.Cluster) -> None:
        """Raises CliError unless autolock is on."""
        if not cluster.spec.encryption_config.auto_lock_managers:
            raise CliError("cannot rotate because autolock is not turned on")

    client = options.connect()
    if rotate:
        check(client.get(pb.Cluster))
        warn_of_absent_managers(client)
    with changing_key(rotate):
        if rotate:
            client.update(pb.Cluster, None, check, rotate_unlock_key=True)
        key = get_unlock_key(client)
    if not key:
        raise CliError("no unlock key is set")
    if rotate and not quiet:
        click.echo("Successfully rotated manager unlock key.\n")
    click.echo(key if quiet else how_to_unlock(key))
    if rotate and not quiet:
        click.echo("\nKeep the old key too: a manager that has just stopped still needs it.", err=True)
    if rotate:
        warn_of_unstored_key(client)


def warn_of_absent_managers(client: Client) -> None:
    """Warns of unreachable managers, which would keep the old key. Raises CliError if the user declines."""
    unreachable = (
        n for n in client.find(pb.Node) if n.manager_status.reachability == pb.REACHABILITY_UNREACHABLE
    )
    if names := sorted(node.description.hostname for node in unreachable):
        warning = (
            f"keep the old unlock key: {', '.join(names)} cannot be reached, and will open only with that "
            'key. "swarmlet swarm unlock-key" shows it only until this change is made'
        )
        Warnings().give([warning], asks=True)


def warn_of_unstored_key(client: Client) -> None:
    """Warns of managers that cannot store a change of the unlock key. Call it after the new key is shown.

    Only the connected manager tells whether it has stored it. Of the others, their disks' faults are known.
    """
    # The change is made, so the command must not fail any more.
    with suppress(CliError):
        deadline = time.monotonic() + KEY_STORED_SECONDS
        while UNLOCK_KEY_NOT_STORED in client.read(client.local.Info, pb.SwarmInfoRequest()).warnings:
            if time.monotonic() >= deadline:
                warn([UNLOCK_KEY_NOT_STORED], "WARNING: ")
                break
            time.sleep(_POLL_SECONDS)
        for node in client.find(pb.Node):
            if node.HasField("manager_status") and (fault := node.description.disk.fault):
                name = node.description.hostname
                warn([f"keep the previous unlock key: the disk of {name} is {fault}"], "WARNING: ")


@contextmanager
def changing_key(is_changing: bool) -> Iterator[None]:
    """Wraps a change of the unlock key, and warns how to retrieve the new key if it ends half-way."""
    try:
        yield
    except (KeyboardInterrupt, CliError) as error:
        is_refused = isinstance(error, DaemonError) and error.code.name in _REFUSALS
        if is_changing and not is_refused:
            warn([_KEY_NOT_SHOWN], "WARNING: ")
        raise


def get_unlock_key(client: Client) -> str:
    """The unlock key as users type it; empty without autolock."""
    return client.read(client.control.GetUnlockKey, pb.GetUnlockKeyRequest()).unlock_key


def how_to_unlock(key: str) -> str:
    return (
        "To unlock a swarm manager after it restarts, run the `swarmlet swarm unlock`\n"
        f"command and provide the following key:\n\n    {key}\n\n"
        "Remember to store this key in a password manager, since without it you\n"
        "will not be able to restart the manager."
    )


def read_unlock_key(file: str | None = None) -> str:
    """Reads the key from the file, else from the terminal, else the first line of standard input."""
    if file is not None:
        try:
            return decode(read_small_file(file), file).strip()
        except (OSError, ValueError) as error:
            raise CliError(f"cannot read the unlock key from {file}: {error}") from None
    if sys.stdin.isatty():
        return str(
            click.prompt("Please enter unlock key", hide_input=True, default="", show_default=False, err=True)
        ).strip()
    return sys.stdin.readline().strip()
