"""`swarmlet volume`: the local volumes of all nodes, and the claims that keep tasks with them."""

from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Any

import click

from swarmlet.cli.commands.inspection import inspect
from swarmlet.cli.commands.volume.restore import restore
from swarmlet.cli.commands.volume.transfer import export, import_archive, move, node_flag, replica_flag
from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.completion import by_position, names
from swarmlet.cli.framework.flags import filter_flag, format_flag, template_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import format_size
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, print_each, warn
lazy from swarmlet.api import pb
lazy from swarmlet.api.docker_json import to_docker
lazy from swarmlet.backups.jobs import service_job
lazy from swarmlet.client.client import Client
lazy from swarmlet.rules.data.backup_coverage import VOLUMES_SHOWN_MAX, saved_volumes, unsaved_volumes
lazy from swarmlet.rules.data.volumes import SHARED, is_moving

_HEADERS = {
    "Name": "VOLUME NAME",
    "Node": "NODE",
    "Size": "SIZE",
    "Claim": "CLAIM",
    "Services": "SERVICES",
    "Copy": "COPY",
    "Backup": "BACKUP",
}

_complete = names("volumes")


@click.group("volume", cls=Group)
def volume() -> None:
    """Manage the local volumes of all nodes"""


volume.add_command(export)
volume.add_command(import_archive)
volume.add_command(move)
volume.add_command(restore)


@volume.command("ls")
@filter_flag
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display volume names")
@click.pass_obj
def ls(options: GlobalOptions, filters: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List volumes and pinned paths: each node's copy of a name is a row"""
    client = options.connect()
    volumes = client.find(pb.Volume, *filters_of(filters))
    if quiet:
        write_rows([{"ID": name} for name in sorted({copy.name for copy in volumes})], _HEADERS, quiet=True)
        return
    # Engines are slow to measure volumes, so sizes are queried only if they are shown.
    has_sizes = template in (None, "", "table", "json", "{{json .}}") or "Size" in str(template)
    is_counted = volumes and has_sizes and not options.stale
    sizes = _sizes(client) if is_counted else {}
    backups = _backups(client, volumes)
    copies = Counter(copy.name for copy in volumes)
    rows = [
        {
            "Name": copy.name,
            "Node": copy.hostname,
            "Size": format_size(sizes[key]) if (key := (copy.node_id, copy.name)) in sizes else "N/A",
            "Claim": _claim(copy),
            "Services": _services(copy),
            "Copy": _copy(copy, has_others=copies[copy.name] > 1),
            "Backup": "" if copy.HasField("superseded") else backups.get(copy.name, ""),
        }
        for copy in volumes
    ]
    write_rows(rows, _HEADERS, template=template)


def _copy(volume: pb.Volume, *, has_others: bool) -> str:
    """Returns the COPY column: "superseded", "current" or nothing."""
    if volume.HasField("superseded"):
        return "superseded"
    # The only volume of its name may be outdated if nothing uses it: its data may live on under another name.
    return "current" if volume.is_current and (has_others or volume.services) else ""


def _backups(client: Client, volumes: Sequence[pb.Volume]) -> dict[str, str]:
    """Returns, by volume name, the state of its backup, or "none" if it needs one and has none."""
    services = client.find(pb.Service)
    unsaved = unsaved_volumes(services, volumes, client.find(pb.Node))
    states = {name: "none" for names in unsaved.values() for name in names}
    for service in (service for service in services if service.spec.HasField("backup")):
        names = {*saved_volumes(service), *service.backup_status.volumes} - states.keys()
        state = service_job(service).state(datetime.now(UTC))
        last = service.backup_status.volumes
        for name in names:
            is_new = state == "ok" and name not in last and len(last) < VOLUMES_SHOWN_MAX
            states[name] = "scheduled" if is_new else state
    return states


def _sizes(client: Client) -> dict[tuple[str, str], int]:
    """Returns volume sizes by node id and volume name, without those of nodes that do not answer."""
    request = pb.DiskUsageRequest(verbose=True)
    return {
        (response.node_id, item.name): item.size_bytes
        for response in client.stream(client.control.DiskUsage, lambda: request)
        for kind in response.kinds
        if kind.type == "Local Volumes"
        for item in kind.items
    }


def _services(listed_volume: pb.Volume) -> str:
    """Returns the SERVICES column: the volume's users, or an anonymous volume's owner and mount target."""
    if not listed_volume.HasField("unnamed"):
        return ", ".join(sorted(listed_volume.services))
    owner = (
        f"{listed_volume.unnamed.service}.{listed_volume.unnamed.slot}"
        if listed_volume.unnamed.slot
        else listed_volume.unnamed.service
    )
    prefix = "" if listed_volume.services or listed_volume.HasField("claim") else "left by "
    return f"{prefix}{owner} at {listed_volume.unnamed.target}"


def _claim(listed_volume: pb.Volume) -> str:
    """Returns the CLAIM column: whether the volume is pinned or moving, and whether its last move failed."""
    if not listed_volume.HasField("claim"):
        return ""
    claim = listed_volume.claim
    word = "pinned" if claim.spec.replica == SHARED else f"pinned (replica {claim.spec.replica})"
    if is_moving(claim):
        return f"moving ({min(100, 100 * claim.move.copied_bytes // max(claim.move.size_bytes, 1))}%)"
    return f"{word}, last move failed" if claim.move.state == pb.VOLUME_MOVE_STATE_FAILED else word


@volume.command("inspect", usage="[OPTIONS] VOLUME [VOLUME...]", completes=_complete)
@template_flag
@click.pass_obj
def inspect_volumes(options: GlobalOptions, args: tuple[str, ...], template: str | None) -> None:
    """Display detailed information on one or more volumes"""
    sizes: Callable[[Client], dict[tuple[str, str], int]] = cache(_sizes)

    def fetch(client: Client, name: str) -> dict[str, Any]:
        candidates: Sequence[pb.Volume] = client.find(pb.Volume, pb.Filter(key="name", values=[name]))
        copies = [
            {
                "Node": copy.hostname,
                "NodeID": copy.node_id,
                "Exists": copy.exists,
                "Size": None if options.stale else sizes(client).get((copy.node_id, name)),
                "Services": sorted(copy.services),
                "Claim": to_docker(copy.claim) if copy.HasField("claim") else None,
                "Unnamed": to_docker(copy.unnamed) if copy.HasField("unnamed") else None,
                "Current": copy.is_current,
                "Superseded": to_docker(copy.superseded) if copy.HasField("superseded") else None,
            }
            for copy in candidates
            if copy.name == name
        ]
        if not copies:
            raise CliError(f'no node has a local volume {name}: see "swarmlet volume ls"')
        # The one that services use comes first.
        first, *others = sorted(
            copies,
            key=lambda copy: (copy["Claim"] is None, not copy["Current"], copy["Superseded"] is not None),
        )
        return {"Name": name, "Driver": "local", **first, "OtherCopies": others}

    inspect(options, args, fetch, template=template)


@volume.command("rm", usage="[OPTIONS] VOLUME [VOLUME...]", completes=_complete)
@node_flag("The node whose volume is meant; needed if several have one of this name")
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...], node: str) -> None:
    """Remove one or more volumes, with their data and their claims

    Also removes the containers of ended tasks that used the volume, and so their logs. Of a node's path,
    only the claim is removed: its files stay.
    """
    client = options.connect()

    def remove(name: str) -> None:
        list(client.stream(client.control.RemoveVolume, lambda: pb.RemoveVolumeRequest(name=name, node=node)))

    print_each(args, remove)


