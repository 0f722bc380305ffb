"""`swarmlet volume export`, `import` and `move`: a volume's data, through any manager."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import click

from swarmlet.cli import pb
from swarmlet.cli.commands.volume.upload import Upload
from swarmlet.cli.errors import CliError
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.completion import by_position, files, for_flag, names
from swarmlet.cli.framework.flags import Flags, quiet_flag
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.requests import warn
from swarmlet.cli.values import format_size
from swarmlet.cli.wait.timeout import may_be_left, wait_timeout_flag
from swarmlet.rules.convergence.timeout import WaitTimeout

if TYPE_CHECKING:
    from swarmlet.cli.client import Client
    from swarmlet.cli.output.screen import Display

replica_flag = click.option(
    "--replica",
    type=click.IntRange(1, 100_000),
    metavar="uint",
    help="The replica whose own volume is meant, in a service with one replica per node",
)


def node_flag(text: str) -> Flags:
    return click.option(
        "--node", metavar="node", default="", shell_complete=for_flag(names("nodes")), help=text
    )


@click.command("export", cls=Command, usage="[OPTIONS] VOLUME", completes=names("volumes"))
@node_flag("The node whose volume is meant (default: the claimed one, or the only one)")
@click.option("-o", "--output", metavar="file", help="Write to a file, instead of standard output")
@click.pass_obj
def export(options: GlobalOptions, args: tuple[str, ...], node: str, output: str | None) -> None:
    """Export a volume's files as a tar archive"""
    write_export(options, "ExportVolume", pb.ExportVolumeRequest(name=args[0], node=node), output or "-")


def write_export(
    options: GlobalOptions, rpc: str, request: pb.ExportVolumeRequest | pb.ExportDumpRequest, output: str
) -> None:
    """Writes the data that the rpc streams to a file, or to standard output. Raises CliError."""
    from swarmlet.cli.output.files import check_output, output_file

    check_output(output, overwrite=True)
    client = options.connect()
    has_begun = is_done = False
    responses = client.stream(getattr(client.control, rpc), lambda: request, may_repeat=lambda: not has_begun)
    with output_file(output, overwrite=True) as file:
        for response in responses:
            has_begun, is_done = True, response.is_done
            warn(filter(None, [response.warning]), "WARNING: ")
            file.write(response.data)
        if not is_done:
            raise CliError("the export was interrupted: the archive is incomplete")


@click.command(
    "import", cls=Command, usage="[OPTIONS] VOLUME FILE|-", completes=by_position(names("volumes"), files)
)
@node_flag("The node that gets the volume")
@BoolFlag.option("--allow-outside-links", help="Accept symbolic links that lead out of the volume")
@click.pass_obj
def import_archive(
    options: GlobalOptions, args: tuple[str, ...], node: str, allow_outside_links: bool
) -> None:
    """Make a new volume from a tar archive, which may be compressed with gzip"""
    name, source = args
    client = options.connect()
    request = pb.ImportVolumeRequest(name=name, node=node, allows_outside_links=allow_outside_links)
    for response in Upload(source).responses(client, client.control.ImportVolume, request):
        warn(filter(None, [response.warning]), "WARNING: ")
        if response.is_done:
            click.echo(name)
            return
    raise CliError("the import was interrupted")


@click.command(
    "move",
    cls=Command,
    usage="[OPTIONS] VOLUME [NODE]",
    completes=by_position(names("volumes"), names("nodes")),
)
@BoolFlag.option("--cancel", help="Cancel the volume's move: its services start again where they were")
@BoolFlag.option("-d", "--detach", help="Exit once the move has begun")
@quiet_flag
@replica_flag
@wait_timeout_flag
@click.pass_obj
def move(
    options: GlobalOptions, /, args: tuple[str, ...], cancel: bool, replica: int | None, **given: Any
) -> None:
    """Move a volume and its services to another node

    Stops the tasks that use the volume, copies and verifies it, and starts them on NODE. The old copy is
    marked as superseded, and stays until you remove it with "volume rm --node". If anything fails, the tasks
    start again where they were. A service with several volumes stays down until you have moved all of them.
    """
    from swarmlet.cli.output.screen import display_for

    if cancel == (len(args) == 2):
        raise CliError("give either the node to move to, or --cancel")
    name, node = (*args, "")[:2]
    client = options.connect()
    request = pb.MoveVolumeRequest(
        operation_id=os.urandom(16).hex(), name=name, node=node, replica=replica or 0, cancel=cancel
    )
    *_, begun = client.stream(client.control.MoveVolume, lambda: request)
    if cancel or given["detach"]:
        warn([] if cancel else begun.warnings, "WARNING: ")
        click.echo(name)
        return
    warn(begun.warnings, "WARNING: ")
    display = display_for(quiet=given["quiet"])
    with may_be_left("volume ls"):
        try:
            claim = follow_move(client, begun.claim_id, request.operation_id, display)
        finally:
            display.close()
    old = claim.move.source_hostname
    if claim.move.state != pb.VOLUME_MOVE_STATE_DONE:
        raise CliError(f"volume {name} was not moved, and its services stay on {old}: {claim.move.error}")
    click.echo(f"Volume {name} is on {claim.spec.hostname}.")
    click.echo(f"To remove its old copy: swarmlet volume rm --node {old} {name}")
    wait_for_users(client, begun.service_ids, timeout=given["wait_timeout"], quiet=given["quiet"])


def wait_for_users(client: Client, ids: Collection[str], *, timeout: WaitTimeout | None, quiet: bool) -> None:
    """Waits until the services of a volume that was moved or restored run again."""
    from swarmlet.api.updatestate import PAUSED
    from swarmlet.cli.wait.progress import wait_for_services

    services = [
        service
        for service in client.find(pb.Service)
        if service.id in ids
        and not service.HasField("job_status")
        and service.update_status.state not in PAUSED
    ]
    wait_for_services(client, services, timeout=timeout, quiet=quiet)


def follow_move(client: Client, claim_id: str, operation_id: str, display: Display) -> pb.VolumeClaim:
    """Shows the move's progress; returns the claim once the move has ended."""
    from swarmlet.rules.volumes import is_moving

    for response in client.stream(client.control.Watch, lambda: pb.WatchRequest(kinds=["volume_claim"])):
        for claim in (e.object.volume_claim for e in response.events if e.object.volume_claim.id == claim_id):
            state = claim.move
            if state.operation_id != operation_id:
                raise CliError('the volume was claimed or moved again meanwhile: see "swarmlet volume ls"')
            if not is_moving(claim):
                is_done = state.state == pb.VOLUME_MOVE_STATE_DONE
                display.show(
                    claim.spec.name,
                    f"copied and verified {format_size(state.size_bytes, 3)}" if is_done else "failed",
                )
                found: pb.VolumeClaim = claim
                return found
            if state.state == pb.VOLUME_MOVE_STATE_COPYING:
                copied = min(state.copied_bytes, state.size_bytes)
                text = f"copying {format_size(copied, 3)} of {format_size(state.size_bytes, 3)}"
                display.show(claim.spec.name, text, share=copied / max(state.size_bytes, 1))
            else:
                is_stopping = state.state == pb.VOLUME_MOVE_STATE_STOPPING
                display.show(claim.spec.name, "stopping its tasks" if is_stopping else "verifying the copy")
    raise CliError('the connection was lost; the move goes on: see "swarmlet volume ls"')
