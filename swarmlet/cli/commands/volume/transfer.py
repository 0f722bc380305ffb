"""`swarmlet volume export`, `import` and `move`: a volume's data, through any manager."""

import os
from collections.abc import Collection, Sequence
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.completion import by_position, files, for_flag, names
from swarmlet.cli.framework.flags import Flags, quiet_flag
from swarmlet.cli.values import format_size
from swarmlet.cli.wait.timeout import may_be_left, wait_timeout_flag
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.client.upload import Upload
from swarmlet.convergence.timeout import WaitTimeout
lazy from swarmlet.api import pb
lazy from swarmlet.api.updatestate import PAUSED
lazy from swarmlet.cli.output.files import check_output, output_file
lazy from swarmlet.cli.output.screen import Display, display_for
lazy from swarmlet.cli.wait.progress import wait_for_services
lazy from swarmlet.cli.wait.services import checked_services
lazy from swarmlet.client.client import Client
lazy from swarmlet.client.losses import Warnings
lazy from swarmlet.rules.data.volumes import is_moving

replica_flag = click.option(
    "--replica",
    type=click.IntRange(1, 100_000),
    metavar="uint",
    help="The replica whose own volume is meant, in a service with one replica per node",
)


def node_flag(text: str) -> Flags:
    """Returns a --node option with this help text."""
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
            raise CliError("the export was interrupted: the archive is incomplete; run the command again")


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
    raise CliError(
        f'the import was interrupted: run it again, unless "swarmlet volume ls" shows volume {name}'
    )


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
    options: GlobalOptions, /, args: tuple[str, ...], cancel: bool, replica: int | None, **flags: Any
) -> None:
    """Move a volume to another node, with its services and their other volumes

    Stops the tasks that use the volumes, copies and verifies them, and starts the tasks on NODE. The old
    copies are marked as superseded, and stay until you remove them with "volume rm --node". If a copy
    fails, no volume moves, and the tasks start again where they were. If other volumes have to move too, or
    cannot, or NODE may be unable to get an image, the command says so first, and asks at a terminal.
    """
    if cancel == (len(args) == 2):
        raise CliError("give either the node to move to, or --cancel")
    name, node = (*args, "")[:2]
    client = options.connect()
    request = pb.MoveVolumeRequest(
        operation_id=os.urandom(16).hex(),
        name=name,
        node=node,
        replica=replica or 0,
        cancel=cancel,
    )
    begun = _begin_move(client, request)
    if cancel or flags["detach"]:
        click.echo(name)
        return
    if begun.was_moved:
        click.echo(f"Volume {name} is on {node} already.")
    else:
        display = display_for(quiet=flags["quiet"])
        with may_be_left("volume ls"):
            try:
                claims = _follow_move(client, begun, display)
            finally:
                display.close()
        _report_move(claims)
    wait_for_users(client, begun.service_ids, timeout=flags["wait_timeout"], quiet=flags["quiet"])


def _begin_move(client: Client, request: pb.MoveVolumeRequest) -> pb.MoveVolumeResponse:
    """Starts or cancels a volume move, after the user has confirmed its side effects. Raises CliError."""
    warnings = Warnings()
    while True:
        response: pb.MoveVolumeResponse = [*client.stream(client.control.MoveVolume, lambda: request)][-1]
        if not response.is_proposal:
            break
        warnings.give(response.warnings, asks=True)
        request.accepted_claim_ids[:] = response.claim_ids
    if not (request.cancel or warnings.given):
        warn(response.warnings, "WARNING: ")
    return response


def _report_move(claims: Sequence[pb.VolumeClaim]) -> None:
    """Prints where the volumes are after a move. Raises CliError if one was not moved."""
    old = claims[0].move.source_hostname
    moved = [claim for claim in claims if claim.move.state == pb.VOLUME_MOVE_STATE_DONE]
    failed = [claim for claim in claims if claim.move.state != pb.VOLUME_MOVE_STATE_DONE]
    for claim in moved:
        click.echo(f"Volume {claim.spec.name} is on {claim.spec.hostname}.")
    if failed:
        names = ", ".join(claim.spec.name for claim in failed)
        subject = f"volume {names} was" if len(failed) == 1 else f"volumes {names} were"
        whose = "its" if len(failed) == 1 else "their"
        raise CliError(f"{subject} not moved, and {whose} services stay on {old}: {failed[0].move.error}")
    copies = "its old copy" if len(moved) == 1 else "the old copies"
    names = " ".join(claim.spec.name for claim in moved)
    click.echo(f"To remove {copies}: swarmlet volume rm --node {old} {names}")


def wait_for_users(client: Client, ids: Collection[str], *, timeout: WaitTimeout | None, quiet: bool) -> None:
    """Waits until the services of a volume that was moved or restored run again."""
    service_ids = [
        service.id
        for service in client.find(pb.Service)
        if service.id in ids
        and not service.HasField("job_status")
        and service.update_status.state not in PAUSED
    ]
    wait_for_services(client, checked_services(client, service_ids), timeout=timeout, quiet=quiet)


def _follow_move(client: Client, begun: pb.MoveVolumeResponse, display: Display) -> list[pb.VolumeClaim]:
    """Shows the move's progress; returns its claims once it has ended."""
    claims_by_id: dict[str, pb.VolumeClaim] = {}
    for response in client.stream(client.control.Watch, lambda: pb.WatchRequest(kinds=["volume_claim"])):
        for claim in (event.object.volume_claim for event in response.events):
            if claim.id in begun.claim_ids:
                claims_by_id[claim.id] = claim
        if response.continues or len(claims_by_id) < len(begun.claim_ids):
            continue
        claims = [claims_by_id[claim_id] for claim_id in begun.claim_ids]
        if any(claim.move.operation_id != begun.operation_id for claim in claims):
            raise CliError('the volume was claimed or moved again meanwhile: see "swarmlet volume ls"')
        text, share = _progress([claim.move for claim in claims])
        display.show(", ".join(claim.spec.name for claim in claims), text, share=share)
        if not any(map(is_moving, claims)):
            return claims
    raise CliError('the connection was lost; the move goes on: see "swarmlet volume ls"')


def _progress(moves: Sequence[pb.VolumeMove]) -> tuple[str, float | None]:
    """Returns what the moves are doing, and while they copy, how much of that is done."""
    states = {move.state for move in moves}
    size_bytes = sum(move.size_bytes for move in moves)
    if pb.VOLUME_MOVE_STATE_FAILED in states:
        return "failed", None
    if states == {pb.VOLUME_MOVE_STATE_DONE}:
        return f"copied and verified {format_size(size_bytes, 3)}", None
    if states == {pb.VOLUME_MOVE_STATE_STOPPING}:
        return "stopping its tasks", None
    if min(states) == pb.VOLUME_MOVE_STATE_VERIFYING:
        return "verifying the copy", None
    copied = sum(min(move.copied_bytes, move.size_bytes) for move in moves)
    return f"copying {format_size(copied, 3)} of {format_size(size_bytes, 3)}", copied / max(size_bytes, 1)
