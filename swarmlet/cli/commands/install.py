"""`swarmlet system install` and `uninstall`: show or run the steps that `swarmlet.install` plans."""

import os
import shlex
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from swarmlet.api.errors import SwarmletError
from swarmlet.cli.commands.on_host import on_named_host
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.flags import kernel_settings_flag
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
lazy from swarmlet import __version__
lazy from swarmlet.api import pb
lazy from swarmlet.cli.commands.daemon import daemon
lazy from swarmlet.cli.commands.manpages import manual_files
lazy from swarmlet.install.host import GROUP, SETTINGS, DaemonFlags, settings
lazy from swarmlet.install.plan import InstallPlan, plan_install, plan_uninstall
lazy from swarmlet.node.state.directory import refuse_old_manager
lazy from swarmlet.provision.versions import refuse_old_nodes

_dry_run_flag = BoolFlag.option("--dry-run", help="Show what would be done, and change nothing")


@click.command("install", cls=Command)
@BoolFlag.option(
    "--as-docker", help="Answer at /run/docker.sock, and move the engine to /run/docker-engine.sock"
)
@_dry_run_flag
@BoolFlag.option("-f", "--force", help="With --as-docker: restart the engine even if that stops containers")
@kernel_settings_flag
@on_named_host
def install(as_docker: bool, dry_run: bool, force: bool, no_kernel_settings: bool) -> None:
    """Set up this host to run the daemon, and start it

    Checks Python, the Docker Engine and the kernel first. Then it installs the service and its sockets,
    the group swarmlet, kernel settings, man pages and completions.

    Run it again after an upgrade, or after a change of the daemon's flags in /etc/default/swarmlet. It
    changes only what differs, and restarts the daemon only if needed. Tasks keep running.
    """

    def plan() -> InstallPlan:
        flags = _daemon_flags()
        _refuse_old_peers(flags)
        return plan_install(
            flags,
            program=_program(),
            manual=manual_files(),
            runs_this_version=partial(_runs_this_version, flags.socket),
            as_docker=as_docker,
            kernel_settings=not no_kernel_settings,
            force=force,
        )

    _execute(plan, dry_run=dry_run)


@click.command("uninstall", cls=Command)
@_dry_run_flag
@BoolFlag.option("-f", "--force", help="Also in a swarm, and if a restart of the engine stops containers")
@on_named_host
def uninstall(dry_run: bool, force: bool) -> None:
    """Stop the daemon, and remove what install set up

    After --as-docker, the engine is restarted at its own socket. The state directory and /opt/swarmlet
    stay; "node rm --uninstall" also removes the latter.
    """
    _execute(lambda: plan_uninstall(_daemon_flags(), manual=manual_files(), force=force), dry_run=dry_run)


def _execute(make_plan: Callable[[], InstallPlan], *, dry_run: bool) -> None:
    """Makes the plan, and runs its steps, or only prints them for a dry run. Raises CliError."""
    if os.geteuid() != 0 and not dry_run:
        raise CliError("this command changes the host: run it as root")
    try:
        plan = make_plan()
    except (SwarmletError, OSError) as error:
        raise CliError(f"{error}\nNothing was changed.") from None
    warn(plan.warnings, "WARNING: ")
    # What is installed is for all users, whatever the caller's umask.
    os.umask(0o022)
    for step in plan.steps:
        if dry_run:
            click.echo(f"Would {step.verb} {step.what}")
            continue
        try:
            step.run()
        except (SwarmletError, OSError) as error:
            failure = f"cannot {step.verb} {step.what}: {error}"
            if not step.is_optional:
                raise CliError(failure) from None
            warn([failure], "WARNING: ")
        else:
            click.echo(step.done)
    if not plan.steps:
        click.echo("Nothing to change.")
    for note in () if dry_run else plan.notes:
        click.echo(note)


def _daemon_flags() -> DaemonFlags:
    """Parses the flags in the service's settings file with the daemon's own parser, which validates them.

    Raises FailedPrecondition or CliError.
    """
    variables = settings()
    # The service's defaults, which differ from those of this command's user and environment.
    defaults = ["--socket=/run/swarmlet/swarmlet.sock", "--state-dir=/var/lib/swarmlet"]
    defaults.append(f"--docker-host={variables.get('DOCKER_HOST', '')}")
    try:
        words = (f"--group={GROUP}", *shlex.split(variables.get("SWARMLET_OPTIONS", "")))
        daemon_params = daemon.make_context("swarmlet daemon", [*defaults, *words]).params
    except (CliError, click.ClickException, ValueError) as error:
        reason = str(error).splitlines()[0]
        raise CliError(f"invalid SWARMLET_OPTIONS in {SETTINGS}: {reason}") from None
    return DaemonFlags(
        words,
        socket=Path("/", daemon_params["socket"]),
        docker_socket=daemon_params["docker_socket"],
        group=daemon_params["socket_group"],
        state_dir=Path("/", daemon_params["state_dir"]),
        runtime=daemon_params["runtime"],
        docker_host=daemon_params["docker_host"],
    )


def _program() -> Path:
    """Returns the path of the swarmlet executable. Symlinks stay unresolved: one may select the release."""
    started = Path(sys.argv[0]).absolute()
    program = started if started.name == "swarmlet" else Path(sys.executable).with_name("swarmlet")
    if not program.is_file():
        raise CliError(f"there is no {program}: install Swarmlet with pip, and run its command swarmlet")
    return program


def _refuse_old_peers(flags: DaemonFlags) -> None:
    """Raises CliError or FailedPrecondition if this host is a manager, and other nodes are too old."""
    if os.access(flags.state_dir, os.R_OK):
        refuse_old_manager(flags.state_dir)
    try:
        client = GlobalOptions(str(flags.socket), timeout_seconds=5, stale=True).connect()
        own_id, nodes = client.read(client.local.Info, pb.SwarmInfoRequest()).node_id, client.find(pb.Node)
    except CliError:
        # The daemon does not run, is locked, or is no manager.
        return
    if not _runs_this_version(flags.socket):
        refuse_old_nodes([node for node in nodes if node.id != own_id])


def _runs_this_version(socket: Path) -> bool:
    """Whether the daemon at the socket responds and has this program's version."""
    try:
        client = GlobalOptions(str(socket), timeout_seconds=30).connect()
        return client.read(client.local.Info, pb.SwarmInfoRequest()).version == __version__
    except CliError:
        return False
