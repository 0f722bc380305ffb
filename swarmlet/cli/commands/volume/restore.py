"""`swarmlet volume restore`: replaces a volume's data by that of a backup."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from swarmlet.cli import pb
from swarmlet.cli.commands.volume.transfer import node_flag, replica_flag, wait_for_users
from swarmlet.cli.errors import CliError, DaemonError
from swarmlet.cli.framework.command import Command, Flag
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import quiet_flag
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.requests import warn
from swarmlet.cli.values import format_size
from swarmlet.cli.wait.timeout import wait_timeout_flag
from swarmlet.util.quantities import parse_moment

if TYPE_CHECKING:
    from swarmlet.cli.client import Client

at_flag = click.option(
    "--at",
    type=Flag("time", lambda text: parse_moment(text.replace(" UTC", "Z"), datetime.now(UTC))),
    help='Use the last backup up to this time ("2026-01-02T13:23:37Z") or this long ago ("24h") '
    "(default: the newest)",
)


@click.command("restore", cls=Command, usage="[OPTIONS] VOLUME", completes=names("volumes"))
@at_flag
@click.option(
    "--from",
    "kept_name",
    metavar="volume",
    default="",
    help="Return to the former data that a restore has kept in this volume, instead of a backup",
)
@node_flag("The node that gets the data (default: the volume's, or another if that one is gone)")
@click.option(
    "--origin",
    metavar="hostname",
    default="",
    help="Whose backup to use, if each node has its own copy (default: that of --node)",
)
@quiet_flag
@replica_flag
@wait_timeout_flag
@click.pass_obj
def restore(options: GlobalOptions, /, args: tuple[str, ...], **given: Any) -> None:
    """Replace a volume's data by that of a backup

    Fills a new volume while the services keep running, and then restarts them on it. The present data is kept
    as a superseded copy. If the filling fails or is interrupted, nothing has changed.
    """
    client = options.connect()
    request = pb.RestoreVolumeRequest(
        name=args[0], replica=given["replica"], node=given["node"], origin=given["origin"], at=given["at"]
    )
    request.kept_name = given["kept_name"]
    result = restore_volume(client, request)
    wait_for_users(client, result.service_ids, timeout=given["wait_timeout"], quiet=given["quiet"])


def restore_volume(client: Client, request: pb.RestoreVolumeRequest) -> pb.RestoreVolumeResponse:
    """Prints the progress, and returns the result. Raises CliError."""
    has_begun = False
    responses = client.stream(client.control.RestoreVolume, lambda: request, may_repeat=lambda: not has_begun)
    response: pb.RestoreVolumeResponse
    try:
        for response in responses:
            if response.is_done:
                _print_result(response)
                return response
            has_begun, snapshot = True, response.snapshot
            click.echo(
                f"Restoring {', '.join(response.volumes)} on {response.hostname} from the "
                f"{'dump' if snapshot.kind == 'dump' else 'backup'} of "
                f"{snapshot.time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC ({format_size(snapshot.size_bytes, 3)})"
            )
    except DaemonError as error:
        if not has_begun or error.code.name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
            raise
    raise CliError(
        f"the restore of volume {request.name} was interrupted, because a manager was lost: run it again. "
        "The volume has its former data, unless the restored data was complete"
    )


def _print_result(result: pb.RestoreVolumeResponse) -> None:
    warn(result.warnings, "WARNING: ")
    for name in result.volumes:
        click.echo(f"Volume {name} is restored on {result.hostname}.")
    for copy in result.kept:
        if copy.is_current:
            click.echo(f"The former data is kept in {copy.name} on {copy.hostname}.")
            click.echo(f"  To return to it: swarmlet volume {_return_command(copy, result)}")
        else:
            click.echo(f"An older copy that {copy.hostname} had is kept in {copy.name}.")
        click.echo(f"  To remove it:    swarmlet volume rm --node {copy.hostname} {copy.name}")


def _return_command(copy: pb.Volume, result: pb.RestoreVolumeResponse) -> str:
    if copy.name in result.volumes:
        return f"claim --force {copy.name} {copy.hostname}"
    shortened = copy.name.rpartition(".")[0]
    name = min((each for each in result.volumes if each.startswith(shortened)), key=len)
    return f"restore --from {copy.name} {name}"
