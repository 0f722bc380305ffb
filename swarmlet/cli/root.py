"""The root command: global options and the command groups, each imported when it is used."""

import click
lazy from click.shell_completion import get_completion_class

from swarmlet.cli.framework.command import BoolFlag, Flag, Lazy, Root
from swarmlet.cli.framework.completion import words
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
lazy from swarmlet import __version__

_COMMAND_GROUPS = {
    "backup": Lazy(
        "swarmlet.cli.commands.backup", "backup", "Manage the backups of services and of the swarm's state"
    ),
    "certificate": Lazy(
        "swarmlet.cli.commands.certificate", "certificate", "Manage the certificates of routes"
    ),
    "compose": Lazy(
        "swarmlet.cli.commands.compose.group", "compose", "Deploy the Compose project of a folder"
    ),
    "config": Lazy("swarmlet.cli.commands.secret_config", "config", "Manage Swarm configs"),
    "context": Lazy("swarmlet.cli.commands.context", "context", "Manage contexts"),
    "daemon": Lazy("swarmlet.cli.commands.daemon", "daemon", "Run a node"),
    "dashboard": Lazy("swarmlet.cli.commands.dashboard", "dashboard", "Open the dashboard in a browser"),
    "events": Lazy("swarmlet.cli.commands.system.events", "events", "Get real time events from the swarm"),
    "image": Lazy("swarmlet.cli.commands.image", "image", "Manage images that need no registry"),
    "info": Lazy(
        "swarmlet.cli.commands.system.group", "info", "Display information about this daemon and its swarm"
    ),
    "inspect": Lazy(
        "swarmlet.cli.commands.toplevel", "inspect_any", "Return low-level information on objects"
    ),
    "lab": Lazy("swarmlet.lab.cli", "lab", "Run a whole cluster on this machine"),
    "manual": Lazy("swarmlet.cli.commands.manpages", "manual", "Write man pages and shell completions"),
    "network": Lazy("swarmlet.cli.commands.network.group", "network", "Manage networks"),
    "node": Lazy("swarmlet.cli.commands.node", "node", "Manage Swarm nodes"),
    "route": Lazy("swarmlet.cli.commands.route", "route", "Show the HTTPS routes to services"),
    "secret": Lazy("swarmlet.cli.commands.secret_config", "secret", "Manage Swarm secrets"),
    "service": Lazy("swarmlet.cli.commands.service.group", "service", "Manage Swarm services"),
    "stack": Lazy("swarmlet.cli.commands.stack.group", "stack", "Manage Swarm stacks"),
    "status": Lazy("swarmlet.cli.commands.status", "status", "Show the problems of the swarm"),
    "swarm": Lazy("swarmlet.cli.commands.swarm.group", "swarm", "Manage Swarm"),
    "system": Lazy("swarmlet.cli.commands.system.group", "system", "Manage this daemon"),
    "volume": Lazy("swarmlet.cli.commands.volume.group", "volume", "Manage the local volumes of all nodes"),
    "version": Lazy(
        "swarmlet.cli.commands.toplevel", "version", "Show the version of this program and its daemon"
    ),
    # What Docker's users type without a noun.
    "attach": Lazy("swarmlet.cli.commands.service.exec", "attach", hidden=True),
    "exec": Lazy("swarmlet.cli.commands.service.exec", "exec_command", hidden=True),
    "logs": Lazy("swarmlet.cli.commands.service.logs", "service_logs", hidden=True),
    "restart": Lazy("swarmlet.cli.commands.service.change", "restart", hidden=True),
    "stats": Lazy("swarmlet.cli.commands.service.stats", "stats", hidden=True),
}
_SECTIONS = {
    "Common Commands": ("compose", "service", "node", "status", "dashboard"),
    "Management Commands": (
        "backup",
        "certificate",
        "context",
        "image",
        "network",
        "route",
        "system",
        "volume",
    ),
    "Swarm Commands": ("config", "secret", "stack", "swarm"),
}


def _print_version(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        click.echo(f"Swarmlet version {__version__}")
        ctx.exit()


@click.group(
    cls=Root,
    lazy=_COMMAND_GROUPS,
    sections=_SECTIONS,
    name="swarmlet",
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option(
    "-H",
    "--host",
    metavar="string",
    help="Daemon to talk to: ssh://[user@]host[:port], unix:///path or a path (env SWARMLET_HOST)",
)
@click.option(
    "-c",
    "--context",
    metavar="string",
    help='Context to use in place of the one set with "context use" (env SWARMLET_CONTEXT)',
)
@click.option(
    "--timeout",
    type=Flag("duration", parse_positive_duration, DURATION),
    default=30_000_000_000,
    help="How long to try while the cluster has no leader (default 30s, less when a majority is gone)",
)
@BoolFlag.option(
    "--stale",
    help="Show this manager's own state, which may be outdated, without asking the leader",
)
@click.option(
    "-v",
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print version",
)
@click.pass_context
def cli(ctx: click.Context, host: str | None, context: str | None, timeout: int, stale: bool) -> None:
    """Runs services on a cluster of hosts"""
    if ctx.obj is not None:
        # The daemon runs this command for a program, and has set the options.
        return
    if host == "":
        # As from a variable that is not set: the current context may be another swarm than was meant.
        raise CliError('unable to parse host "": want ssh://user@host, unix:///path/to/socket or a path')
    if host and context:
        raise CliError("conflicting options: either specify --host or --context, not both")
    is_patient = ctx.get_parameter_source("timeout") is not click.core.ParameterSource.DEFAULT
    ctx.obj = GlobalOptions(
        host or "", timeout / 1e9, is_patient=is_patient, stale=stale, context=context or ""
    )


@cli.command("completion", usage="bash|zsh|fish", completes=words("bash", "zsh", "fish"))
def completion(args: tuple[str, ...]) -> None:
    """Print the completion script of a shell: eval "$(swarmlet completion bash)" """
    completion_class = get_completion_class(args[0])
    if completion_class is None:
        raise CliError(f"unknown shell {args[0]}: want bash, zsh or fish")
    click.echo(completion_class(cli, {}, "swarmlet", "_SWARMLET_COMPLETE").source())
