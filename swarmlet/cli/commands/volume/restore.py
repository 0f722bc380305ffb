"""`swarmlet volume restore`: replaces a volume's data by that of a backup."""

import time
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Any

import click

from swarmlet.cli.commands.volume.transfer import node_flag, replica_flag, wait_for_users
from swarmlet.cli.framework.command import Command, Flag
from swarmlet.cli.framework.completion import files, for_flag, names
from swarmlet.cli.framework.flags import quiet_flag
from swarmlet.cli.values import format_size
from swarmlet.cli.wait.timeout import wait_timeout_flag
from swarmlet.client.errors import CliError, DaemonError
from swarmlet.client.losses import Warnings
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.client.upload import Upload
from swarmlet.util.quantities import parse_moment
lazy from swarmlet.api import pb
lazy from swarmlet.client.client import Client
lazy from swarmlet.rules.data.volumes import SHARED, VolumeKey, is_moving, volume_argument

type Responses = Generator[pb.RestoreVolumeResponse]

POLL_SECONDS = 0.25
SETTLE_SECONDS = 1.0
"""How long the leader needs to notice that a call has ended. Until then it may still replace the data."""
MOVE_TIMEOUT_SECONDS = 180.0

at_flag = click.option(
    "--at",
    type=Flag("time", lambda text: parse_moment(text.replace(" UTC", "Z"), datetime.now(UTC))),
    help='Use the last backup up to this time ("2026-01-02T13:23:37Z") or this long ago ("24h") '
    "(default: the newest)",
)

origin_flag = click.option(
    "--origin",
    metavar="hostname",
    default="",
    help="Whose backup to use, if each node has its own copy",
)


