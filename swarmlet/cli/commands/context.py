"""`swarmlet context`: remember the managers of swarms under names, and choose the one that commands reach."""

import os
from collections.abc import Sequence

import click

from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client import contexts
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions, user_errors
from swarmlet.client.requests import print_each
lazy from swarmlet.client.client import Address
lazy from swarmlet.client.remote.session import parse

_HEADERS = {"Name": "NAME", "marked": "NAME", "Current": "CURRENT", "Hosts": "HOSTS"}


def _complete_context_names(_ctx: click.Context, text: str) -> Sequence[str]:
    return [name for name in contexts.names() if name.startswith(text)]


@click.group("context", cls=Group)
def context() -> None:
    """Manage contexts: the swarms that commands can reach"""


@context.command("create", usage="NAME HOST [HOST...]")
def create(args: tuple[str, ...]) -> None:
    """Create a context

    A HOST is ssh://[user@]host[:port], or a local socket. One manager is enough: the context learns the
    swarm's other managers, and commands use the first one that answers.
    """
    name, *host_args = args
    if len(host_args) == 1 and host_args[0].startswith(("unix:", "/")):
        hosts = [str(Address.parse(host_args[0]))]
    else:
        hosts = list(dict.fromkeys(parse(host).url for text in host_args for host in text.split(",")))
    with user_errors():
        if contexts.hosts_of(name):
            raise CliError(f'context "{name}" already exists')
        contexts.forget_learned(name)
        contexts.save(name, hosts)
    click.echo(name)
    click.echo(f'Successfully created context "{name}"', err=True)
    click.echo(f'To make it the current one, run "swarmlet context use {name}"', err=True)


@context.command("ls")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display names")
@click.pass_obj
def ls(options: GlobalOptions, template: str | None, quiet: bool) -> None:
    """List contexts"""
    with user_errors():
        is_overridden = options.host or (os.environ.get("SWARMLET_HOST") and not options.context)
        current = "" if is_overridden else options.context or contexts.current(os.environ)
        rows = [
            {
                "ID": name,
                "Name": name,
                "marked": f"{name} *" if name == current else name,
                "Current": name == current,
                "Hosts": ",".join(contexts.current_hosts_of(name)),
            }
            for name in contexts.names()
        ]
    write_rows(rows, _HEADERS, ("marked", "Hosts"), template=template, quiet=quiet)


@context.command("use", usage="CONTEXT", completes=_complete_context_names)
def use(args: tuple[str, ...]) -> None:
    """Set the context that commands use; "default" is this machine's daemon"""
    with user_errors():
        contexts.choose("", args[0], {})
    select(args[0])
    click.echo(args[0])


def select(name: str) -> None:
    """Makes the context the current one, and says so. Raises CliError."""
    with user_errors():
        contexts.select(name)
    click.echo(f'Current context is now "{name}"', err=True)
    for variable in ("SWARMLET_HOST", "SWARMLET_CONTEXT"):
        if os.environ.get(variable, "") not in ("", name):
            click.echo(f"WARNING: {variable} overrides the current context: unset it", err=True)


@context.command("rm", usage="[OPTIONS] CONTEXT [CONTEXT...]", completes=_complete_context_names)
@BoolFlag.option("-f", "--force", help="Also remove the current context, and ignore those that do not exist")
def rm(args: tuple[str, ...], force: bool) -> None:
    """Remove one or more contexts; their swarms are not touched"""

    def remove(name: str) -> None:
        if name == contexts.DEFAULT:
            raise CliError(f'context "{name}" cannot be removed: it is built in')
        with user_errors():
            if not force:
                contexts.choose("", name, {})
                if name == contexts.selected():
                    raise CliError(f'context "{name}" is in use: choose another one, or use --force')
            if name in contexts.names():
                contexts.remove(name)

    print_each(args, remove)
