"""`swarmlet system`: information about this daemon, and backup, restore and checks of its state."""

import codecs
import os
import sys
from pathlib import Path
from typing import Any
lazy from datetime import UTC, datetime

import click

from swarmlet.cli.commands.daemon import state_dir_flag
from swarmlet.cli.commands.on_host import on_named_host
from swarmlet.cli.framework.command import BoolFlag, Group, Lazy
from swarmlet.cli.framework.flags import advertise_flag, context_flag, kernel_settings_flag, template_flag
from swarmlet.cli.output.format_template import Fields, Template
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.util.textfile import decode, read_small_file
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import word_of
lazy from swarmlet.api.networks import data_path_text
lazy from swarmlet.api.pushed_images import PUSH_AGAIN
lazy from swarmlet.ca import unlockkey
lazy from swarmlet.cli.commands.context import select
lazy from swarmlet.cli.commands.swarm.lock import get_unlock_key, read_unlock_key
lazy from swarmlet.cli.images.resolve import list_images
lazy from swarmlet.cli.output.files import check_output, is_stdout, output_file
lazy from swarmlet.client.client import Client
lazy from swarmlet.node.backup import file_format
lazy from swarmlet.node.backup import repair as repairs
lazy from swarmlet.node.state.check import examine
lazy from swarmlet.provision import enroll
lazy from swarmlet.provision.host import hosts_from
lazy from swarmlet.transport.ttrpc.blocking import CallFailed

PASSPHRASE = "SWARMLET_BACKUP_PASSPHRASE"
TRANSFER_SECONDS = 600.0
"""The timeout for a backup of any size over the local socket."""
_FORMER_NODES = (
    "Its former nodes reconnect by themselves if a manager has an address that they know;\n"
    "otherwise they have to leave and join again"
)

passphrase_flag = click.option(
    "--passphrase-file", metavar="file", help=f"File that holds the passphrase (env {PASSPHRASE})"
)

_LAZY_COMMANDS = {
    "bundle": Lazy(
        "swarmlet.cli.commands.system.bundle",
        "bundle",
        "Write this release to a folder, to install it by hand",
    ),
    "df": Lazy("swarmlet.cli.commands.system.disk_usage", "df", "Show disk usage of every node"),
    "events": Lazy("swarmlet.cli.commands.system.events", "events", "Get real time events from the swarm"),
    "install": Lazy(
        "swarmlet.cli.commands.install", "install", "Set up this host to run the daemon, and start it"
    ),
    "prune": Lazy("swarmlet.cli.commands.system.disk_usage", "prune", "Remove unused data on every node"),
    "sockets": Lazy("swarmlet.cli.commands.system.sockets", "sockets", hidden=True),
    "uninstall": Lazy(
        "swarmlet.cli.commands.install", "uninstall", "Stop the daemon, and remove what install set up"
    ),
}


@click.group("system", cls=Group, lazy=_LAZY_COMMANDS)
def system() -> None:
    """Manage this daemon"""


@system.command("backup", usage="[OPTIONS] FILE|-")
@passphrase_flag
@BoolFlag.option("--unlock-key", help="Encrypt with the unlock key of the swarm instead of a passphrase")
@BoolFlag.option("--insecure", help="Do not encrypt: anyone who reads the file can take over the swarm")
@BoolFlag.option("-f", "--force", help="Overwrite an existing file")
@click.pass_obj
def backup(
    options: GlobalOptions,
    args: tuple[str, ...],
    passphrase_file: str | None,
    unlock_key: bool,
    insecure: bool,
    force: bool,
) -> None:
    """Save the state of the swarm in a file; on a manager"""
    (name,) = args
    flags = {"--insecure": insecure, "--unlock-key": unlock_key, "--passphrase-file": passphrase_file}
    given_flags = [flag for flag, value in flags.items() if value]
    if len(given_flags) > 1:
        raise CliError(f"{' and '.join(given_flags)} cannot be used together")
    check_output(name, overwrite=force)
    passphrase = None if insecure or unlock_key else read_passphrase(passphrase_file, is_new=True)
    client = options.connect()
    key = _current_unlock_key(client) if unlock_key else b""
    header, state, warnings = _fetch(client)
    with output_file(name, overwrite=force) as file:
        file.write(file_format.encode(header, state, passphrase, unlock_key=key))
    warn(warnings, "WARNING: ")
    saved = f"Saved swarm {header.cluster_id} at raft index {header.raft_index}"
    click.echo(f"{saved}." if is_stdout(name) else f"{saved} in {name}.", err=is_stdout(name))


def _fetch(client: Client) -> tuple[pb.BackupHeader, bytes, list[str]]:
    """Streams a backup from the daemon; returns its header, state and warnings."""
    header, state = pb.BackupHeader(), bytearray()
    warnings: list[str] = []
    try:
        for message in client.local.Backup(pb.BackupRequest(), timeout=TRANSFER_SECONDS):
            warnings.extend(message.warnings)
            if message.HasField("header"):
                header.CopyFrom(message.header)
            state += message.state
    except CallFailed as error:
        raise client.explain(error) from None
    if len(state) != header.payload_bytes:
        raise CliError("the backup arrived incomplete: run the command again")
    return header, bytes(state), warnings