@click.command("restore", cls=Command, usage="[OPTIONS] VOLUME", completes=names("volumes"))
@at_flag
@click.option("--command", default="", help="With --into or --file: the command that reads the dump")
@click.option(
    "--database",
    default="",
    help="With --into or --file: the kind of the dump, if no service says it (postgres, mariadb, mysql)",
)
@click.option(
    "--file",
    metavar="file",
    shell_complete=for_flag(files),
    help='Load this dump instead of a backup; "-" is standard input. It may be compressed with gzip',
)
@click.option(
    "--from",
    "kept_name",
    metavar="volume",
    help="Return to the former data that a restore has kept in this volume, instead of a backup",
)
@click.option(
    "--into",
    metavar="name",
    shell_complete=for_flag(names("volumes")),
    help="Leave VOLUME alone, and restore its backup into this service or volume, which may be new",
)
@node_flag("The node that gets the data (default: the volume's, or another if that one is gone)")
@origin_flag
@quiet_flag
@replica_flag
@wait_timeout_flag
@click.pass_obj
def restore(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Replace a volume's data by that of a backup, or make a copy beside it

    Fills a new volume while the services keep running, and then restarts them on it. The present data is kept
    as a superseded copy. If the filling fails or is interrupted, nothing has changed. The accounts of a
    database keep the passwords that they have in the service that gets the data.
    """
    _check_flags(flags)
    client = options.connect()
    if flags["into"]:
        _confirm_target(client, flags["into"], args[0])
    request = pb.RestoreVolumeRequest(
        name=args[0], replica=flags["replica"], node=flags["node"], origin=flags["origin"], at=flags["at"]
    )
    request.kept_name = flags["kept_name"] or ""
    if flags["into"] is None and flags["file"] is None:
        responses = _restore_responses(client, request)
    else:
        responses = _load_responses(client, request, flags)
    result = _follow(client, responses)
    # With --into, the replica is that of the backup, not of the volume that was replaced.
    replica = 0 if flags["into"] else request.replica
    try:
        if not result.is_unanswered:
            wait_for_users(client, result.service_ids, timeout=flags["wait_timeout"], quiet=flags["quiet"])
    except BaseException:
        _print_result(result, replica, is_serving=False)
        raise
    _conclude(result, replica)


def restore_volume(client: Client, request: pb.RestoreVolumeRequest) -> pb.RestoreVolumeResponse:
    """Restores a volume from a backup, prints the progress, and returns the result. Raises CliError."""
    result = _follow(client, _restore_responses(client, request))
    _conclude(result, request.replica)
    return result


def _check_flags(flags: Mapping[str, Any]) -> None:
    """Raises CliError for flags of `volume restore` that are empty or cannot be combined."""
    sources = [flags["into"], flags["file"], flags["kept_name"]]
    if "" in sources:
        # Most likely a variable that is not set. Without the flag, the original would be replaced.
        raise CliError("--into, --file and --from need a name")
    if sum(map(bool, sources)) > 1:
        raise CliError("give only one of --into, --file and --from")
    if flags["file"] and (flags["at"] or flags["origin"] or flags["replica"]):
        raise CliError("--file takes no backup, so it cannot be combined with --at, --origin or --replica")
    if (flags["database"] or flags["command"]) and not (flags["into"] or flags["file"]):
        raise CliError("--database and --command need --into or --file")


def _confirm_target(client: Client, name: str, source: str) -> None:
    """Asks a user at a terminal before a service gets another's data: the two names are easily swapped."""
    warnings = Warnings()
    for service in client.find(pb.Service) if warnings.can_ask else ():
        mounts = service.spec.task_template.container_spec.mounts
        if name in (service.spec.name, *(mount.source for mount in mounts)):
            text = f"the present data of service {service.spec.name} is replaced by a backup of {source}"
            warnings.give([text], asks=True)
            return


def _restore_responses(client: Client, request: pb.RestoreVolumeRequest) -> Responses:
    """Streams the responses of a RestoreVolume call."""
    return _once(client, client.control.RestoreVolume, lambda: request)


def _load_responses(client: Client, backup: pb.RestoreVolumeRequest, flags: Mapping[str, Any]) -> Responses:
    """Streams the responses of a LoadVolume call, for a backup (--into) or an uploaded dump (--file)."""
    request = pb.LoadVolumeRequest(
        name=flags["into"] or backup.name,
        node=backup.node,
        database=flags["database"],
        restore_command=flags["command"],
    )
    if flags["into"]:
        request.backup.CopyFrom(backup)
        return _once(client, client.control.LoadVolume, lambda: iter([request]))
    upload = Upload(flags["file"])
    request.size_bytes = upload.size_bytes
    return upload.responses(
        client, client.control.LoadVolume, request, pb.LoadVolumeRequest(is_complete=True)
    )


def _once(client: Client, method: Callable[..., Any], send_request: Callable[[], Any]) -> Responses:
    """Streams a call's responses, and never retries the call once it has begun."""
    has_begun = False
    responses = client.stream(method, send_request, may_repeat=lambda: not has_begun)
    try:
        for response in responses:
            has_begun = True
            yield response
    finally:
        responses.cancel()


def _follow(client: Client, responses: Responses) -> pb.RestoreVolumeResponse:
    """Consumes a restore's responses, prints its plan, and returns the final one.

    Raises CliError, which says what data the volumes have.
    """
    plan, reason = None, ""
    try:
        with closing(responses):
            for response in responses:
                if response.is_done:
                    warn(response.warnings, "WARNING: ")
                    return response
                plan = response
                click.echo(
                    f"Restoring {', '.join(plan.volumes)} on {plan.hostname} from {_source(plan.snapshot)}"
                )
    except KeyboardInterrupt:
        if plan is not None:
            warn([_live_data(client, plan)])
        raise
    except CliError as error:
        if plan is None:
            raise
        if not isinstance(error, DaemonError) or error.code.name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
            reason = str(error)
    if plan is None:
        raise CliError("the restore has ended before it began: run it again")
    reason = reason or (
        f"the restore of volume {', '.join(plan.volumes)} was interrupted, because a manager was lost: "
        "it is safe to run it again"
    )
    raise CliError(f"{reason}\n{_live_data(client, plan)}")


def _source(snapshot: pb.BackupSnapshot) -> str:
    """Describes what is restored: a dump or backup with its time and size, or "the file"."""
    if not snapshot.id:
        return "the file"
    return (
        f"the {'dump' if snapshot.kind == 'dump' else 'backup'} of "
        f"{snapshot.time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC ({format_size(snapshot.size_bytes, 3)})"
    )


def _live_data(client: Client, plan: pb.RestoreVolumeResponse) -> str:
    """Returns a message on which data the volumes hold after an interrupted restore."""
    # Without a move, as for a node's own copy, the swarm has no record of the replacement.
    if plan.move_id:
        with suppress(CliError):
            moves = _ended_moves(client, plan)
            return "\n".join(_describe_data(name, moves.get(name), plan.hostname) for name in plan.volumes)
    return (
        f"It is not known which data {', '.join(plan.volumes)} has. It was replaced only if "
        '"swarmlet volume ls" shows a new superseded copy of it; otherwise run the restore again.'
    )


def _ended_moves(client: Client, plan: pb.RestoreVolumeResponse) -> dict[str, pb.VolumeMove]:
    """Waits until the restore's moves have ended or stalled, and returns them by volume name.

    Any leader finishes a move that has begun. Raises CliError on timeout.
    """
    started_at = time.monotonic()
    while (waited_seconds := time.monotonic() - started_at) < MOVE_TIMEOUT_SECONDS:
        claims = [
            copy.claim for copy in client.find(pb.Volume) if copy.claim.move.operation_id == plan.move_id
        ]
        is_under_way = any(is_moving(claim) and not claim.move.error for claim in claims)
        has_ended = not is_under_way if claims else waited_seconds >= SETTLE_SECONDS
        if has_ended:
            return {claim.spec.name: claim.move for claim in claims}
        time.sleep(POLL_SECONDS)
    raise CliError('the volume is still being replaced: "swarmlet volume ls" shows when that has ended')


def _describe_data(name: str, move: pb.VolumeMove | None, hostname: str) -> str:
    """Returns a sentence on whether the volume is unchanged, restored, or failed to be replaced."""
    if move is None:
        return f"Volume {name} is unchanged."
    if move.state < pb.VOLUME_MOVE_STATE_DONE:
        return (
            f"The swarm keeps trying to replace volume {name}, and its services wait for that. To start them "
            f'on what may be a mixture of old and new volumes: "swarmlet volume move --cancel {name}"'
        )
    if move.state != pb.VOLUME_MOVE_STATE_DONE:
        return f"The replacement of volume {name} has failed, so run the command again: {move.error}"
    is_here = move.source_hostname == hostname
    former_location = f"in {move.kept_as}" if is_here else f"on {move.source_hostname}"
    return f"Volume {name} has the restored data, on {hostname}. Any former data is kept {former_location}."


def _conclude(result: pb.RestoreVolumeResponse, replica: int) -> None:
    """Prints a restore's result. Raises CliError if the database does not respond on the restored data."""
    _print_result(result, replica, is_serving=not result.is_unanswered)
    if result.is_unanswered:
        raise CliError('the database does not answer on the restored data: see "swarmlet service logs"')


def _print_result(result: pb.RestoreVolumeResponse, replica: int, *, is_serving: bool) -> None:
    for name in result.volumes:
        if is_serving:
            click.echo(f"Volume {name} is restored on {result.hostname}.")
        else:
            click.echo(
                f"Volume {name} has the restored data on {result.hostname}, but its services are not ready."
            )
    for copy in result.kept:
        if copy.is_current:
            click.echo(f"The former data is kept in {copy.name} on {copy.hostname}.")
            click.echo(f"  To return to it: swarmlet volume {_return_command(copy, result, replica)}")
            if result.snapshot.kind == "dump" and not result.service_ids:
                click.echo("    If the image has changed, first deploy the former one, without a task.")
        else:
            click.echo(f"A superseded copy that {copy.hostname} had is kept in {copy.name}.")
        click.echo(f"  To remove it:    swarmlet volume rm --node {copy.hostname} {copy.name}")


def _return_command(copy: pb.Volume, result: pb.RestoreVolumeResponse, replica: int) -> str:
    """Returns the `volume` subcommand that undoes the restore by switching back to the kept copy."""
    replica = replica or SHARED
    if copy.name in result.volumes:
        return f"claim --force {volume_argument(VolumeKey(copy.name, replica))} {copy.hostname}"
    shortened = copy.name.rpartition(".")[0]
    name = min((volume for volume in result.volumes if volume.startswith(shortened)), key=len)
    return f"restore --from {copy.name} {volume_argument(VolumeKey(name, replica))}"
