"""Disk usage on every node: `system df`, `system prune` and `network prune`."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

import click

from swarmlet.api import pb
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.output.pretty import ago
from swarmlet.cli.values import format_size, natural_key, parse_moment, short_id
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, DaemonError, fail_with
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, hostnames
from swarmlet.rules.nodes.disks import used_percent
from swarmlet.transport.ttrpc.blocking import StatusCode
from swarmlet.util.plurals import ellipsis

_HEADERS = {
    "Node": "NODE",
    "Type": "TYPE",
    "TotalCount": "TOTAL",
    "Active": "ACTIVE",
    "Size": "SIZE",
    "Reclaimable": "RECLAIMABLE",
}
_DISK_HEADERS = {"DiskSize": "DISK SIZE", "DiskFree": "FREE", "DiskUsed": "USED"}

_VERBOSE = {
    "Images": {
        "Repository": "REPOSITORY",
        "Tag": "TAG",
        "ID": "IMAGE ID",
        "CreatedSince": "CREATED",
        "Size": "SIZE",
        "SharedSize": "SHARED SIZE",
        "UniqueSize": "UNIQUE SIZE",
        "Uses": "CONTAINERS",
    },
    "Containers": {
        "ID": "CONTAINER ID",
        "Image": "IMAGE",
        "Command": "COMMAND",
        "Uses": "LOCAL VOLUMES",
        "Size": "SIZE",
        "CreatedSince": "CREATED",
        "Status": "STATUS",
        "Name": "NAMES",
    },
    "Local Volumes": {"Name": "VOLUME NAME", "Uses": "LINKS", "Size": "SIZE"},
    "Build Cache": {
        "ID": "CACHE ID",
        "Name": "CACHE TYPE",
        "Size": "SIZE",
        "CreatedSince": "CREATED",
        "LastUsedSince": "LAST USED",
        "Uses": "USAGE",
        "Shared": "SHARED",
    },
}
"""Docker's columns for the items of each type."""
_COMMAND_WIDTH = 20


_filter_flag = click.option(
    "--filter",
    "filters",
    multiple=True,
    metavar="filter",
    help='Provide filter values ("until=<timestamp>", "label=a=b", "label!=a")',
)


@click.command("df", cls=Command)
@format_flag
@BoolFlag.option("-v", "--verbose", help="Show detailed information on space usage")
@click.pass_obj
def df(options: GlobalOptions, template: str | None, verbose: bool) -> None:
    """Show disk usage of every node"""
    if verbose and template:
        raise CliError("the verbose and the format options conflict")
    request = pb.DiskUsageRequest(verbose=verbose)
    client = options.connect()
    hosts = hostnames(client)
    # By node: if the leader is lost, the next one asks all of them again.
    responses = {
        response.node_id: response for response in client.stream(client.control.DiskUsage, lambda: request)
    }
    nodes = sorted(
        ((hosts.get(node_id, node_id), response) for node_id, response in responses.items()),
        key=lambda pair: pair[0],
    )
    disks = [{"Node": name, **_disk_row(node.disk)} for name, node in nodes if node.disk.size_bytes]
    if verbose:
        _write_items([(name, kind) for name, node in nodes for kind in node.kinds])
    else:
        rows = [
            _summary_row(name, kind) | _disk_row(node.disk) for name, node in nodes for kind in node.kinds
        ]
        write_rows(rows, _HEADERS | _DISK_HEADERS, _HEADERS, template=template)
    if disks and not template:
        click.echo("Disk space:\n" if verbose else "")
        write_rows(disks, {"Node": "NODE", **_DISK_HEADERS})
    fail_with(
        [
            f"no disk usage of node {hosts.get(node_id, node_id)}: {response.error}"
            for node_id, response in responses.items()
            if response.error
        ]
    )


