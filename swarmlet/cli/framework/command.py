"""Commands that parse flags and fail as Docker's do.

click gives the option trees, help and completion; this gives Docker's usage
lines, its words for wrong flags and arguments, its exit codes (125 for a flag,
1 for everything else), boolean flags with a value (`--tty=false`), and groups
that import a command only when it is run. Every command of the CLI is made of
the classes here. Nothing here talks to a daemon.
"""

import importlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn, TextIO
lazy import fnmatch

import click
from click.shell_completion import CompletionItem

from swarmlet.api.errors import SwarmletError
from swarmlet.cli.framework.completion import ALWAYS, Offer, for_flag, words
from swarmlet.cli.framework.examples import EXAMPLES
from swarmlet.cli.values import UnmetRequirement, parse_bool
from swarmlet.client.errors import CliError
from swarmlet.client.options import TYPED_WORDS
from swarmlet.client.terminal import escaping_output
from swarmlet.util.plurals import counted
lazy from swarmlet.cli.framework import suggestions

FALSE_PREFIX = "--false-"

_PIPE_CLOSED = 141
"""The exit status of a program that SIGPIPE has ended."""


class UsageError(CliError):
    """A wrong flag or argument; the usage line is printed after the text."""

    def __init__(self, text: str, context: click.Context, *, exit_code: int = 125, see: str = "Run") -> None:
        super().__init__(
            f"{text}\n\n{usage_line(context)}\n\n{see} '{context.command_path} --help' for more information"
        )
        self.exit_code = exit_code


def unknown_flag(ctx: click.Context, name: str, text: str = "") -> UsageError:
    """The error for a flag that does not exist, with the flag that was probably meant."""
    text = text or f"unknown flag: {name}"
    return UsageError(f"{text}\n{suggestions.for_flag(ctx, name)}".rstrip(), ctx)


def usage_line(context: click.Context) -> str:
    usage = getattr(
        context.command, "usage", "COMMAND" if isinstance(context.command, click.Group) else "[OPTIONS]"
    )
    return f"Usage:  {context.command_path} {usage}".rstrip()


class Choice:
    """Parses one of a fixed set of words."""

    def __init__(self, what: str, *words: str) -> None:
        self.what = what
        self.words = words

    def __call__(self, text: str) -> str:
        if text.lower() not in self.words:
            choices = ", ".join(f'"{word}"' for word in self.words)
            raise ValueError(f"invalid {self.what} {text!r}: must be one of {choices}")
        return text.lower()


class Flag(click.ParamType):  # type: ignore[type-arg,unused-ignore]
    """A flag's type: `parse` turns its text into a value or raises ValueError with the reason."""

    def __init__(self, name: str, parse: Callable[[str], Any], must_be: str = "") -> None:
        """`must_be` describes valid values in plain words, for errors that can say no more."""
        self.name = name
        self._parse = parse
        self._must_be = must_be

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        choices = self._parse.words if isinstance(self._parse, Choice) else ()
        return for_flag(words(*choices))(ctx, param, incomplete)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._parse(value)
        except ValueError as error:
            assert param is not None and ctx is not None
            if self._must_be:
                flag = max(param.opts, key=len)
                raise UsageError(f'{flag} must be {self._must_be}, not "{value}"', ctx) from None
            if isinstance(error, UnmetRequirement):
                raise UsageError(f"{max(param.opts, key=len)} {error}", ctx) from None
            quoted = '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
            raise UsageError(f'invalid argument {quoted} for "{_names(param)}" flag: {error}', ctx) from None

    def get_metavar(self, param: click.Parameter, ctx: click.Context | None = None) -> str:
        return self.name


