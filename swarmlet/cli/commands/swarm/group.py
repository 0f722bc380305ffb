"""`swarmlet swarm`: make a cluster, join one, leave it, and manage its tokens and settings."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from swarmlet.api.features import ROUTE_TRAFFIC_LEVEL
from swarmlet.api.wire import ELECTION_TICKS, ELECTION_TICKS_MAX, LEAVE_TIMEOUT_SECONDS, TICK_NS, TOO_OLD
from swarmlet.cli.commands.backup import backup_flags, set_backup_config
from swarmlet.cli.commands.certificate import acme_changes, acme_flags, acme_secret_flags
from swarmlet.cli.commands.swarm.ca import ca, read_root
from swarmlet.cli.commands.swarm.lock import (
    changing_key,
    get_unlock_key,
    how_to_unlock,
    unlock,
    unlock_key,
    warn_of_absent_managers,
)
from swarmlet.cli.commands.swarm.restore import restore, resume
from swarmlet.cli.framework.command import BoolFlag, Flag, Group
from swarmlet.cli.framework.completion import files, words
from swarmlet.cli.framework.flags import (
    advertise_flag,
    data_path_flag,
    kernel_settings_flag,
    leave_docker_flags,
)
from swarmlet.cli.values import (
    DURATION,
    UnmetRequirement,
    parse_int,
    parse_percent,
    parse_positive_duration,
    parse_uint,
    parse_uint32,
)
from swarmlet.client import pb
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import availability_of, set_given, warn
from swarmlet.util.textfile import decode

MEMBERSHIP_SECONDS = 60.0
"""The timeout for creating a swarm on a slow host, and for joining one: neither is retried."""
TOKEN_VARIABLE = "SWARMLET_JOIN_TOKEN"


def _parse_election_ticks(text: str) -> int:
    """Parses an election timeout such as "2s" into Raft ticks. Raises ValueError."""
    ticks, rest = divmod(parse_positive_duration(text), TICK_NS)
    if rest or not ELECTION_TICKS <= ticks <= ELECTION_TICKS_MAX:
        raise UnmetRequirement("must be between 1s and 10s, in steps of 100ms")
    return ticks


_DURATION = Flag("duration", parse_positive_duration, DURATION)
_INT = Flag("int", parse_int)
_PERCENT = Flag("percent", parse_percent)
_UINT = Flag("uint", parse_uint)
_UINT32 = Flag("uint", parse_uint32)


_availability_flag = click.option(
    "--availability",
    metavar="string",
    help='Availability of the node ("active", "pause", "drain") (default "active")',
)
_election_timeout_flag = click.option(
    "--election-timeout",
    type=Flag("duration", _parse_election_ticks),
    help="Time within which managers replace a silent leader, 1s to 10s (default 1s)",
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
    "--cert-expiry", type=_DURATION, help="Validity period of node certificates (default 2160h0m0s)"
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
@click.option("--dispatcher-heartbeat", type=_DURATION, help="Dispatcher heartbeat period (default 1s)")
@_election_timeout_flag
@click.option("--task-history-limit", type=_INT, help="Task history retention limit (default 5)")
@click.option(
    "--snapshot-interval", type=_UINT, help="Number of log entries between Raft snapshots (default 10000)"
)
@_listen_flag
@click.option("--max-snapshots", type=_UINT, help="Number of additional Raft snapshots to retain")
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
    **given: Any,
) -> None:
    """Initialize a swarm

    With [user@]host[:port], it first installs Swarmlet there through ssh, as "node add" does, and then makes
    that swarm the current context.
    """
    if not args and (given["context"] or given["no_kernel_settings"]):
        raise CliError("--context and --no-kernel-settings are for a host to install on: give USER@HOST")
    if not args and (given["leave_docker_swarm"] or given["docker_manager"] or given["allow_data_loss"]):
        raise CliError("--leave-docker-swarm and its flags are for a host to move: give USER@HOST")
    certificate, key = read_root(given["ca_cert"], given["ca_key"])
    request = pb.SwarmInitRequest(
        advertise_addr=advertise_addr or "",
        listen_addr=given["listen_addr"],
        availability=availability_of(given["availability"]) if given["availability"] else None,
        force_new_cluster=force_new_cluster,
        cert_expiry_ns=given["cert_expiry"],
        dispatcher_heartbeat_ns=given["dispatcher_heartbeat"],
        election_tick=given["election_timeout"],
        task_history_limit=given["task_history_limit"],
        snapshot_interval=given["snapshot_interval"],
        max_snapshots=given["max_snapshots"],
        ca_cert_pem=certificate,
        ca_key_pem=key,
        auto_lock=given["autolock"],
        default_addr_pool=[p.strip() for text in given["default_addr_pool"] for p in text.split(",")],
        subnet_size=given["default_addr_pool_mask_length"],
        data_path_addr=given["data_path_addr"],
        data_path_port=given["data_path_port"],
        acme=pb.ACMEConfig(**acme_changes(given)),
    )
    if args:
        _init_host(options, args[0], request, given)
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
    options: GlobalOptions, text: str, request: pb.SwarmInitRequest, given: dict[str, Any]
) -> None:
    """Installs Swarmlet on the ssh host `text`, creates a swarm there, and makes it the current context."""
    from swarmlet.cli.commands.context import select
    from swarmlet.migration.swarm.move import requested_move
    from swarmlet.provision.enroll import init_swarm
    from swarmlet.provision.host import hosts_from

    (host,) = hosts_from([text])
    if request.force_new_cluster:
        command = f"swarmlet -H {host.destination.url} swarm init --force-new-cluster"
        raise CliError(f'--force-new-cluster installs nothing: run "{command}"')
    name, kernel_settings = given["context"] or options.context, not given["no_kernel_settings"]
    if move := requested_move([host], given):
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
    from swarmlet.api.enum_names import word_of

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
            return decode(Path(token_file).read_bytes(), token_file).strip()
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


@swarm.command("update")
@acme_flags
@acme_secret_flags
@backup_flags
@click.option(
    "--allow",
    metavar="list",
    help="Host privileges that services may use, replacing the current list: "
    '"privileged", "devices", "security-opt", or "none"',
)
@BoolFlag.option("--autolock", default=None, help="Change manager autolocking setting (true|false)")
@click.option("--cert-expiry", type=_DURATION, help="Validity period of node certificates")
@click.option("--dispatcher-heartbeat", type=_DURATION, help="Dispatcher heartbeat period")
@_election_timeout_flag
@click.option(
    "--image-cleanup",
    type=click.Choice(["on", "off"]),
    help="Remove unused images from nodes whose disk fills up (default on)",
)
@click.option(
    "--image-cleanup-high", type=_PERCENT, help="Disk usage above which images are removed (default 85)"
)
@click.option(
    "--image-cleanup-low", type=_PERCENT, help="Disk usage down to which images are removed (default 80)"
)
@click.option("--task-history-limit", type=_INT, help="Task history retention limit")
@click.option("--snapshot-interval", type=_UINT, help="Number of log entries between Raft snapshots")
@click.option("--max-snapshots", type=_UINT, help="Number of additional Raft snapshots to retain")
@click.option(
    "--notify",
    metavar="url",
    help='Post new and resolved problems to this URL; "-" reads it from standard input, "off" ends it',
)
@click.option(
    "--overlay-filter",
    type=click.Choice(["on", "off"]),
    help="Accept overlay traffic only from the nodes' addresses (on in new swarms)",
)
@BoolFlag.option(
    "--pin-volumes", default=None, help="Keep the tasks of all services with their local volumes (true|false)"
)
@click.option(
    "--publish-ipv6",
    type=click.Choice(["on", "off"]),
    help="Publish ports on the nodes' IPv6 addresses too (on in new swarms)",
)
@click.option(
    "--rebalance",
    type=click.Choice(["on", "off"]),
    help="Keep the replicas of each service spread over the nodes (default off)",
)
@click.option("--router-constraint-add", multiple=True, help="Run the router only on nodes that satisfy this")
@click.option("--router-constraint-rm", multiple=True, help="Remove a constraint of the router")
@click.option(
    "--router-image", help='Image of Traefik 3 that carries the traffic of routes ("": the default)'
)
@click.option(
    "--router-proxy-protocol",
    type=click.Choice(["on", "off"]),
    help="Let trusted proxies name the client with the PROXY protocol (default off)",
)
@click.option(
    "--router-trusted-proxy-add",
    multiple=True,
    help="Trust the X-Forwarded headers of a proxy at this address or range",
)
@click.option("--router-trusted-proxy-rm", multiple=True, help="Stop trusting a proxy")
@BoolFlag.option(
    "--router-access-log", default=None, help='Log each request in "service logs swarmlet-router"'
)
@BoolFlag.option(
    "--router-keep-paths", default=None, help='Pass "//" in paths and ";" in queries on to tasks'
)
@BoolFlag.option(
    "--router-metrics", default=None, help="Count and time the requests of routes (default true)"
)
@BoolFlag.option("--with-registry-auth", default=None, help="Send your login for --router-image to the swarm")
@click.pass_context
def update(ctx: click.Context, /, allow: str | None, rebalance: str | None, **given: Any) -> None:
    """Update the swarm

    --allow permits these flags of services: "privileged" --privileged, also of "service exec";
    "devices" --device and --gpus; "security-opt" each --security-opt that loosens.
    """
    if all(value in (None, ()) for value in (allow, rebalance, *given.values())):
        click.echo(ctx.get_help())
        return

    was_locking, acme = False, acme_changes(given)

    def edit(cluster: pb.Cluster) -> None:
        nonlocal was_locking
        spec = cluster.spec
        was_locking = spec.encryption_config.auto_lock_managers
        if allow is not None:
            spec.allowed_privileges[:] = [] if allow == "none" else sorted(set(allow.split(",")))
        if rebalance is not None:
            spec.orchestration.rebalance = rebalance == "on"
        set_given(spec.ca_config, given, {"cert_expiry": "node_cert_expiry_ns"})
        set_given(spec.dispatcher, given, {"dispatcher_heartbeat": "heartbeat_period_ns"})
        set_given(spec.encryption_config, given, {"autolock": "auto_lock_managers"})
        set_given(spec.orchestration, given, {"task_history_limit": "task_history_retention_limit"})
        set_given(spec.orchestration, given, {"pin_volumes": "pin_volumes"})
        for switch in ("overlay_filter", "publish_ipv6"):
            if given[switch] is not None:
                setattr(spec, switch, given[switch] == "on")
        if given["image_cleanup"] is not None:
            spec.image_cleanup.disabled = given["image_cleanup"] == "off"
        percents = {"image_cleanup_high": "high_percent", "image_cleanup_low": "low_percent"}
        set_given(spec.image_cleanup, given, percents)
        _set_router(spec, given)
        _set_proxies(cluster, given)
        set_backup_config(spec, given)
        logs = {"snapshot_interval": "snapshot_interval", "max_snapshots": "keep_old_snapshots"}
        set_given(spec.raft, given, logs)
        set_given(spec.raft, given, {"election_timeout": "election_tick"})
        for name, value in acme.items():
            setattr(spec.acme, name, value)

    client = ctx.obj.connect()
    url = _notify_url(given["notify"])
    login = _router_login(given)
    if given["autolock"] is False and client.get(pb.Cluster).spec.encryption_config.auto_lock_managers:
        warn_of_absent_managers(client)
    with changing_key(bool(given["autolock"])):
        cluster = client.update(pb.Cluster, None, edit, notify_url=url, router_pull_auth=login).cluster
        _check_stored(cluster, given, url=url, login=login)
        key = get_unlock_key(client) if given["autolock"] and not was_locking else ""
    click.echo("Swarm updated.")
    if given["backup_to"] not in (None, "off"):
        click.echo(
            'Test the repository with "swarmlet backup now", and keep the secret outside of the swarm too.'
        )
    if key:
        click.echo(how_to_unlock(key))
    elif given["autolock"]:
        # An earlier run may have been killed before it showed the key.
        click.echo('Autolock was on already: "swarmlet swarm unlock-key" shows the key.', err=True)


def _check_stored(cluster: pb.Cluster, given: dict[str, Any], *, url: str | None, login: bytes) -> None:
    """Raises CliError for settings that an older leader has ignored."""
    is_new = (
        login or given["router_access_log"] or given["router_keep_paths"] or given["router_metrics"] is False
    )
    if is_new and cluster.feature_level < ROUTE_TRAFFIC_LEVEL:
        raise CliError(f"the router's settings have no effect yet: {TOO_OLD}")
    if url and not cluster.HasField("notifications"):
        raise CliError(f"--notify was not set: {TOO_OLD}")
    if cluster.spec.backup.repository and not cluster.HasField("backups"):
        raise CliError(f"backups were not set up: {TOO_OLD}")


def _set_router(spec: pb.ClusterSpec, given: dict[str, Any]) -> None:
    """Applies the flags for the router's image, logging, paths, metrics and constraints."""
    set_given(spec.router, given, {"router_image": "image"})
    set_given(spec.router, given, {"router_access_log": "access_log", "router_keep_paths": "keep_paths"})
    if given["router_metrics"] is not None:
        spec.router.no_metrics = not given["router_metrics"]
    if given["router_constraint_add"] or given["router_constraint_rm"]:
        kept = {"".join(constraint.split()): constraint for constraint in spec.router.constraints}
        for constraint in given["router_constraint_rm"]:
            if kept.pop("".join(constraint.split()), None) is None:
                raise CliError(f"the router has no constraint {constraint}")
        spec.router.constraints[:] = sorted({*kept.values(), *given["router_constraint_add"]})


