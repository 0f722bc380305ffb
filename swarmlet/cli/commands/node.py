"""`swarmlet node`: list, inspect, label, drain, promote and remove the nodes of the cluster."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from swarmlet.api.wire import TOO_OLD
from swarmlet.cli.commands.inspection import inspect, inspect_flags
from swarmlet.cli.framework.command import BoolFlag, Flag, Group, Lazy
from swarmlet.cli.framework.completion import for_flag, names, words
from swarmlet.cli.framework.flags import filter_flag, list_flags, task_flags
from swarmlet.cli.output.formatting import echo, pretty_word, write_rows
from swarmlet.cli.values import DURATION, natural_key, parse_positive_duration
from swarmlet.client.errors import CliError, DaemonError, fail_with, failures_of, for_each
from swarmlet.client.losses import Warnings, losses_of
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import availability_of, filters_of, print_each, warn
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import by_word, word_of
lazy from swarmlet.cli.output.tasks import write_tasks
lazy from swarmlet.client.client import Client
lazy from swarmlet.provision.drain import follow_drain
lazy from swarmlet.provision.promotion import await_promotion
lazy from swarmlet.provision.remove import Settings, remove_nodes
lazy from swarmlet.rules.commands.losses import describe_loss, without_explained_outages
lazy from swarmlet.rules.nodes.copies import REMEDY, describe_copies
lazy from swarmlet.rules.nodes.departure import describe_departure, down_cause

_HEADERS = {
    "ID": "ID",
    "marked": "ID  ",
    "Self": "",
    "Hostname": "HOSTNAME",
    "Status": "STATUS",
    "Availability": "AVAILABILITY",
    "ManagerStatus": "MANAGER STATUS",
    "EngineVersion": "ENGINE VERSION",
    "SwarmletVersion": "SWARMLET VERSION",
    "TLSStatus": "TLS STATUS",
}
_DEFAULT_COLUMNS = ("marked", "Hostname", "Status", "Availability", "ManagerStatus", "EngineVersion")

_complete = names("nodes")
_LAZY_COMMANDS = {
    "add": Lazy("swarmlet.cli.commands.node_install", "add", "Install Swarmlet on hosts, and join them"),
    "reboot": Lazy("swarmlet.cli.commands.node_install", "reboot", "Reboot hosts, one at a time"),
    "upgrade": Lazy("swarmlet.cli.commands.node_install", "upgrade", "Upgrade nodes to this version"),
}


@click.group("node", cls=Group, lazy=_LAZY_COMMANDS)
def node() -> None:
    """Manage Swarm nodes"""


@node.command("ls")
@list_flags
@click.pass_obj
def ls(options: GlobalOptions, filters: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List nodes in the swarm"""
    client = options.connect()
    nodes = client.find(pb.Node, *filters_of(filters))
    own_id = client.read(client.local.Info, pb.SwarmInfoRequest()).node_id
    cluster = client.get(pb.Cluster)
    rows = [
        {
            "ID": swarm_node.id,
            "Self": swarm_node.id == own_id,
            "marked": f"{swarm_node.id} {'*' if swarm_node.id == own_id else ' '}",
            "Hostname": swarm_node.description.hostname,
            "Status": pretty_word(word_of(pb.NodeState, swarm_node.status.state)),
            "Availability": pretty_word(word_of(pb.NodeAvailability, swarm_node.spec.availability)),
            "ManagerStatus": _manager_status(swarm_node),
            "EngineVersion": swarm_node.description.engine.engine_version,
            "SwarmletVersion": swarm_node.description.swarmlet_version,
            "TLSStatus": _tls_status(swarm_node.description.tls_info, cluster.tls_info),
        }
        for swarm_node in sorted(nodes, key=lambda n: (natural_key(n.description.hostname), n.id))
    ]
    # Docker's columns, and during an upgrade one more that shows which nodes are still to do.
    is_mixed = len({row["SwarmletVersion"] for row in rows} - {""}) > 1
    columns = (*_DEFAULT_COLUMNS, "SwarmletVersion") if is_mixed else _DEFAULT_COLUMNS
    write_rows(rows, _HEADERS, columns, template=template, quiet=quiet)
    if template or quiet:
        return
    for swarm_node in nodes:
        for copy in describe_copies(swarm_node):
            echo(f"{copy}. {REMEDY}", err=True)
        for conflict in swarm_node.description.port_conflicts:
            echo(f"{swarm_node.description.hostname}: {conflict}", err=True)
        if (disk := swarm_node.description.disk).fault and swarm_node.status.state == pb.NODE_STATE_READY:
            fault = f"the engine's disk is {disk.fault} ({disk.write_error})"
            echo(f"{swarm_node.description.hostname} gets no new tasks: {fault}", err=True)
        # "Down" already says that the heartbeats have failed.
        if down_cause(swarm_node) not in (pb.DOWN_CAUSE_NONE, pb.DOWN_CAUSE_HEARTBEAT_FAILURE):
            state = pretty_word(word_of(pb.NodeState, swarm_node.status.state))
            echo(f"{swarm_node.description.hostname} is {state}: {swarm_node.status.message}", err=True)
        elif departure := describe_departure(swarm_node):
            echo(f"{swarm_node.description.hostname} is {departure}", err=True)
    if names := sorted(
        (n.description.hostname for n in nodes if n.description.reboot_required), key=natural_key
    ):
        echo(f'Hosts ask for a reboot: run "swarmlet node reboot {" ".join(names)}"', err=True)