def _write_items(usages: Sequence[tuple[str, pb.DiskUsageKind]]) -> None:
    """Prints the tables of `system df --verbose`, one per type, with the node in the first column."""
    now = datetime.now(UTC)
    for kind_name, columns in _VERBOSE.items():
        kinds = [(hostname, kind) for hostname, kind in usages if kind.type == kind_name]
        if kind_name == "Build Cache":
            click.echo(f"Build cache usage: {format_size(sum(kind.size_bytes for _, kind in kinds))}\n")
        else:
            click.echo(f"{kind_name} space usage:\n")
        rows = [_item_row(hostname, item, now) for hostname, kind in kinds for item in kind.items]
        write_rows(rows, {"Node": "NODE", **columns})
        click.echo()


def _item_row(hostname: str, item: pb.DiskUsageItem, now: datetime) -> dict[str, str]:
    repository, _, tag = item.name.rpartition(":")
    return {
        "Node": hostname,
        "ID": short_id(item.id),
        "Name": item.name,
        "Repository": repository,
        "Tag": tag,
        "Image": item.image,
        "Command": f'"{ellipsis(item.command, _COMMAND_WIDTH)}"',
        "Status": item.status,
        "CreatedSince": ago(item.created, now) if item.HasField("created") else "",
        "LastUsedSince": ago(item.last_used, now) if item.HasField("last_used") else "",
        "Size": format_size(item.size_bytes),
        "SharedSize": format_size(item.shared_bytes),
        "UniqueSize": format_size(item.size_bytes - item.shared_bytes),
        "Uses": str(item.uses),
        "Shared": str(item.shared).lower(),
    }


def _disk_row(disk: pb.Disk) -> dict[str, str]:
    if not disk.size_bytes:
        return dict.fromkeys(_DISK_HEADERS, "")
    return {
        "DiskSize": format_size(disk.size_bytes),
        "DiskFree": format_size(disk.free_bytes),
        "DiskUsed": f"{used_percent(disk):.0f}%",
    }


def _summary_row(hostname: str, kind: pb.DiskUsageKind) -> dict[str, str]:
    reclaimable = format_size(kind.reclaimable_bytes)
    if kind.size_bytes:
        reclaimable += f" ({100 * kind.reclaimable_bytes // kind.size_bytes}%)"
    return {
        "Node": hostname,
        "Type": kind.type,
        "TotalCount": str(kind.total),
        "Active": str(kind.active),
        "Size": format_size(kind.size_bytes),
        "Reclaimable": reclaimable,
    }


@click.command("prune", cls=Command)
@BoolFlag.option("-a", "--all", "all_images", help="Remove all unused images not just dangling ones")
@_filter_flag
@BoolFlag.option("-f", "--force", help="Do not prompt for confirmation")
@BoolFlag.option("--volumes", help="Prune anonymous volumes")
@click.pass_obj
def prune(
    options: GlobalOptions,
    all_images: bool,
    filters: tuple[str, ...],
    force: bool,
    volumes: bool,
) -> None:
    """Remove unused data on every node"""
    conditions = Conditions(filters)
    chosen = pb.PruneOptions(all_images=all_images, volumes=volumes)
    _narrow(chosen, conditions)
    if not force and not _is_confirmed(all_images=all_images, volumes=volumes, filters=filters):
        return
    request = pb.PruneRequest(options=chosen)
    reclaimed_bytes = 0
    errors: dict[str, str] = {}
    client = options.connect()
    hosts = hostnames(client)
    for response in client.stream(client.control.Prune, lambda: request):
        hostname = hosts.get(response.node_id, response.node_id)
        errors[response.node_id] = response.error and f"node {hostname} was not pruned: {response.error}"
        reclaimed_bytes += response.reclaimed_bytes
        for what in ("containers", "volumes", "images"):
            if names := getattr(response, what):
                click.echo("\n".join([f"Deleted {what.capitalize()} on {hostname}:", *names, ""]))
    # After the containers: a stopped one may have been the last on its network.
    remove_unused(client, conditions)
    click.echo(f"Total reclaimed space: {format_size(reclaimed_bytes)}")
    fail_with([*filter(None, errors.values())])


