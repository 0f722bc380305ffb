"""`swarmlet swarm`: make a cluster, join one, leave it, and manage its tokens."""

import os
import sys
from typing import Any

import click

from swarmlet.api.wire import LEAVE_TIMEOUT_SECONDS
from swarmlet.cli.commands.certificate import acme_changes, acme_flags
from swarmlet.cli.commands.swarm.ca import ca, read_root
from swarmlet.cli.commands.swarm.lock import (
    changing_key,
    get_unlock_key,
    how_to_unlock,
    unlock,
    unlock_key,
)
from swarmlet.cli.commands.swarm.restore import restore, resume
from swarmlet.cli.commands.swarm.settings import (
    DURATION_FLAG,
    INT_FLAG,
    UINT_FLAG,
    election_timeout_flag,
    update,
)
from swarmlet.cli.framework.command import BoolFlag, Flag, Group
from swarmlet.cli.framework.completion import files, words
from swarmlet.cli.framework.flags import (
    advertise_flag,
    data_path_flag,
    kernel_settings_flag,
    leave_docker_flags,
)
from swarmlet.cli.values import (
    parse_uint32,
)
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import availability_of, warn
from swarmlet.util.textfile import decode, read_limited, read_small_file
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import word_of
lazy from swarmlet.cli.commands.context import select
lazy from swarmlet.cli.commands.swarm.docker_import import read, recreate
lazy from swarmlet.migration.engine import Engine
lazy from swarmlet.migration.swarm import importer
lazy from swarmlet.migration.swarm.move import requested_move
lazy from swarmlet.provision.enroll import init_swarm
lazy from swarmlet.provision.host import hosts_from

MEMBERSHIP_SECONDS = 60.0
"""The timeout for creating a swarm on a slow host, and for joining one: neither is retried."""
TOKEN_VARIABLE = "SWARMLET_JOIN_TOKEN"

_UINT32 = Flag("uint", parse_uint32)

_DUMP_BYTES_MAX = 256 << 20


_availability_flag = click.option(
    "--availability",
    metavar="string",
    help='Availability of the node ("active", "pause", "drain") (default "active")',
)
_listen_flag = click.option(
    "--listen-addr",
    metavar="node-addr",
    help='Listen address (format: "<ip|interface>[:port]") (default: that of the daemon)',
)


@click.group("swarm", cls=Group)
def swarm() -> None:
    """Manage Swarm"""


@swarm.command("init", usage="[OPTIONS] [USER@HOST]")
@acme_flags
@advertise_flag
@BoolFlag.option(
    "--autolock",
    default=None,
    help="Enable manager autolocking (requiring an unlock key to start a stopped manager)",
)
@_availability_flag
@click.option(
    "--cert-expiry", type=DURATION_FLAG, help="Validity period of node certificates (default 2160h0m0s)"
)
@data_path_flag
@click.option(
    "--data-path-port",
    type=_UINT32,
    help="Port number to use for data path traffic (1024 - 49151) (default 4789)",
)
@click.option(
    "--default-addr-pool",
    multiple=True,
    metavar="ipNetSlice",
    help="Default address pool in CIDR format (default 10.0.0.0/8)",
)
@click.option(
    "--default-addr-pool-mask-length",
    type=_UINT32,
    help="Default address pool subnet mask length (default 24)",
)
@click.option("--dispatcher-heartbeat", type=DURATION_FLAG, help="Dispatcher heartbeat period (default 1s)")
@election_timeout_flag
@click.option("--task-history-limit", type=INT_FLAG, help="Task history retention limit (default 5)")
@click.option(
    "--snapshot-interval", type=UINT_FLAG, help="Number of log entries between Raft snapshots (default 10000)"
)
@_listen_flag
@click.option("--max-snapshots", type=UINT_FLAG, help="Number of additional Raft snapshots to retain")
@click.option("--ca-cert", metavar="pem-file", help="Path to the PEM-formatted root CA certificate to use")
@click.option("--ca-key", metavar="pem-file", help="Path to the PEM-formatted root CA key to use")
@BoolFlag.option("--force-new-cluster", help="Force create a new cluster from current state")
@click.option("--context", metavar="string", help="Name of the context for USER@HOST (default: the host's)")
@kernel_settings_flag
@leave_docker_flags
@click.pass_obj
def init(
    options: GlobalOptions,
    /,
    args: tuple[str, ...],
    advertise_addr: str | None,
    force_new_cluster: bool,
    **flags: Any,
) -> None:
    """Initialize a swarm

    With [user@]host[:port], it first installs Swarmlet there through ssh, as "node add" does, and then makes
    that swarm the current context.
    """
    if not args and (flags["context"] or flags["no_kernel_settings"]):
        raise CliError("--context and --no-kernel-settings are for a host to install on: give USER@HOST")
    if not args and (flags["leave_docker_swarm"] or flags["docker_manager"] or flags["allow_data_loss"]):
        raise CliError("--leave-docker-swarm and its flags are for a host to move: give USER@HOST")
    certificate, key = read_root(flags["ca_cert"], flags["ca_key"])
    request = pb.SwarmInitRequest(
        advertise_addr=advertise_addr or "",
        listen_addr=flags["listen_addr"],
        availability=availability_of(flags["availability"]) if flags["availability"] else None,
        force_new_cluster=force_new_cluster,
        cert_expiry_ns=flags["cert_expiry"],
        dispatcher_heartbeat_ns=flags["dispatcher_heartbeat"],
        election_tick=flags["election_timeout"],
        task_history_limit=flags["task_history_limit"],
        snapshot_interval=flags["snapshot_interval"],
        max_snapshots=flags["max_snapshots"],
        ca_cert_pem=certificate,
        ca_key_pem=key,
        auto_lock=flags["autolock"],
        default_addr_pool=[p.strip() for text in flags["default_addr_pool"] for p in text.split(",")],
        subnet_size=flags["default_addr_pool_mask_length"],
        data_path_addr=flags["data_path_addr"],
        data_path_port=flags["data_path_port"],
        acme=pb.ACMEConfig(**acme_changes(flags)),
    )
    if args:
        _init_host(options, args[0], request, flags)
        return
    client = options.connect_for_membership()
    with changing_key(request.auto_lock):
        response = client.once(client.local.Init, request, MEMBERSHIP_SECONDS)
        to_unlock = get_unlock_key(client) if request.auto_lock else ""
    warn(response.warnings, "WARNING: ")
    if response.runtime_note:
        click.echo(response.runtime_note, err=True)
    click.echo(f"Swarm initialized: current node ({response.node_id}) is now a manager.\n")
    _print_join_command("worker", response.worker_join_token, response.join_address)
    click.echo(
        "To add a manager to this swarm, run 'swarmlet swarm join-token manager' and follow the instructions."
    )
    if to_unlock:
        click.echo(f"\n{how_to_unlock(to_unlock)}")


