"""A description of the command line, for everything that documents it."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

import click

from swarmlet.cli.framework.command import FALSE_PREFIX, usage_line
from swarmlet.cli.framework.examples import EXAMPLES
from swarmlet.cli.root import cli


@dataclass(frozen=True)
class Flag:
    names: tuple[str, ...]
    value: str
    """The flag's value, as a placeholder; empty for a switch."""
    help: str


@dataclass(frozen=True)
class CommandInfo:
    path: str
    """The whole command, as typed: "swarmlet service create"."""
    usage: str
    """The usage after the path."""
    summary: str
    details: str
    """Paragraphs, separated by empty lines."""
    flags: tuple[Flag, ...]
    example: str
    """A whole command line, or empty."""

    @property
    def above(self) -> str:
        """The path of the parent command; empty for the program itself."""
        return self.path.rpartition(" ")[0]


def command_infos() -> list[CommandInfo]:
    """The program itself and all commands that its help shows, each before its subcommands."""
    return [_command_info(context) for context in _contexts(click.Context(cli, info_name="swarmlet"))]


def _contexts(context: click.Context) -> Iterator[click.Context]:
    """Yields this context and, recursively, one for each visible subcommand."""
    yield context
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None and not command.hidden:
                yield from _contexts(click.Context(command, info_name=name, parent=context))


def _command_info(context: click.Context) -> CommandInfo:
    path = context.command_path
    summary, _, details = (context.command.help or "").strip().partition("\n\n")
    options = [
        param for param in context.command.params if isinstance(param, click.Option) and not param.hidden
    ]
    example = EXAMPLES.get(path.partition(" ")[2])
    return CommandInfo(
        path=path,
        usage=usage_line(context).removeprefix("Usage:").strip().removeprefix(path).strip(),
        summary=" ".join(summary.split()),
        details=re.sub(r"\n[^\S\n]+", "\n", details),
        flags=tuple(_flag_info(option, context) for option in options),
        example="" if example is None else f"{path} {example}".rstrip(),
    )


def _flag_info(option: click.Option, context: click.Context) -> Flag:
    names = (name for name in sorted(option.opts, key=len) if not name.startswith(FALSE_PREFIX))
    return Flag(tuple(names), "" if option.is_flag else option.make_metavar(context), option.help or "")
