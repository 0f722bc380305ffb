"""`swarmlet manual`: man pages and shell completions, made from the commands' own definitions."""

from pathlib import Path

import click
from click.shell_completion import get_completion_class

from swarmlet import __version__
from swarmlet.cli.commandtree import CommandInfo, Flag, command_infos
from swarmlet.cli.framework.command import Command
from swarmlet.cli.framework.completion import files
from swarmlet.cli.root import cli
from swarmlet.client.errors import CliError

COMPLETIONS = {
    "bash": "bash-completion/completions/swarmlet",
    "zsh": "zsh/site-functions/_swarmlet",
    "fish": "fish/vendor_completions.d/swarmlet.fish",
}


def page(command: CommandInfo, subcommands: list[CommandInfo]) -> str:
    """The man page of one command, in man(7)'s macros."""
    lines = [
        f'.TH "{_page_name(command.path).upper()}" 1 "" "Swarmlet {__version__}" "Swarmlet"',
        ".SH NAME",
        f"{_escape(_page_name(command.path))} \\- {_escape(command.summary)}",
        ".SH SYNOPSIS",
        f"\\fB{_escape(command.path)}\\fR {_escape(command.usage)}".rstrip(),
    ]
    if command.details:
        lines += [".SH DESCRIPTION", *(_escape(line) or ".PP" for line in command.details.splitlines())]
    if command.flags:
        lines.append(".SH OPTIONS")
    for flag in command.flags:
        lines += [".TP", _flag(flag), _escape(flag.help)]
    if subcommands:
        lines.append(".SH COMMANDS")
    for subcommand in subcommands:
        lines += [".TP", _reference(subcommand.path), _escape(subcommand.summary)]
    if command.example:
        lines += [".SH EXAMPLE", ".EX", _escape(command.example), ".EE"]
    if command.above:
        lines += [".SH SEE ALSO", _reference(command.above)]
    return "\n".join(lines) + "\n"


def _page_name(path: str) -> str:
    return path.replace(" ", "-")


def _reference(path: str) -> str:
    """Formats a cross-reference to a command's man page."""
    return f"\\fB{_escape(_page_name(path))}\\fR(1)"


def _flag(flag: Flag) -> str:
    """Formats a flag's names and value for a man page."""
    value = f" \\fI{_escape(flag.value)}\\fR" if flag.value else ""
    return ", ".join(f"\\fB{_escape(name)}\\fR" for name in flag.names) + value


def _escape(text: str) -> str:
    """Escapes text for man: backslashes, requests at its start, and hyphens, so that they can be copied."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return "\\&" + escaped if escaped.startswith((".", "'")) else escaped


@click.command("manual", cls=Command, usage="DIRECTORY", completes=files)
def manual(args: tuple[str, ...]) -> None:
    """Write man pages and shell completions into a directory like /usr/local/share"""
    try:
        for name, text in manual_files().items():
            path = Path(args[0], name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise CliError(f"cannot write {error.filename or args[0]}: {error.strerror}") from None


def manual_files() -> dict[str, str]:
    """Returns the man pages and completion scripts, by their paths below a folder like /usr/local/share."""
    texts = {}
    commands = command_infos()
    for command in commands:
        subcommands = [other for other in commands if other.above == command.path]
        texts[f"man/man1/{_page_name(command.path)}.1"] = page(command, subcommands)
    for shell, name in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        texts[name] = completion(cli, {}, "swarmlet", "_SWARMLET_COMPLETE").source()
    return texts