class BoolFlag(click.Option):
    """A switch that also takes `=true` and `=false`."""

    def __init__(self, param_decls: Sequence[str], **attrs: Any) -> None:
        name = next(d for d in param_decls if d.startswith("--"))
        decls = [d if d != name else f"{name}/{FALSE_PREFIX}{name[2:]}" for d in param_decls]
        super().__init__(decls, **{"default": None, "is_flag": True, **attrs})

    @staticmethod
    def option[Decorated: Callable[..., Any]](
        *param_decls: str, **attrs: Any
    ) -> Callable[[Decorated], Decorated]:
        """Like click.option, for a BoolFlag."""
        return click.option(*param_decls, cls=BoolFlag, **{"default": False, **attrs})

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return None if self.hidden else (_names(self), self.help or "")


def _names(option: click.Parameter) -> str:
    """Returns the option's names as Docker lists them: `-t, --tty`."""
    return ", ".join(sorted(option.opts, key=len))


class Command(click.Command):
    """A command that parses flags and arguments as Docker's do. Positional arguments are passed as `args`.

    `usage` follows its path in the usage line, and determines how many arguments it takes: words in brackets
    are optional, and "..." stands for any number.
    """

    def __init__(
        self,
        *args: Any,
        usage: str = "[OPTIONS]",
        aliases: tuple[str, ...] = (),
        interspersed: bool = True,
        completes: Offer | None = None,
        sections: Mapping[str, str] | None = None,
        **attrs: Any,
    ) -> None:
        """`sections` are headings of the help, with patterns of their flags, such as "name health-*"."""
        super().__init__(*args, **attrs)
        self._sections = sections or {}
        self.usage = usage
        self.arity = arity = _arity(usage)
        self.aliases = aliases
        self.allow_interspersed_args = interspersed
        # click must accept arguments of a command that takes none: they are refused here, in Docker's words.
        self.allow_extra_args = arity == (0, 0)
        if arity != (0, 0):
            argument = click.Argument(["args"], nargs=-1, required=False)
            if completes is not None:
                argument._custom_shell_complete = for_flag(completes)
            self.params.append(argument)
        for param in self.params:
            if param._custom_shell_complete is None and (offer := ALWAYS.get(max(param.opts, key=len))):
                param._custom_shell_complete = for_flag(offer)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        return _as_documented(super().shell_complete(ctx, incomplete))

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Validates the flags by Docker's rules, lets click parse them, and counts the arguments."""
        if not ctx.resilient_parsing:
            args = _checked(ctx, args)
        rest = super().parse_args(ctx, args)
        if not ctx.resilient_parsing:
            self._check_arity(ctx, len(ctx.params.get("args", ())) + len(rest))
        return rest

    def _check_arity(self, ctx: click.Context, arg_count: int) -> None:
        """Raises UsageError unless the usage line allows this number of arguments."""
        least, greatest = self.arity
        if arg_count >= least and (greatest is None or arg_count <= greatest):
            return
        if greatest == 0:
            desired = "accepts no arguments"
        elif least == greatest:
            desired = f"requires {counted(least, 'argument')}"
        elif greatest is None or arg_count < least:
            desired = f"requires at least {counted(least, 'argument')}"
        else:
            desired = f"requires at most {counted(greatest, 'argument')}"
        text = f"{ctx.find_root().info_name}: '{ctx.command_path}' {desired}\n"
        text += suggestions.for_arguments(ctx, ctx.params.get("args", ()))
        raise UsageError(text.rstrip(), ctx, exit_code=1, see="See")

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write(usage_line(ctx) + "\n")

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _write_example(ctx, formatter)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists each flag in the first section that matches it, and the others under "Options"."""
        options = (param for param in self.get_params(ctx) if isinstance(param, click.Option))
        params = ((max(option.opts, key=len), option.get_help_record(ctx)) for option in options)
        unlisted_flags = {flag.lstrip("-"): record for flag, record in params if record is not None}
        for heading, patterns in {**self._sections, "Options": "*"}.items():
            if rows := [
                unlisted_flags.pop(flag)
                for word in patterns.split()
                for flag in fnmatch.filter(unlisted_flags, word)
            ]:
                with formatter.section(heading):
                    formatter.write_dl(rows)


def _arity(usage: str) -> tuple[int, int | None]:
    """Returns the minimum and maximum number of arguments that a usage line allows (None: no limit)."""
    words = usage.removeprefix("[OPTIONS]").split()
    least = sum(not word.startswith("[") for word in words)
    return least, None if usage.endswith("...]") else len(words)


def _as_documented(offered: list[CompletionItem]) -> list[CompletionItem]:
    """Returns the completions without the names under which click knows `--flag=false`."""
    return [item for item in offered if not str(item.value).startswith(FALSE_PREFIX)]


def _write_example(ctx: click.Context, formatter: click.HelpFormatter) -> None:
    program, _, path = ctx.command_path.partition(" ")
    if path in EXAMPLES:
        # Not wrapped, so that the line can be copied.
        formatter.write(f"\nExample:\n  {program} {path} {EXAMPLES[path]}".rstrip() + "\n")


class _ParsedFlag(NamedTuple):
    text: str
    needs_value: bool = False
    described: str = ""
    before: str = ""
    """Switches that were in the same word."""
    value: str | None = None
    """What followed the "=" of a short flag, which click would take for part of the value."""


def _is_flag(arg: str) -> bool:
    return len(arg) > 1 and arg.startswith("-")


def _checked(ctx: click.Context, args: list[str]) -> list[str]:
    """Returns `args` with `--flag=false` rewritten for click; raises UsageError for a wrong flag."""
    options: dict[str, click.Option] = {}
    for param in ctx.command.get_params(ctx):
        if isinstance(param, click.Option):
            options.update(dict.fromkeys(param.opts, param))
    checked: list[str] = []
    pending = list(args)
    while pending:
        arg = pending.pop(0)
        if arg == "--" or (not _is_flag(arg) and not ctx.allow_interspersed_args):
            return [*checked, arg, *pending]
        if not _is_flag(arg):
            checked.append(arg)
            continue
        parsed_flag = (
            _parse_long(ctx, options, arg) if arg.startswith("--") else _parse_short(ctx, options, arg)
        )
        checked += filter(None, (parsed_flag.before, parsed_flag.text))
        if parsed_flag.value is not None:
            checked.append(parsed_flag.value)
        elif parsed_flag.needs_value:
            if not pending:
                raise UsageError(f"flag needs an argument: {parsed_flag.described}", ctx)
            checked.append(pending.pop(0))
    return checked


def _parse_long(ctx: click.Context, options: Mapping[str, click.Option], arg: str) -> _ParsedFlag:
    """Validates a `--name[=value]` argument, and rewrites it for click. Raises UsageError."""
    name, equals, value = arg.partition("=")
    option = options.get(name)
    if option is None:
        raise unknown_flag(ctx, name)
    if not option.is_flag:
        return _ParsedFlag(arg, needs_value=not equals, described=name)
    return _ParsedFlag(_switch(ctx, option, name, value) if equals else arg)


def _switch(ctx: click.Context, option: click.Option, name: str, value: str) -> str:
    """Translates `--flag=true|false` into click's option name for that value. Raises UsageError."""
    try:
        is_on = parse_bool(value)
    except ValueError as error:
        raise UsageError(f"{name} {error}", ctx) from None
    return name if is_on or not option.secondary_opts else option.secondary_opts[0]


