"""`swarmlet volume`: the local volumes of all nodes, and the claims that keep tasks with them."""

from __future__ import annotations

import click

from swarmlet.cli import pb
from swarmlet.cli.command import BoolFlag, Group
from swarmlet.cli.flags import filter_flag, format_flag
from swarmlet.cli.formatting import write_rows
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.requests import filters_of, tell_each, warn

_HEADERS = {"Name": "VOLUME NAME", "Node": "NODE", "Claim": "CLAIM", "Services": "SERVICES"}

_replica_flag = click.option(
    "--replica",
    type=click.IntRange(1, 100_000),
    metavar="uint",
    help="The replica whose own volume is meant, in a service with one replica per node",
)


@click.group("volume", cls=Group)
def volume() -> None:
    """Manage the local volumes of all nodes"""


@volume.command("ls")
@filter_flag
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display volume names")
@click.pass_obj
def ls(options: GlobalOptions, filters: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List volumes"""
    volumes = options.connect().find(pb.Volume, *filters_of(filters))
    rows = [
        {
            "ID": found.name,
            "Name": found.name,
            "Node": found.hostname,
            "Claim": _claim(found),
            "Services": ", ".join(sorted(found.services)),
        }
        for found in volumes
    ]
    write_rows(
        {row["ID"]: row for row in rows}.values() if quiet else rows, _HEADERS, template=template, quiet=quiet
    )


def _claim(found: pb.Volume) -> str:
    if not found.HasField("claim"):
        return ""
    replica = found.claim.spec.replica
    return "pinned" if replica == 1 else f"pinned (replica {replica})"


@volume.command("claim", usage="[OPTIONS] VOLUME NODE")
@_replica_flag
@BoolFlag.option("-f", "--force", help="Claim it although its data is, or is claimed, on another node")
@click.pass_obj
def claim(options: GlobalOptions, args: tuple[str, ...], replica: int | None, force: bool) -> None:
    """Choose the node whose copy of a volume the services use"""
    client = options.connect()
    request = pb.ClaimVolumeRequest(name=args[0], node=args[1], replica=replica or 0, force=force)
    warn(client.write(client.control.ClaimVolume, request).warnings, "WARNING: ")
    click.echo(args[0])


@volume.command("release", usage="[OPTIONS] VOLUME [VOLUME...]")
@_replica_flag
@click.pass_obj
def release(options: GlobalOptions, args: tuple[str, ...], replica: int | None) -> None:
    """Let the tasks of a volume start on another node, without its data"""
    client = options.connect()

    def release_one(name: str) -> None:
        request = pb.ReleaseVolumeRequest(name=name, replica=replica or 0)
        warn(client.write(client.control.ReleaseVolume, request).warnings, "WARNING: ")

    tell_each(args, release_one)
