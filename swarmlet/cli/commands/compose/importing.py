"""`swarmlet compose import`: its flags. `import_steps` has its steps."""

from typing import Any

import click

from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.volume.transfer import node_flag
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.cli.commands.compose.import_steps import import_project


@click.command("import", cls=Command, usage="[OPTIONS] SERVER [SERVICE...]")
@BoolFlag.option("--dry-run", help="Show what would be copied, and copy nothing")
@click.option(
    "--from-directory",
    default="",
    metavar="path",
    help='The project\'s folder on SERVER; needed after "docker compose down"',
)
@click.option(
    "--from-project", default="", metavar="string", help="The project's name on SERVER, if it differs"
)
@node_flag("The node that gets the data (default: the one that has it, else SERVER if it is a node)")
@BoolFlag.option("--replace", help="Replace data that the services have written, and keep a copy of it")
@click.pass_obj
def import_data(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Bring the project's data from the server where Docker Compose ran it

    SERVER is ssh://user@host, or the socket of its Docker Engine. Stop the project there first. Volumes,
    data folders and uploads are copied with their owners and modes, and verified. The data on SERVER stays as
    it is. After an interruption, run the command again.
    """
    address, *keys = args
    if not address.startswith(("ssh://", "unix://", "/")):
        raise CliError("give the old server as ssh://user@host, or as unix:///var/run/docker.sock")
    if flags["from_directory"] and not flags["from_directory"].startswith("/"):
        raise CliError("--from-directory needs an absolute path")
    import_project(options.connect(), project.read(keys), address, keys, flags)
