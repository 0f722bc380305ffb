"""The daemon's side of `delegation`: runs short commands for the client, which then need not import them.

It answers only commands that succeed at once with a short output. It declines all others, which the
program then runs itself: so errors, waiting and Ctrl-C are handled in one place. Commands run in
threads of their own, as clients of this daemon's socket like all others.
"""

import asyncio
import io
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.shell_completion import get_completion_class, split_arg_string

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import CommandsServicer
from swarmlet.cli.delegation import SHELLS, is_delegated
from swarmlet.cli.output.formatting import STREAMS
from swarmlet.cli.root import cli
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.terminal import escaped
from swarmlet.node.manager_loader import is_replaced

_CLIENT_ONLY_GROUPS = ("compose", "context", "lab")
"""Command groups whose completion depends on the client's environment."""
_THREADS = 2
"""Commands that run at the same time; they share the processor time of the daemon's event loop."""
_TIMEOUT_SECONDS = 1.0
_RESPONSE_BYTES_MAX = 512 * 1024
"""Enough for some hundred tasks. Showing more takes longer than the program's imports."""


class DaemonCommands(CommandsServicer):
    """Runs commands and shell completion for clients. An empty response declines the request."""

    def __init__(self, socket: Path) -> None:
        self._options = GlobalOptions(
            host=str(socket), timeout_seconds=_TIMEOUT_SECONDS, answer_bytes_max=_RESPONSE_BYTES_MAX
        )
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="command")

    async def Run(self, request: pb.RunCommandRequest, context: Any) -> pb.CommandPrinted:  # noqa: N802
        if not is_delegated(request.words):
            return pb.CommandPrinted()
        return await self._in_thread(partial(_run, self._options, request.words))

    async def Complete(  # noqa: N802
        self, request: pb.CompleteLineRequest, context: Any
    ) -> pb.CommandPrinted:
        if request.shell not in SHELLS or not request.position.isdecimal():
            return pb.CommandPrinted()
        return await self._in_thread(partial(_complete, self._options, request))

    async def _in_thread(self, command: Callable[[], pb.CommandPrinted]) -> pb.CommandPrinted:
        """Runs the command in the thread pool. Declines if the installed code has changed since the start."""
        if is_replaced():
            return pb.CommandPrinted()
        return await asyncio.get_running_loop().run_in_executor(self._threads, command)


def _run(options: GlobalOptions, words: Sequence[str]) -> pb.CommandPrinted:
    """Runs a CLI command in this process, and returns its captured output.

    The response is empty if the command fails or prints control characters.
    """
    streams = io.StringIO(), io.StringIO()
    try:
        # Without `--help`, which prints to the process's own output.
        context = cli.make_context("swarmlet", list(words), obj=options, help_option_names=[])
        context.meta[STREAMS] = streams
        with context:
            # Not the method of `cli` itself, which is for a program of its own.
            click.Group.invoke(cli, context)
    except CliError, click.ClickException:
        return pb.CommandPrinted()
    output, errors = (stream.getvalue() for stream in streams)
    if escaped(output + errors) != output + errors:
        # Left to the program, which knows whether it writes to a terminal.
        return pb.CommandPrinted()
    return pb.CommandPrinted(output=output, errors=errors)


def _complete(options: GlobalOptions, request: pb.CompleteLineRequest) -> pb.CommandPrinted:
    """Completes a command line like click, which gets the same line and position from the environment."""
    words = split_arg_string(request.line)
    earlier_words, word = words[1 : int(request.position)], words[int(request.position) :][:1]
    if earlier_words and (earlier_words[0].startswith("-") or earlier_words[0] in _CLIENT_ONLY_GROUPS):
        return pb.CommandPrinted()
    shell_class = get_completion_class(request.shell)
    assert shell_class is not None
    shell = shell_class(cli, {"obj": options}, "swarmlet", "")
    try:
        offered = shell.get_completions(earlier_words, word[0] if word else "")
    except CliError:
        return pb.CommandPrinted()
    return pb.CommandPrinted(output="\n".join(map(shell.format_completion, offered)) + "\n")