@volume.command("claim", usage="[OPTIONS] VOLUME NODE", completes=by_position(_complete, names("nodes")))
@replica_flag
@BoolFlag.option(
    "-f", "--force", help="Claim this copy even if it is superseded, empty, or another is claimed"
)
@click.pass_obj
def claim(options: GlobalOptions, args: tuple[str, ...], replica: int | None, force: bool) -> None:
    """Choose the node whose copy of a volume or path the services use

    Tasks that use another node's copy are replaced at once. What they have written stays in that copy.
    """
    client = options.connect()
    request = pb.ClaimVolumeRequest(name=args[0], node=args[1], replica=replica or 0, force=force)
    warn(client.write(client.control.ClaimVolume, request).warnings, "WARNING: ")
    click.echo(args[0])


@volume.command("release", usage="[OPTIONS] VOLUME [VOLUME...]", completes=_complete)
@replica_flag
@click.pass_obj
def release(options: GlobalOptions, args: tuple[str, ...], replica: int | None) -> None:
    """Let the tasks of a volume or path start on another node, without its data

    If another node has a copy, pinned tasks wait until you choose a node with "volume claim".
    """
    client = options.connect()

    def release_one(name: str) -> None:
        request = pb.ReleaseVolumeRequest(name=name, replica=replica or 0)
        warn(client.write(client.control.ReleaseVolume, request).warnings, "WARNING: ")

    print_each(args, release_one)
