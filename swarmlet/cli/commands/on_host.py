"""Commands that work on a host's own files run on the host that `-H ssh://` names, and never here."""

import functools
import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import click

from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.cli.commands.swarm.lock import read_unlock_key
lazy from swarmlet.client.remote import session
lazy from swarmlet.provision.host import Host

_PROGRAM = "/usr/local/bin/swarmlet"


def on_named_host(command: Callable[..., Any]) -> Callable[..., Any]:
    """Decorates a command so that it runs through ssh if the user has explicitly named an ssh host.

    The current context does not count: it names a swarm, not a host.
    """

    @functools.wraps(command)
    def run(**flags: Any) -> Any:
        ctx = click.get_current_context()
        options: GlobalOptions = ctx.obj
        is_named = options.host or options.context or os.environ.get("SWARMLET_HOST")
        if is_named and (host := options.of_one_node().host).startswith("ssh://"):
            status = _run_there(host, ctx)
            if status == 0:
                options.forget_managers()
            return status
        return command(**flags)

    return run


def _run_there(url: str, ctx: click.Context) -> int:
    """Runs the current command with the same flags as root on the ssh host, and returns its exit status."""
    words = ctx.command_path.split()[1:]
    key = None
    for param in ctx.command.params:
        assert param.name is not None
        if ctx.get_parameter_source(param.name) is click.core.ParameterSource.COMMANDLINE:
            if param.name == "unlock_key_file":
                key = read_unlock_key(ctx.params[param.name]).encode()
            else:
                words.append(f"{max(param.opts, key=len)}={ctx.params[param.name]}")
    host = Host(session.parse(url))
    if session.run(host.destination, f"test -x {_PROGRAM}").status != 0:
        raise CliError(
            f'Swarmlet is not installed on {host}. These install it: "swarmlet swarm init {host}", '
            f'"swarmlet node add {host}", "swarmlet system restore FILE {host}"'
        )
    line = host.as_root(f"{_PROGRAM} {shlex.join(words)}")
    # With a terminal the command can ask for the unlock key.
    terminal = ("-t", "-oLogLevel=ERROR") if key is None and sys.stdin.isatty() else ()
    return subprocess.run(host.destination.command(*terminal, run=line), input=key, check=False).returncode
