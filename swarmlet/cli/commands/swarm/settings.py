"""`swarmlet swarm update`, and the flags that it shares with `swarm init`."""

import sys
from typing import Any

import click

from swarmlet.api.wire import ELECTION_TICKS, ELECTION_TICKS_MAX, TICK_NS
from swarmlet.cli.commands.backup import backup_flags, set_backup_config
from swarmlet.cli.commands.certificate import acme_changes, acme_flags, acme_secret_flags
from swarmlet.cli.commands.swarm.lock import (
    changing_key,
    get_unlock_key,
    how_to_unlock,
    warn_of_absent_managers,
    warn_of_unstored_key,
)
from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.values import (
    DURATION,
    UnmetRequirement,
    parse_int,
    parse_percent,
    parse_positive_duration,
    parse_uint,
)
from swarmlet.client.errors import CliError
from swarmlet.client.requests import set_given
lazy from swarmlet.api import pb
lazy from swarmlet.cli.commands.service.routes import update_proxies
lazy from swarmlet.client.registry_auth import registry_auth


def _parse_election_ticks(text: str) -> int:
    """Parses an election timeout such as "2s" into Raft ticks. Raises ValueError."""
    ticks, rest = divmod(parse_positive_duration(text), TICK_NS)
    if rest or not ELECTION_TICKS <= ticks <= ELECTION_TICKS_MAX:
        raise UnmetRequirement("must be between 1s and 10s, in steps of 100ms")
    return ticks


DURATION_FLAG = Flag("duration", parse_positive_duration, DURATION)
INT_FLAG = Flag("int", parse_int)
_PERCENT = Flag("percent", parse_percent)
UINT_FLAG = Flag("uint", parse_uint)

election_timeout_flag = click.option(
    "--election-timeout",
    type=Flag("duration", _parse_election_ticks),
    help="Time within which managers replace a silent leader, 1s to 10s (default 1s)",
)