def _manager_status(swarm_node: pb.Node) -> str:
    """Returns the MANAGER STATUS column: "Leader", the reachability, or nothing for a worker."""
    if not swarm_node.HasField("manager_status"):
        return ""
    if swarm_node.manager_status.leader:
        return "Leader"
    return pretty_word(word_of(pb.Reachability, swarm_node.manager_status.reachability))


def _tls_status(node_tls: pb.TLSInfo, desired: pb.TLSInfo) -> str:
    """Returns the TLS STATUS column, which tells whether the node has the cluster's current CA."""
    if not node_tls.trust_root or not desired.trust_root:
        return "Unknown"
    return "Ready" if node_tls == desired else "Needs Rotation"


@node.command("ps", usage="[OPTIONS] [NODE...]", completes=_complete)
@filter_flag
@click.option("--format", "template", metavar="string", help="Pretty-print tasks using a Go template")
@task_flags
@click.pass_obj
def ps(options: GlobalOptions, /, args: tuple[str, ...], filters: tuple[str, ...], **flags: Any) -> None:
    """List tasks running on one or more nodes, defaults to current node"""
    client = options.connect()
    ids: list[str] = []
    errors = failures_of(lambda reference: ids.append(client.get(pb.Node, reference).id), args or ("self",))
    if ids:
        tasks = client.find(pb.Task, *filters_of(filters), pb.Filter(key="node", values=ids))
        write_tasks(client, tasks, **flags)
    fail_with(errors)