@system.command("restore", usage="[OPTIONS] FILE|- [USER@HOST]")
@advertise_flag
@context_flag
@kernel_settings_flag
@passphrase_flag
@click.option(
    "--unlock-key-file",
    metavar="file",
    help="File that holds the unlock key of a backup that needs one (default: prompt or standard input)",
)
@click.pass_obj
def restore(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Make a swarm from a backup, with this node as its only manager

    With [user@]host[:port], it first installs Swarmlet there through ssh, and then makes the restored swarm
    the current context. To restore volumes too, see "swarm restore".
    """
    if len(args) == 1 and (flags["context"] or flags["no_kernel_settings"]):
        raise CliError("--context and --no-kernel-settings are for a host to install on: give USER@HOST")
    header, state = _open_backup(args[0], flags["passphrase_file"], flags["unlock_key_file"])
    first = pb.RestoreRequest(header=header, advertise_addr=flags["advertise_addr"] or "")
    if len(args) == 1:
        client = options.connect_for_membership()
        response = client.once(
            client.local.Restore, file_format.restore_requests(first, state), TRANSFER_SECONDS
        )
        click.echo(
            f"Swarm {header.cluster_id} restored: current node ({response.node_id}) is now its manager.\n\n"
            f"{_FORMER_NODES}:\n\n"
            f"    swarmlet swarm join --token {response.worker_join_token} {response.join_address}\n"
        )
    else:
        (host,) = hosts_from(args[1:])
        host.check()
        enroll.check_outside(host)
        host.install(kernel_settings=not flags["no_kernel_settings"])
        enroll.restore_state(options, host, first, state)
        select(enroll.adopt_manager(options, host, flags["context"]))
        client = enroll.connect(options, host)
        click.echo(f"{_FORMER_NODES}.")
    click.echo('To add hosts through ssh, run "swarmlet node add [--role manager] USER@HOST...".')
    _warn_of_pushed_images(client)


def _warn_of_pushed_images(client: Client) -> None:
    """Warns that the backup lacks the pushed images which services use."""
    for item in list_images(client):
        if item.services:
            click.echo(
                f"WARNING: image {item.image.spec.name} of {', '.join(item.services)} is not in the backup. "
                f"Unless this host or one that joins has it, {PUSH_AGAIN}",
                err=True,
            )


def _open_backup(
    name: str, passphrase_file: str | None, unlock_key_file: str | None
) -> tuple[pb.BackupHeader, bytes]:
    """Returns the file's header and its decrypted state."""
    if name == "-" and sys.stdin.isatty():
        raise CliError("standard input is a terminal: name a file, or redirect")
    try:
        with click.open_file(name, "rb") as file:
            sealed = file_format.decode(file.read(), "standard input" if name == "-" else name)
    except OSError as error:
        raise CliError(f"cannot read {name}: {error.strerror}") from None
    if not sealed.needs_unlock_key:
        passphrase = read_passphrase(passphrase_file, is_new=False) if sealed.is_encrypted else None
        return sealed.header, sealed.open(passphrase)
    if name == "-" and unlock_key_file is None:
        raise CliError("the backup needs its unlock key: give it with --unlock-key-file")
    return sealed.header, sealed.open(unlock_key=unlockkey.from_text(read_unlock_key(unlock_key_file)))


_manager_unlock_key_flag = click.option(
    "--unlock-key-file",
    metavar="file",
    help="File that holds the unlock key of a manager with autolock (default: prompt or standard input)",
)


@system.command("check")
@state_dir_flag
@_manager_unlock_key_flag
@on_named_host
def check(state_dir: Path, unlock_key_file: str | None) -> int:
    """Verify the state directory of a daemon that is stopped; repair nothing"""
    is_damaged = False
    try:
        for finding in examine(
            state_dir.absolute(), datetime.now(UTC), lambda: read_unlock_key(unlock_key_file)
        ):
            is_damaged = is_damaged or finding.level == "error"
            click.echo(f"{finding.level}: {finding.text}")
    except OSError as error:
        raise CliError(f"cannot read {error.filename or state_dir}: {error.strerror}") from None
    if is_damaged:
        click.echo('To repair the log of a manager, see "swarmlet system repair --help".', err=True)
    return int(is_damaged)


@system.command("repair")
@state_dir_flag
@BoolFlag.option("--reset", help="Start with an empty log, and get the state from the other managers again")
@BoolFlag.option("--force-new-cluster", help="Continue as the only manager, with what is still readable")
@_manager_unlock_key_flag
@on_named_host
def repair(state_dir: Path, reset: bool, force_new_cluster: bool, unlock_key_file: str | None) -> None:
    """Replace the damaged log of a manager that is stopped

    The node keeps its id and its tasks. The old files stay in the state directory.
    """
    if reset == force_new_cluster:
        raise CliError(
            "choose one: --reset if other managers have the swarm's state, --force-new-cluster if none has"
        )
    method = repairs.reset if reset else repairs.recover_as_single_manager
    try:
        click.echo(method(state_dir.absolute(), datetime.now(UTC), lambda: read_unlock_key(unlock_key_file)))
    except OSError as error:
        raise CliError(f"cannot repair {error.filename or state_dir}: {error.strerror or error}") from None


def _current_unlock_key(client: Client) -> bytes:
    key = get_unlock_key(client)
    if not key:
        raise CliError(
            "no unlock key is set, because autolock is off: leave out --unlock-key, and give a passphrase"
        )
    return unlockkey.from_text(key)


def read_passphrase(file: str | None, *, is_new: bool) -> str:
    """Reads the passphrase from the file, the environment or the terminal; never empty."""
    if file:
        try:
            data = read_small_file(file)
            # A byte order mark has always been a part of the passphrase.
            mark = codecs.BOM_UTF8.decode() if data.startswith(codecs.BOM_UTF8) else ""
            passphrase = mark + decode(data, file).rstrip("\n")
        except (OSError, ValueError) as error:
            raise CliError(f"cannot read the passphrase from {file}: {error}") from None
    else:
        passphrase = os.environ.get(PASSPHRASE, "")
    if not passphrase and not file and sys.stdin.isatty():
        passphrase = click.prompt("Passphrase", hide_input=True, confirmation_prompt=is_new, err=True)
    if not passphrase:
        instead = ", or use --insecure to save it unencrypted" if is_new else ""
        raise CliError(
            "a passphrase is needed: type it at a terminal, "
            f"or give it with --passphrase-file or in {PASSPHRASE}{instead}"
        )
    return str(passphrase)


@system.command("info")
@template_flag
@click.pass_obj
def info(options: GlobalOptions, template: str | None) -> None:
    """Display information about this daemon and its swarm"""
    client = options.connect()
    response = client.read(client.local.Info, pb.SwarmInfoRequest())
    state = word_of(pb.LocalNodeState, response.local_node_state)
    if template:
        fields = Fields(
            ServerVersion=response.version,
            Runtime=response.runtime,
            Swarm=Fields(
                NodeID=response.node_id,
                NodeAddr=response.node_addr,
                LocalNodeState=state,
                ControlAvailable=response.control_available,
                Error=response.error,
                Warnings=list(response.warnings),
                WithoutOverlays=response.without_overlays,
                Balancer=response.balancer,
                NetworkRepairs=dict(sorted(response.network_repairs.items())),
                SessionTransport=response.session_transport,
                Leader=response.leader_id,
                FeatureLevel=response.feature_level,
                ElectionTimeout=_election_timeout(response.raft_conditions),
                Notifications=response.notifies,
                SchedulesPaused=response.schedules_paused,
                Cluster={"ID": response.cluster_id} if response.cluster_id else None,
                Managers=len(response.managers),
                RemoteManagers=[{"NodeID": m.node_id, "Addr": m.address} for m in response.managers],
            ),
        )
        click.echo(Template(template).render(fields))
        return
    click.echo(f"Server Version: {response.version}\nRuntime: {response.runtime}\nSwarm: {state}")
    if state not in ("inactive", "locked"):
        _print_swarm(response)
    warn(response.warnings, "WARNING: ")


def _election_timeout(conditions: pb.RaftConditions) -> str:
    """Formats the configured election timeout, with the adapted one if that is longer; empty if unknown."""
    configured, present = (
        round(conditions.configured_timeout_seconds, 1),
        round(conditions.timeout_seconds, 1),
    )
    if present > configured:
        return f"{configured:g}s (adapted to {present:g}s)"
    return f"{configured:g}s" if configured else ""


def _print_swarm(response: pb.SwarmInfoResponse) -> None:
    click.echo(f" NodeID: {response.node_id}")
    if response.balancer:
        click.echo(f" Balancer: {response.balancer}")
    if response.without_overlays:
        click.echo(f" No overlay networks: {response.without_overlays}")
    if response.network_repairs:
        repairs = (f"{kind}={count}" for kind, count in sorted(response.network_repairs.items()))
        click.echo(f" Network Repairs: {' '.join(repairs)}")
    if response.error:
        click.echo(f" Error: {response.error}")
    if response.session_transport:
        click.echo(f" Session Transport: {response.session_transport}")
    click.echo(f" Is Manager: {str(response.control_available).lower()}")
    if response.control_available:
        click.echo(f" ClusterID: {response.cluster_id}\n Managers: {len(response.managers)}")
        click.echo(f" Leader: {response.leader_id or 'none'}\n Feature Level: {response.feature_level}")
        if timeout := _election_timeout(response.raft_conditions):
            click.echo(f" Election Timeout: {timeout}")
        if response.notifies:
            click.echo(" Notifications: on")
    click.echo(f" Node Address: {response.node_addr}")
    if response.HasField("data_path"):
        click.echo(f" Data Path Address: {data_path_text(response.data_path)}")
    click.echo(" Manager Addresses:")
    for manager in sorted(response.managers, key=lambda m: str(m.address)):
        click.echo(f"  {manager.address}")