def _parse_short(ctx: click.Context, options: Mapping[str, click.Option], arg: str) -> _ParsedFlag:
    """Validates an argument of short flags, such as `-it` or `-p=80`, and rewrites it for click."""
    for position, letter in enumerate(arg[1:], start=1):
        option = options.get(f"-{letter}")
        if option is None:
            raise unknown_flag(ctx, f"-{letter}", f"unknown shorthand flag: '{letter}' in {arg}")
        if not option.is_flag:
            rest = arg[position + 1 :]
            if rest.startswith("="):
                return _ParsedFlag(arg[: position + 1], value=rest[1:])
            return _ParsedFlag(arg, needs_value=not rest, described=f"'{letter}' in {arg}")
        if arg[position + 1 :].startswith("="):
            before = arg[:position] if position > 1 else ""
            return _ParsedFlag(_switch(ctx, option, f"-{letter}", arg[position + 2 :]), before=before)
    return _ParsedFlag(arg)


class Lazy(NamedTuple):
    """A subcommand that lives in `module` under `attribute`, imported when it is run."""

    module: str
    attribute: str
    help: str = ""
    hidden: bool = False
    """Whether the command works without being listed."""


_SYNONYMS = {"list": "ls", "remove": "rm", "delete": "rm"}


class Group(click.Group):
    """A command group. Subcommands may be `Lazy` and may have aliases."""

    command_class = Command

    def __init__(
        self,
        *args: Any,
        lazy: Mapping[str, Lazy] | None = None,
        sections: Mapping[str, Sequence[str]] | None = None,
        **attrs: Any,
    ) -> None:
        """`sections` are headings of the help, with their commands; the others follow under "Commands"."""
        super().__init__(*args, **{"no_args_is_help": False, **attrs})
        self._lazy = dict(lazy or {})
        self._sections = sections or {}

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Completes names without importing subcommands, as click does to find out which are hidden."""
        subcommands = [
            CompletionItem(name, help=text)
            for name, text in self._visible_commands()
            if name.startswith(incomplete)
        ]
        return _as_documented([*subcommands, *click.Command.shell_complete(self, ctx, incomplete)])

    def _visible_commands(self) -> Iterator[tuple[str, str]]:
        """Yields the names and short help texts of the visible commands."""
        for name in self.list_commands(None):
            if name in self._lazy:
                yield name, self._lazy[name].help
            elif not self.commands[name].hidden:
                yield name, self.commands[name].get_short_help_str(limit=80)

    def list_commands(self, ctx: click.Context | None) -> list[str]:
        return sorted({*self.commands, *(name for name, lazy in self._lazy.items() if not lazy.hidden)})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        lazy = self._lazy.get(cmd_name)
        if lazy is not None:
            loaded = getattr(importlib.import_module(lazy.module), lazy.attribute)
            assert isinstance(loaded, click.Command)
            return loaded
        for command in self.commands.values():
            if cmd_name in getattr(command, "aliases", ()):
                return command
        if cmd_name not in self.commands and (usual := self._resolve_synonym(cmd_name)) is not None:
            return self.get_command(ctx, usual)
        return super().get_command(ctx, cmd_name)

    def _resolve_synonym(self, name: str) -> str | None:
        """The name of the command for a common synonym: `services`, `list`, `remove`."""
        for usual in (_SYNONYMS.get(name), name.removesuffix("s")):
            if usual != name and (usual in self.commands or usual in self._lazy):
                return usual
        return None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            click.echo(ctx.get_help())
            ctx.exit()
        ctx.meta.setdefault(TYPED_WORDS, []).append([*args])
        return super().parse_args(ctx, args if ctx.resilient_parsing else _checked(ctx, args))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        command = self.get_command(ctx, args[0])
        if command is not None:
            return command.name, command, args[1:]
        if ctx.resilient_parsing:
            return None, None, args[1:]
        name = args[0]
        if _is_flag(name):
            raise unknown_flag(ctx, name)
        if name == "help":
            self._show_help(ctx, args[1:])
        text = f"{ctx.find_root().info_name}: unknown command: {ctx.command_path} {name}\n"
        raise UsageError((text + suggestions.for_command(ctx, name, args[1:])).rstrip(), ctx, exit_code=1)

    def _show_help(self, ctx: click.Context, path: Sequence[str]) -> NoReturn:
        """Handles `help service create` like `service create --help`."""
        context = ctx
        for name in path:
            group = context.command
            command = group.get_command(context, name) if isinstance(group, click.Group) else None
            if command is None:
                raise UsageError(f"unknown help topic: {' '.join(path)}", context, exit_code=1)
            context = click.Context(command, info_name=name, parent=context)
        click.echo(context.get_help())
        ctx.exit()

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write(usage_line(ctx) + "\n")

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _write_example(ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        texts = dict(self._visible_commands())
        width = max(map(len, texts), default=0)
        named = {name for names in self._sections.values() for name in names}
        others = [name for name in texts if name not in named]
        for heading, names in {**self._sections, "Commands": others}.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), texts[name]) for name in names])


class Root(Group):
    """The root command group: prints errors, and exits with Docker's exit codes."""

    before_command: Callable[[], object] = staticmethod(lambda: None)
    """Called once the command line is parsed: from then on the command handles Ctrl-C."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands before the options, as Docker does."""
        self.format_commands(ctx, formatter)
        records = (param.get_help_record(ctx) for param in self.get_params(ctx))
        with formatter.section("Global Options"):
            formatter.write_dl([record for record in records if record is not None])
        formatter.write(f"\nRun '{ctx.command_path} COMMAND --help' for more information on a command.\n")

    def invoke(self, ctx: click.Context) -> Any:
        try:
            self.before_command()
            return super().invoke(ctx)
        except CliError as error:
            raise self._with_suggestions(ctx, error) from None
        except SwarmletError as error:
            # Raised by checks that daemons use too.
            raise self._with_suggestions(ctx, CliError(error.message)) from None
        except KeyboardInterrupt:
            # Otherwise, click would first begin a new line.
            raise click.Abort from None
        except BrokenPipeError:
            # Otherwise, click would exit with 1.
            raise click.exceptions.Exit(_PIPE_CLOSED) from None

    def _with_suggestions(self, ctx: click.Context, error: CliError) -> CliError:
        """Adds the names of objects that were probably meant."""
        lines = suggestions.for_names(ctx.obj, str(error)).rstrip() if ctx.obj is not None else ""
        if lines:
            error.args = (f"{error}\n{lines}",)
        return error

    def main(self, *args: Any, **kwargs: Any) -> NoReturn:
        try:
            with escaping_output():
                self._main(*args, **kwargs)
        finally:
            _exit_if_pipe_closed()

    def _main(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Runs the command, prints any error, and exits with Docker's status for it."""
        kwargs["standalone_mode"] = False
        try:
            result = super().main(*args, **kwargs)
        except CliError as error:
            click.echo(str(error), err=True)
            sys.exit(error.exit_code)
        except click.exceptions.NoSuchOption as error:
            if error.ctx is not None:
                click.echo(str(unknown_flag(error.ctx, error.option_name)), err=True)
                sys.exit(125)
            _fail(f"unknown flag: {error.option_name}", error)
        except click.UsageError as error:
            _fail(error.format_message(), error)
        except click.ClickException as error:
            click.echo(error.format_message(), err=True)
            sys.exit(1)
        except click.Abort:
            sys.exit(130)
        except UnicodeEncodeError:
            # Without the text, which may be a password.
            click.echo("an argument or an environment variable has text that is not valid UTF-8", err=True)
            sys.exit(1)
        except BrokenPipeError:
            # The reader of our output has gone (`| head`).
            _drop_output(sys.stdout)
            sys.exit(_PIPE_CLOSED)
        except OSError as error:
            # An error that names no file is about the output: commands handle those of connections
            # themselves.
            _drop_output(sys.stdout)
            reported = str(error) if error.filename else f"cannot write the output: {error.strerror or error}"
            click.echo(reported, err=True)
            sys.exit(1)
        sys.exit(result if isinstance(result, int) else 0)


def _exit_if_pipe_closed() -> None:
    """Exits quietly if buffered output has no reader. The flush at exit would print an error."""
    is_closed = False
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except BrokenPipeError:
            _drop_output(stream)
            is_closed = True
    if is_closed:
        sys.exit(_PIPE_CLOSED)


def _drop_output(stream: TextIO) -> None:
    """Redirects a stream to /dev/null, so that the interpreter's flush at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _fail(text: str, error: click.UsageError) -> NoReturn:
    """Prints a usage error, and exits with status 125."""
    if error.ctx is not None:
        text = str(UsageError(text, error.ctx))
    click.echo(text, err=True)
    sys.exit(125)