@node.command("inspect", usage="[OPTIONS] self|NODE [NODE...]", completes=_complete)
@inspect_flags
@click.pass_obj
def inspect_node(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Display detailed information on one or more nodes"""
    inspect(options, args, lambda client, reference: client.get(pb.Node, reference), **flags)


@node.command("update", usage="[OPTIONS] NODE", completes=_complete)
@click.option(
    "--availability",
    metavar="string",
    shell_complete=for_flag(words("active", "pause", "drain")),
    help='Availability of the node ("active", "pause", "drain")',
)
@BoolFlag.option(
    "-d",
    "--detach",
    default=True,
    help="Exit immediately instead of waiting for a drain to end (default true)",
)
@BoolFlag.option("--dry-run", help="Show which tasks would move, stop or wait, and change nothing")
@click.option("--label-add", multiple=True, metavar="list", help='Add or update a node label ("key=value")')
@click.option("--label-rm", multiple=True, metavar="list", help="Remove a node label if exists")
@click.option(
    "--role",
    metavar="string",
    shell_complete=for_flag(words("worker", "manager")),
    help='Role of the node ("worker", "manager")',
)
@click.pass_obj
def update(
    options: GlobalOptions,
    args: tuple[str, ...],
    availability: str | None,
    detach: bool,
    dry_run: bool,
    label_add: tuple[str, ...],
    label_rm: tuple[str, ...],
    role: str | None,
) -> None:
    """Update a node"""
    roles = by_word(pb.NodeRole)
    if role is not None and role.lower() not in roles:
        raise CliError(f'invalid role "{role}", only worker and manager are supported')
    is_drain = availability is not None and availability_of(availability) == pb.NODE_AVAILABILITY_DRAIN
    if not detach and not is_drain:
        raise CliError("--detach=false waits for a drain: use it with --availability drain")

    def edit(swarm_node: pb.Node) -> None:
        spec = swarm_node.spec
        if role is not None:
            spec.role = roles[role.lower()]
        if availability is not None:
            spec.availability = availability_of(availability)
        for label in label_add:
            key, _, value = label.partition("=")
            spec.labels[key] = value
        for key in label_rm:
            if key not in spec.labels:
                raise CliError(f"key {key} doesn't exist in node's labels")
            del spec.labels[key]

    client = options.connect()
    if role is not None and roles[role.lower()] == pb.NODE_ROLE_WORKER:
        # Refuses an ambiguous host name.
        client.only_node(args[0])
    if dry_run:
        _preview(client, args[0], edit, finds_outages=is_drain)
        return
    _change(client, args[0], edit, finds_outages=is_drain)
    click.echo(args[0])
    if not detach:
        follow_drain(options, args[0])


@node.command("promote", usage="NODE [NODE...]", completes=_complete)
@click.pass_obj
def promote(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Promote one or more nodes to manager in the swarm

    Waits until each node is a manager, or reports why it cannot be one. A node that is down becomes a manager
    when it returns.
    """
    client = options.connect()
    results: list[tuple[str, str, bool]] = []

    def request(reference: str) -> None:
        swarm_node = client.get(pb.Node, reference)
        results.append(
            (reference, swarm_node.id, _set_role(client, reference, swarm_node, pb.NODE_ROLE_MANAGER))
        )

    def report(result: tuple[str, str, bool]) -> None:
        reference, node_id, is_changed = result
        if not await_promotion(client, node_id):
            click.echo(
                f"The promotion of node {reference} is pending: it becomes a manager when it is Ready."
            )
        elif is_changed:
            click.echo(f"Node {reference} promoted to a manager in the swarm.")
        else:
            click.echo(f"Node {node_id} is already a manager.")

    # All are promoted first, so that they catch up at the same time.
    errors = failures_of(request, args)
    fail_with(errors + failures_of(report, results))


@node.command("demote", usage="[OPTIONS] NODE [NODE...]", completes=_complete)
@BoolFlag.option("-f", "--force", help="Demote the manager even if that costs the swarm its majority")
@click.pass_obj
def demote(options: GlobalOptions, args: tuple[str, ...], force: bool) -> None:
    """Demote one or more nodes from manager in the swarm"""
    client = options.connect()
    client.accepts_managers = True

    def demote_node(reference: str) -> None:
        swarm_node = client.only_node(reference)
        if _set_role(client, reference, swarm_node, pb.NODE_ROLE_WORKER, force=force):
            click.echo(f"Manager {reference} demoted in the swarm.")
        else:
            click.echo(f"Node {swarm_node.id} is already a worker.")

    for_each(args, demote_node)


def _set_role(
    client: Client, reference: str, swarm_node: pb.Node, role: pb.NodeRole.ValueType, *, force: bool = False
) -> bool:
    """Gives the node a role. Returns False if it has that role already."""

    def edit(changed: pb.Node) -> None:
        changed.spec.role = role

    if swarm_node.spec.role == role:
        return False
    _change(client, reference, edit, force=force)
    return True


def _change(
    client: Client,
    reference: str,
    edit: Callable[[pb.Node], None],
    *,
    force: bool = False,
    finds_outages: bool = False,
) -> None:
    """Updates a node with `edit`, after warning of the data loss or outages that this causes."""
    warnings = Warnings()

    def edit_and_warn(swarm_node: pb.Node) -> None:
        edit(swarm_node)
        losses = _known_losses(client, nodes=[swarm_node], finds_outages=finds_outages)
        warnings.announce(without_explained_outages(losses))

    response = client.update(pb.Node, reference, edit_and_warn, force=force, losses_shown=True)
    warn(response.warnings, f"WARNING: {reference}: ")


def _preview(client: Client, reference: str, edit: Callable[[pb.Node], None], *, finds_outages: bool) -> None:
    """Prints the warnings of `_change`, and what would become of the node's tasks. Raises CliError."""
    swarm_node = client.get(pb.Node, reference)
    edit(swarm_node)
    losses = losses_of(client, nodes=[swarm_node], finds_outages=finds_outages, lists_tasks=True)
    lines = [loss.text for loss in losses if loss.kind == pb.LOSS_KIND_TASK]
    if not lines:
        raise CliError(TOO_OLD)
    warnings = (loss for loss in without_explained_outages(losses) if loss.kind != pb.LOSS_KIND_TASK)
    Warnings().give(map(describe_loss, warnings), asks=False)
    echo("\n".join(lines))


def _known_losses(client: Client, **change: Any) -> Sequence[pb.Loss]:
    """Returns a change's losses; none if the leader is too old to tell, which must not block the way out."""
    try:
        return losses_of(client, **change)
    except CliError as error:
        if str(error) != TOO_OLD:
            raise
        return ()


@node.command("rm", usage="[OPTIONS] NODE [NODE...]", completes=_complete)
@BoolFlag.option("-f", "--force", help="Force remove a node from the swarm")
@BoolFlag.option(
    "--uninstall", help="Undo node add: drain, demote, leave, and uninstall Swarmlet through ssh"
)
@click.option(
    "--wait-timeout",
    type=Flag("duration", parse_positive_duration, DURATION),
    help="With --uninstall: how long to wait for tasks to move (default 5m0s)",
)
@click.pass_obj
def rm(
    options: GlobalOptions, args: tuple[str, ...], force: bool, uninstall: bool, wait_timeout: int | None
) -> None:
    """Remove one or more nodes from the swarm

    With --uninstall the node may be running, or a manager, and may be named as USER@HOST. That refuses if the
    managers' majority needs the node, and without --force if a service or its data does. If it is
    interrupted, run it again.
    """
    if uninstall:
        remove_nodes(options, args, Settings(force, 300.0 if wait_timeout is None else wait_timeout / 1e9))
        return
    if wait_timeout is not None:
        raise CliError("--wait-timeout needs --uninstall")
    client = options.connect()
    client.accepts_managers = True

    def remove(reference: str) -> None:
        swarm_node = client.only_node(reference)
        if force or swarm_node.status.state != pb.NODE_STATE_READY:
            Warnings().announce(_known_losses(client, removed_node_ids=[swarm_node.id]))
        try:
            response = client.remove(pb.Node, swarm_node.id, force=force, losses_shown=True)
        except DaemonError as error:
            if error.code.name != "FAILED_PRECONDITION":
                raise
            command = f"swarmlet node rm --uninstall {reference}"
            raise CliError(f'{error}\n"{command}" drains, demotes, uninstalls and removes it.') from None
        warn(response.warnings, f"WARNING: {reference}: ")

    print_each(args, remove)
