"""`swarmlet swarm restore` and `resume`: from a backup repository and new servers to running services."""

from typing import Any

import click

from swarmlet.cli.commands.node_install import join_request
from swarmlet.cli.commands.volume.restore import at_flag
from swarmlet.cli.framework.command import Command, Flag
from swarmlet.cli.framework.flags import advertise_flag, context_flag, data_path_flag, kernel_settings_flag
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.api import pb
lazy from swarmlet.cli.commands.swarm.recovery import Settings, recover
lazy from swarmlet.provision.host import hosts_from
lazy from swarmlet.provision.repository import Repository


@click.command("restore", cls=Command, usage="[OPTIONS] USER@HOST [USER@HOST...]")
@advertise_flag
@at_flag
@click.option(
    "--backup-image", metavar="image", default="", help="Image of restic (default: the official one)"
)
@context_flag
@click.option(
    "--credentials-file",
    metavar="file",
    help='File with the content of the backup secret; "-" reads it from standard input',
)
@data_path_flag
@click.option("--from", "repository", metavar="url", help='The repository, as for "swarm update --backup-to"')
@kernel_settings_flag
@click.option("--swarm-id", metavar="string", default="", help="Which swarm, if the repository has several")
@click.option(
    "--wait-timeout",
    type=Flag("duration", parse_positive_duration, DURATION),
    default="10m",
    help="How long to wait for the services at the end (default 10m0s)",
)
@click.pass_obj
def restore(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Bring a lost swarm back on new hosts, from its backups

    Installs Swarmlet through ssh, restores the state on the first host, joins the others, restores the
    volumes, and then starts the services. It ends with what it could not bring back. Schedules stay paused
    until "swarm resume". If it is interrupted, run it again.
    """
    if not flags["repository"] or not flags["credentials_file"]:
        raise CliError("give the repository with --from, and its credentials with --credentials-file")
    repository = Repository.open(flags["repository"], flags["credentials_file"], flags["backup_image"])
    hosts = hosts_from(args)
    settings = Settings(
        join=join_request(hosts, flags["advertise_addr"], flags["data_path_addr"]),
        at=flags["at"],
        swarm_id=flags["swarm_id"],
        context=flags["context"],
        kernel_settings=not flags["no_kernel_settings"],
        wait_timeout_seconds=flags["wait_timeout"] / 1e9,
    )
    recover(options, hosts, repository, settings)


@click.command("resume", cls=Command)
@click.pass_obj
def resume(options: GlobalOptions) -> None:
    """Resume the schedules that "swarm restore" has paused

    These are backups, scheduled jobs, updates of followed images, certificate orders and notifications.
    Never resume a swarm that you restored as a test: it would write to the repository of the real swarm,
    and run its jobs.
    """
    client = options.connect()
    cluster = client.get(pb.Cluster)
    if not cluster.HasField("recovery"):
        click.echo("Schedules are not paused.")
        return
    client.update(pb.Cluster, None, resume_schedules=True)
    if cluster.recovery.holds_tasks:
        click.echo(
            'WARNING: "swarm restore" had not finished: "volume restore" fills what is missing', err=True
        )
    click.echo("Schedules resumed.")