@click.command("update", cls=Command)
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
@click.option("--cert-expiry", type=DURATION_FLAG, help="Validity period of node certificates")
@click.option("--dispatcher-heartbeat", type=DURATION_FLAG, help="Dispatcher heartbeat period")
@election_timeout_flag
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
@click.option("--task-history-limit", type=INT_FLAG, help="Task history retention limit")
@click.option("--snapshot-interval", type=UINT_FLAG, help="Number of log entries between Raft snapshots")
@click.option("--max-snapshots", type=UINT_FLAG, help="Number of additional Raft snapshots to retain")
@click.option(
    "--notify",
    metavar="url",
    help='Post new and resolved problems to this URL; "-" reads it from standard input, "off" ends it',
)
@click.option(
    "--overlay-filter",
    type=click.Choice(["on", "off"]),
    help="Accept overlay traffic only from the nodes' addresses (default on)",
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
def update(ctx: click.Context, /, allow: str | None, rebalance: str | None, **flags: Any) -> None:
    """Update the swarm

    --allow permits these flags of services: "privileged" --privileged, also of "service exec";
    "devices" --device and --gpus; "security-opt" each --security-opt that loosens.
    """
    if all(value in (None, ()) for value in (allow, rebalance, *flags.values())):
        click.echo(ctx.get_help())
        return

    was_locking, acme = False, acme_changes(flags)

    def edit(cluster: pb.Cluster) -> None:
        nonlocal was_locking
        spec = cluster.spec
        was_locking = spec.encryption_config.auto_lock_managers
        if allow is not None:
            spec.allowed_privileges[:] = [] if allow == "none" else sorted(set(allow.split(",")))
        if rebalance is not None:
            spec.orchestration.rebalance = rebalance == "on"
        set_given(spec.ca_config, flags, {"cert_expiry": "node_cert_expiry_ns"})
        set_given(spec.dispatcher, flags, {"dispatcher_heartbeat": "heartbeat_period_ns"})
        set_given(spec.encryption_config, flags, {"autolock": "auto_lock_managers"})
        set_given(spec.orchestration, flags, {"task_history_limit": "task_history_retention_limit"})
        set_given(spec.orchestration, flags, {"pin_volumes": "pin_volumes"})
        for switch in ("overlay_filter", "publish_ipv6"):
            if flags[switch] is not None:
                setattr(spec, switch, flags[switch] == "on")
        spec.is_overlay_filter_set |= flags["overlay_filter"] is not None
        if flags["image_cleanup"] is not None:
            spec.image_cleanup.disabled = flags["image_cleanup"] == "off"
        percents = {"image_cleanup_high": "high_percent", "image_cleanup_low": "low_percent"}
        set_given(spec.image_cleanup, flags, percents)
        _set_router(spec, flags)
        _set_proxies(cluster, flags)
        set_backup_config(spec, flags)
        logs = {"snapshot_interval": "snapshot_interval", "max_snapshots": "keep_old_snapshots"}
        set_given(spec.raft, flags, logs)
        set_given(spec.raft, flags, {"election_timeout": "election_tick"})
        for name, value in acme.items():
            setattr(spec.acme, name, value)

    client = ctx.obj.connect()
    url = _notify_url(flags["notify"])
    login = _router_login(flags)
    if flags["autolock"] is False and client.get(pb.Cluster).spec.encryption_config.auto_lock_managers:
        warn_of_absent_managers(client)
    with changing_key(bool(flags["autolock"])):
        client.update(pb.Cluster, None, edit, notify_url=url, router_pull_auth=login)
        key = get_unlock_key(client) if flags["autolock"] and not was_locking else ""
    click.echo("Swarm updated.")
    if flags["backup_to"] not in (None, "off"):
        click.echo(
            'Test the repository with "swarmlet backup now", and keep the secret outside of the swarm too.'
        )
    if key:
        click.echo(how_to_unlock(key))
    elif flags["autolock"]:
        # An earlier run may have been killed before it showed the key.
        click.echo('Autolock was on already: "swarmlet swarm unlock-key" shows the key.', err=True)
    if flags["autolock"] is False and was_locking:
        warn_of_unstored_key(client)


def _set_router(spec: pb.ClusterSpec, flags: dict[str, Any]) -> None:
    """Applies the flags for the router's image, logging, paths, metrics and constraints."""
    set_given(spec.router, flags, {"router_image": "image"})
    set_given(spec.router, flags, {"router_access_log": "access_log", "router_keep_paths": "keep_paths"})
    if flags["router_metrics"] is not None:
        spec.router.no_metrics = not flags["router_metrics"]
    if flags["router_constraint_add"] or flags["router_constraint_rm"]:
        kept_constraints = {"".join(constraint.split()): constraint for constraint in spec.router.constraints}
        for constraint in flags["router_constraint_rm"]:
            if kept_constraints.pop("".join(constraint.split()), None) is None:
                raise CliError(
                    f"the router has no constraint {constraint}; "
                    f"it has {', '.join(spec.router.constraints) or 'none'}"
                )
        spec.router.constraints[:] = sorted({*kept_constraints.values(), *flags["router_constraint_add"]})


def _set_proxies(cluster: pb.Cluster, flags: dict[str, Any]) -> None:
    """Applies the flags for the router's trusted proxies and the PROXY protocol."""
    added, removed = flags["router_trusted_proxy_add"], flags["router_trusted_proxy_rm"]
    if added or removed or flags["router_proxy_protocol"]:
        update_proxies(cluster.spec.router, added, removed)
        if flags["router_proxy_protocol"]:
            cluster.spec.router.proxy_protocol = flags["router_proxy_protocol"] == "on"


def _router_login(flags: dict[str, Any]) -> bytes:
    """Returns the registry credentials for --router-image, if --with-registry-auth is given."""
    if not flags["with_registry_auth"]:
        return b""
    if not (image := flags["router_image"]):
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