def _init_host(
    options: GlobalOptions, text: str, request: pb.SwarmInitRequest, flags: dict[str, Any]
) -> None:
    """Installs Swarmlet on the ssh host `text`, creates a swarm there, and makes it the current context."""
    (host,) = hosts_from([text])
    if request.force_new_cluster:
        command = f"swarmlet -H {host.destination.url} swarm init --force-new-cluster"
        raise CliError(f'--force-new-cluster installs nothing: run "{command}"')
    name, kernel_settings = flags["context"] or options.context, not flags["no_kernel_settings"]
    if move := requested_move([host], flags):
        client, name = move.init_swarm(options, request, name)
    else:
        client, name = init_swarm(options, host, request, name=name, kernel_settings=kernel_settings)
    if request.auto_lock and (key := get_unlock_key(client)):
        click.echo(f"\n{how_to_unlock(key)}\n")
    select(name)
    if move:
        move.finish(client)
    else:
        click.echo('To add hosts, run "swarmlet node add [--role manager] USER@HOST...".')


def _print_join_command(role: str, token: str, address: str) -> None:
    click.echo(
        f"To add a {role} to this swarm, run the following command:\n\n"
        f"    swarmlet swarm join --token {token} {address}\n"
    )
    # Not on standard output, where scripts look for the command.
    click.echo(
        'A plain "docker swarm join" works only after "swarmlet system install --as-docker" on that host.\n'
        "Otherwise it reaches the bare engine, which fails with an x509 error.\n",
        err=True,
    )


@swarm.command("join", usage="[OPTIONS] HOST:PORT")
@advertise_flag
@_availability_flag
@data_path_flag
@_listen_flag
@click.option(
    "--token",
    metavar="string",
    help=f"Token for entry into the swarm; '-' reads it from standard input (env {TOKEN_VARIABLE})",
)
@click.option(
    "--token-file", metavar="file", help="File that holds the token, to keep it out of the process list"
)
@click.pass_obj
def join(
    options: GlobalOptions,
    args: tuple[str, ...],
    advertise_addr: str | None,
    availability: str | None,
    data_path_addr: str,
    listen_addr: str | None,
    token: str | None,
    token_file: str | None,
) -> None:
    """Join a swarm as a node and/or manager"""
    request = pb.SwarmJoinRequest(
        token=_token(token, token_file),
        remote_address=args[0],
        listen_addr=listen_addr or "",
        data_path_addr=data_path_addr,
        advertise_addr=advertise_addr or "",
        availability=availability_of(availability or "active"),
    )
    client = options.connect_for_membership()
    response = client.once(client.local.Join, request, MEMBERSHIP_SECONDS)
    warn(response.warnings, "WARNING: ")
    if response.runtime_note:
        click.echo(response.runtime_note, err=True)
    role = word_of(pb.NodeRole, response.role)
    click.echo(f"This node joined a swarm as a {role}.")
    if response.former_note:
        click.echo(f"\n{response.former_note}", err=True)


