"""`swarmlet system bundle`: writes a release's archives and the script that installs them."""

from pathlib import Path

import click

from swarmlet.api.errors import SwarmletError
from swarmlet.cli.framework.command import Command
from swarmlet.client.errors import CliError
from swarmlet.install.release.lock import MACHINES
lazy from swarmlet.install.release import parts


@click.command("bundle", cls=Command, usage="[OPTIONS] FOLDER")
@click.option(
    "--arch",
    type=click.Choice(MACHINES),
    default=MACHINES[0],
    help='The server\'s processor, as "uname -m" names it (default x86_64)',
)
def bundle(args: tuple[str, ...], arch: str) -> None:
    """Write this release to a folder, to install it by hand

    The release has its own Python. Copy the new FOLDER to a server, and run "sh FOLDER/bootstrap.sh install"
    there as root, with the flags of "system install".

    Downloads are kept in ~/.cache/swarmlet/downloads, or in the folder that SWARMLET_DOWNLOADS names. With a
    copy of that folder, a computer needs no internet to make a bundle, or to install and upgrade nodes.
    """
    folder = Path(args[0])
    try:
        if folder.exists() and any(folder.iterdir()):
            raise CliError(f"{folder} is not empty: name a new folder")
        files = {
            part.file_name: part.archive(lambda text: click.echo(text, err=True))
            for part in parts.parts_for(arch)
        }
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in (files | {"bootstrap.sh": parts.bootstrap_script()}).items():
            (folder / name).write_bytes(content)
    except (SwarmletError, OSError) as error:
        raise CliError(str(error)) from None
    click.echo(parts.release_name())
