"""`swarmlet manual`: man pages and shell completions, made from the commands' own definitions."""

from __future__ import annotations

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


def page(command: CommandInfo, below: list[CommandInfo]) -> str:
    """The man page of one command, in man(7)'s macros."""
    lines = [
        f'.TH "{_name(command.path).upper()}" 1 "" "Swarmlet {__version__}" "Swarmlet"',
        ".SH NAME",
        f"{_text(_name(command.path))} \\- {_text(command.summary)}",
        ".SH SYNOPSIS",
        f"\\fB{_text(command.path)}\\fR {_text(command.usage)}".rstrip(),
    ]
    if command.details:
        lines += [".SH DESCRIPTION", *(_text(line) or ".PP" for line in command.details.splitlines())]
    if command.flags:
        lines.append(".SH OPTIONS")
    for flag in command.flags:
        lines += [".TP", _flag(flag), _text(flag.help)]
    if below:
        lines.append(".SH COMMANDS")
    for each in below:
        lines += [".TP", _reference(each.path), _text(each.summary)]
    if command.example:
        lines += [".SH EXAMPLE", ".EX", _text(command.example), ".EE"]
    if command.above:
        lines += [".SH SEE ALSO", _reference(command.above)]
    return "\n".join(lines) + "\n"


def _name(path: str) -> str:
    return path.replace(" ", "-")


def _reference(path: str) -> str:
    return f"\\fB{_text(_name(path))}\\fR(1)"


def _flag(flag: Flag) -> str:
    value = f" \\fI{_text(flag.value)}\\fR" if flag.value else ""
    return ", ".join(f"\\fB{_text(name)}\\fR" for name in flag.names) + value


def _text(text: str) -> str:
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
    """The text of each file, by its path below a directory like /usr/local/share."""
    texts = {}
    commands = command_infos()
    for command in commands:
        below = [each for each in commands if each.above == command.path]
        texts[f"man/man1/{_name(command.path)}.1"] = page(command, below)
    for shell, name in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        texts[name] = completion(cli, {}, "swarmlet", "_SWARMLET_COMPLETE").source()
    return texts