def _set_proxies(cluster: pb.Cluster, given: dict[str, Any]) -> None:
    """Applies the flags for the router's trusted proxies and the PROXY protocol."""
    added, removed = given["router_trusted_proxy_add"], given["router_trusted_proxy_rm"]
    if added or removed or given["router_proxy_protocol"]:
        from swarmlet.cli.commands.service.routes import require_level, update_proxies

        require_level(cluster, "a trusted proxy")
        update_proxies(cluster.spec.router, added, removed)
        if given["router_proxy_protocol"]:
            cluster.spec.router.proxy_protocol = given["router_proxy_protocol"] == "on"


def _router_login(given: dict[str, Any]) -> bytes:
    """Returns the registry credentials for --router-image, if --with-registry-auth is given."""
    if not given["with_registry_auth"]:
        return b""
    from swarmlet.client.registry_auth import registry_auth

    if not (image := given["router_image"]):
        raise CliError("--with-registry-auth needs --router-image")
    if not (login := registry_auth(image)):
        raise CliError(f'you have no login for the registry of {image}: run "docker login"')
    return login


def _notify_url(text: str | None) -> str | None:
    """Returns the URL of --notify, from stdin for "-"; empty for "off"; None if it stays as it is."""
    if text == "-":
        text = sys.stdin.readline().strip()
    if text == "":
        # Most likely a variable that is not set.
        raise CliError('--notify needs a URL, or "off"')
    return "" if text == "off" else text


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
    from swarmlet.cli.commands.swarm.docker_import import read, recreate

    if args[0].startswith("ssh://"):
        from swarmlet.migration.engine import Engine
        from swarmlet.migration.swarm import importer
        from swarmlet.provision.host import hosts_from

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
            found = read(decode(file.read(), args[0]))
    except (OSError, ValueError) as error:
        advice = f"; for a host, give ssh://{args[0]}" if "@" in args[0] else ""
        raise CliError(f"cannot read {args[0]}: {error}{advice}") from None
    client = options.connect()
    recreate(client, found, with_registry_auth=with_registry_auth)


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
