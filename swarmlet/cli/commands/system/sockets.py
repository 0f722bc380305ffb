"""`swarmlet system sockets`: what socket units do under systemd, for init scripts."""

from pathlib import Path
from typing import Any

import click

from swarmlet.api.errors import FailedPrecondition
from swarmlet.cli.commands.daemon import daemon
from swarmlet.cli.framework.command import Command
from swarmlet.client.errors import CliError
from swarmlet.node.sockets.listeners import Listeners


@click.command("sockets", cls=Command, params=list(daemon.params), hidden=True)
def sockets(socket: Path, docker_socket: str, socket_group: str, **_: Any) -> None:
    """Open the sockets of a daemon with these flags, and keep them until it starts

    Run it before the engine starts containers that mount one.
    """
    listeners = Listeners(socket.absolute(), docker_socket, socket_group)
    try:
        listeners.open(keep=True)
    except FailedPrecondition as error:
        raise CliError(error.message) from None
    for warning in listeners.warnings:
        click.echo(f"WARNING: {warning}", err=True)