def _token(token: str | None, token_file: str | None) -> str:
    """Returns the join token from --token, stdin, --token-file or the environment. Raises CliError."""
    if token and token_file:
        raise CliError("--token and --token-file cannot be used together")
    if token == "-":
        return sys.stdin.readline().strip()
    if token_file:
        try:
            return decode(read_small_file(token_file), token_file).strip()
        except (OSError, ValueError) as error:
            raise CliError(f"cannot read the token from {token_file}: {error}") from None
    return token or os.environ.get(TOKEN_VARIABLE, "").strip()


@swarm.command("join-token", usage="[OPTIONS] (worker|manager)", completes=words("worker", "manager"))
@BoolFlag.option("-q", "--quiet", help="Only display token")
@BoolFlag.option("--rotate", help="Rotate join token")
@click.pass_obj
def join_token(options: GlobalOptions, args: tuple[str, ...], quiet: bool, rotate: bool) -> None:
    """Manage join tokens"""
    role = args[0]
    if role not in ("worker", "manager"):
        raise CliError(f"unknown role {role}")
    client = options.connect()
    if rotate:
        cluster = client.update(
            pb.Cluster, None, rotate_worker_token=role == "worker", rotate_manager_token=role == "manager"
        ).cluster
        if not quiet:
            click.echo(f"Successfully rotated {role} join token.\n")
    else:
        cluster = client.get(pb.Cluster)
    token = cluster.join_tokens.worker if role == "worker" else cluster.join_tokens.manager
    if quiet:
        click.echo(token)
    else:
        _print_join_command(role, token, client.get(pb.Node, "self").manager_status.addr)


swarm.add_command(update)
swarm.add_command(unlock)
swarm.add_command(unlock_key)
swarm.add_command(ca)
swarm.add_command(restore)
swarm.add_command(resume)


@swarm.command("import", usage="[OPTIONS] ssh://USER@HOST|FILE|-", completes=files)
@BoolFlag.option("--dry-run", help="Only list what would be imported, and what would not; needs no swarm")
@BoolFlag.option("--with-registry-auth", help="Send registry authentication details to swarm agents")
@click.pass_obj
def import_docker(
    options: GlobalOptions, args: tuple[str, ...], dry_run: bool, with_registry_auth: bool
) -> None:
    """Create the services, networks, configs and secrets of a Docker swarm

    HOST is a manager of that swarm, which keeps running. Services with data wait until their hosts have
    moved, by "node add --leave-docker-swarm". What has its name here already stays as it is.

    FILE has what "docker network inspect", "docker config inspect" and "docker service inspect" print, one
    after the other. Its services start at once, and their secrets must be there.
    """
    if args[0].startswith("ssh://"):
        manager = Engine(*hosts_from(args))
        if dry_run:
            importer.preview_import(manager)
        else:
            importer.import_swarm(options.connect(), manager, with_registry_auth=with_registry_auth)
        return
    if dry_run:
        raise CliError("--dry-run needs a manager of the Docker swarm: give ssh://USER@HOST")
    try:
        with click.open_file(args[0], "rb") as file:
            imported_specs = read(decode(read_limited(file, _DUMP_BYTES_MAX), args[0]))
    except (OSError, ValueError) as error:
        hint = f"; for a host, give ssh://{args[0]}" if "@" in args[0] else ""
        raise CliError(f"cannot read {args[0]}: {error}{hint}") from None
    client = options.connect()
    recreate(client, imported_specs, with_registry_auth=with_registry_auth)


@swarm.command("leave")
@BoolFlag.option("-f", "--force", help="Force this node to leave the swarm, ignoring warnings")
@click.pass_obj
def leave(options: GlobalOptions, force: bool) -> None:
    """Leave the swarm"""
    client = options.connect_for_membership()
    # A daemon that does not respond at all gets only the usual timeout.
    client.once(client.local.Info, pb.SwarmInfoRequest())
    response = client.once(client.local.Leave, pb.SwarmLeaveRequest(force=force), LEAVE_TIMEOUT_SECONDS)
    warn(response.warnings, "WARNING: ")
    click.echo("Node left the swarm.")
