"""Parses `swarmlet` command lines without running them."""

from collections.abc import Sequence

import click

from swarmlet.cli.root import cli


def parsed(words: Sequence[str]) -> click.Context:
    """Returns the context of the final subcommand, with its `params`. Raises the user's usage error."""
    command: click.Command = cli
    context = cli.make_context("swarmlet", list(words))
    while isinstance(command, click.Group):
        name, found, rest = command.resolve_command(context, [*context._protected_args, *context.args])
        assert found is not None
        command = found
        context = command.make_context(name, rest, parent=context)
    return context