def _narrow(chosen: pb.PruneOptions, conditions: Conditions) -> None:
    """Adds the filters to the options. Raises CliError for filters that engines cannot apply."""
    if conditions.until is not None:
        if chosen.volumes:
            raise CliError('The "until" filter is not supported with "--volumes"')
        chosen.until.FromDatetime(conditions.until)
    if len(conditions.unwanted) > 1:
        raise CliError("more than one label! filter specified")
    chosen.labels.extend(conditions.labels)
    chosen.without_label = "".join(conditions.unwanted)


def _is_confirmed(*, all_images: bool, volumes: bool, filters: Sequence[str]) -> bool:
    """Lists what will be removed, and asks the user. Raises CliError without a terminal."""
    removed = [
        "all stopped containers that do not belong to a task",
        "the containers of ended tasks that take 1 MiB or more, with their logs",
        "all networks not used by at least one container",
    ]
    if volumes:
        removed.append("all anonymous volumes not used by at least one container")
    images = "images without at least one container associated to them" if all_images else "dangling images"
    removed.append(f"all {images}")
    removed.append("unused build cache")
    bullet_list = "\n".join(f"  - {item}" for item in removed)
    click.echo(f"WARNING! This will remove, on every node:\n{bullet_list}\n")
    if filters:
        bullet_list = "\n".join(f"  - {text}" for text in filters)
        click.echo(f"  Items to be pruned will be filtered with:\n{bullet_list}\n")
    if not sys.stdin.isatty():
        raise CliError("cannot ask for confirmation without a terminal: use --force")
    return click.confirm("Are you sure you want to continue?")


@click.command("prune", cls=Command)
@_filter_flag
@BoolFlag.option("-f", "--force", help="Do not prompt for confirmation")
@click.pass_obj
def prune_networks(options: GlobalOptions, filters: tuple[str, ...], force: bool) -> None:
    """Remove all unused networks"""
    conditions = Conditions(filters)
    if not force:
        click.echo("WARNING! This will remove all custom networks not used by at least one container.")
        if not click.confirm("Are you sure you want to continue?"):
            raise CliError("network prune has been cancelled")
    remove_unused(options.connect(), conditions)


class Conditions:
    """The filters of a prune command. Raises CliError for filters that Docker does not have for it."""

    def __init__(self, texts: Iterable[str]) -> None:
        values_by_key = {condition.key: list(condition.values) for condition in filters_of(texts)}
        self.labels = values_by_key.pop("label", [])
        self.unwanted = values_by_key.pop("label!", [])
        until = values_by_key.pop("until", [])
        if values_by_key:
            raise CliError(f"invalid filter '{next(iter(values_by_key))}': want label, label! or until")
        if len(until) > 1:
            raise CliError("more than one until filter specified")
        try:
            self.until = parse_moment(until[0], datetime.now(UTC)) if until else None
        except ValueError as error:
            raise CliError(f"invalid value for until: {error}") from None

    def are_met_by(self, network: pb.Network) -> bool:
        if self.until is not None and network.created_at.ToDatetime(tzinfo=UTC) > self.until:
            return False
        labels = network.spec.labels
        return all(_has_label(labels, label) for label in self.labels) and not any(
            _has_label(labels, label) for label in self.unwanted
        )


def _has_label(labels: Mapping[str, str], condition: str) -> bool:
    """Whether the labels satisfy a condition of the form KEY or KEY=VALUE."""
    key, equals, value = condition.partition("=")
    return key in labels and (not equals or labels[key] == value)


def remove_unused(client: Client, conditions: Conditions) -> None:
    """Removes the unused networks, and prints their names; the cluster decides which are in use."""
    custom = pb.Filter(key="type", values=["custom"])
    networks = client.find(pb.Network, custom)
    removed = []
    for network in sorted(networks, key=lambda network: natural_key(network.spec.name)):
        if network.spec.ingress or not conditions.are_met_by(network):
            continue
        try:
            client.remove(pb.Network, network.id, no_wait=True)
        except DaemonError as error:
            if error.code not in (StatusCode.FAILED_PRECONDITION, StatusCode.NOT_FOUND):
                raise
        else:
            removed.append(network.spec.name)
    if removed:
        click.echo("\n".join(["Deleted Networks:", *removed, ""]))
