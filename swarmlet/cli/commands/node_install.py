"""`swarmlet node add` and `node upgrade`: install this version on hosts through ssh."""

from collections.abc import Sized
from ipaddress import ip_address
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag, Choice, Command, Flag
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import (
    advertise_flag,
    data_path_flag,
    kernel_settings_flag,
    leave_docker_flags,
)
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
lazy from swarmlet.api import pb
lazy from swarmlet.cli.commands.network.diagnose import diagnose_new_nodes
lazy from swarmlet.migration.swarm.move import requested_move
lazy from swarmlet.provision.enroll import add_nodes
lazy from swarmlet.provision.host import hosts_from
lazy from swarmlet.provision.reboot import reboot_nodes
lazy from swarmlet.provision.upgrade import Settings, upgrade_nodes


@click.command("add", cls=Command, usage="[OPTIONS] USER@HOST [USER@HOST...]")
@advertise_flag
@data_path_flag
@kernel_settings_flag
@leave_docker_flags
@click.option(
    "--role",
    type=Flag("string", Choice("role", "worker", "manager")),
    help='Role of the nodes ("worker", "manager") (default "worker", or that of the node it replaces)',
)
@click.pass_obj
def add(
    options: GlobalOptions,
    /,
    args: tuple[str, ...],
    advertise_addr: str | None,
    data_path_addr: str,
    role: str | None,
    **flags: Any,
) -> None:
    """Install Swarmlet on hosts through ssh, and join them to the swarm

    A host is [user@]host[:port]; the user is root, or may use sudo without a password. A Docker Engine is
    installed only where there is none. New managers enter the current context. Running it again changes
    nothing.

    A host with the name or address of a Down node replaces that node, and gets its labels and role.
    """
    hosts = hosts_from(args)
    request = join_request(hosts, advertise_addr, data_path_addr)
    if move := requested_move(hosts, flags):
        client = move.add_node(options, request, role or "")
        move.finish(client)
    else:
        kernel_settings = not flags["no_kernel_settings"]
        client = add_nodes(options, hosts, request, role=role or "", kernel_settings=kernel_settings)
    is_sound = diagnose_new_nodes(client)
    down = [node for node in client.find(pb.Node) if node.status.state == pb.NODE_STATE_DOWN]
    warn(
        f"WARNING: manager {node.description.hostname} is Down, and still counts for the majority. If it is "
        f'gone for good, run "swarmlet node rm --uninstall {node.id}"'
        for node in down
        if node.manager_status.reachability == pb.REACHABILITY_UNREACHABLE
    )
    if not is_sound:
        raise CliError(
            'failed at the step "diagnose the network": the hosts have joined, but there are the problems '
            'above.\nRun "swarmlet network diagnose" when they are fixed.'
        )


def join_request(hosts: Sized, advertise_addr: str | None, data_path_addr: str) -> pb.SwarmJoinRequest:
    """Builds one join request for all hosts. Raises CliError if several would share an IP address."""
    for flag, text in (("--advertise-addr", advertise_addr), ("--data-path-addr", data_path_addr)):
        if text and len(hosts) > 1 and _is_address(text):
            raise CliError(f"{flag} for several hosts must name an interface, such as eth1")
    return pb.SwarmJoinRequest(
        advertise_addr=advertise_addr or "",
        data_path_addr=data_path_addr,
        availability=pb.NODE_AVAILABILITY_ACTIVE,
    )


def _is_address(text: str) -> bool:
    """Whether the text is an IP address, with or without a port, and not an interface."""
    try:
        ip_address(text)
    except ValueError:
        return text[0].isdecimal() or text[0] == "["
    return True


@click.command("upgrade", cls=Command, usage="[OPTIONS] [NODE|USER@HOST...]", completes=names("nodes"))
@BoolFlag.option("-f", "--force", help="Also replace a newer version")
@BoolFlag.option("--no-drain", help="Leave tasks on each node while its daemon restarts")
@click.option(
    "--wait-timeout",
    type=Flag("duration", parse_positive_duration, DURATION),
    default="5m",
    help="How long to wait for a node or its tasks (default 5m0s)",
)
@click.pass_obj
def upgrade(
    options: GlobalOptions, args: tuple[str, ...], force: bool, no_drain: bool, wait_timeout: int
) -> None:
    """Upgrade nodes to this version through ssh, one at a time

    Without arguments it upgrades all nodes: workers first, the leader last. Each is drained, restarted, and
    made available again; one with data or all tasks of a service is not drained. If it is interrupted, run
    it again.

    It also brings back a node whose daemon is dead, as after an upgrade that has failed.
    """
    upgrade_nodes(options, args, Settings(not no_drain, force, wait_timeout / 1e9))


@click.command("reboot", cls=Command, usage="[OPTIONS] [NODE|USER@HOST...]", completes=names("nodes"))
@BoolFlag.option("-a", "--all", "is_all", help="Reboot all nodes")
@BoolFlag.option("-f", "--force", help="Also if a service would start without its data")
@click.option(
    "--wait-timeout",
    type=Flag("duration", parse_positive_duration, DURATION),
    default="10m",
    help="How long to wait for a node or its tasks (default 10m0s)",
)
@click.pass_obj
def reboot(
    options: GlobalOptions, args: tuple[str, ...], is_all: bool, force: bool, wait_timeout: int
) -> None:
    """Reboot the hosts of nodes through ssh, one at a time

    Workers go first, the leader last. Tasks move to other nodes; pinned services are named first, and wait
    for their node. It stops if a node stays away. If it is interrupted, run it again.
    """
    if bool(args) == is_all:
        raise CliError("name the nodes to reboot, or use --all" + (", but not both" if is_all else ""))
    reboot_nodes(options, args, force=force, timeout_seconds=wait_timeout / 1e9)
