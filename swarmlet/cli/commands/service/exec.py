"""`service exec`, `run` and `attach`: this terminal, connected to a command in a task anywhere."""

import os
import select
import shutil
import signal
import sys
import termios
import threading
import tty
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import IO, Any

import click

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.cli.commands.service.flags import parse_env, parse_words
from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.completion import files, for_flag, names
from swarmlet.cli.framework.flags import together
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.losses import Warnings
from swarmlet.client.options import GlobalOptions
from swarmlet.rules.data.writers import rerun_warning
lazy from swarmlet.cli.commands.service.spec import environment

_CHUNK_BYTES = 32 << 10
_DETACH_KEYS = b"\x10\x11"
"""Ctrl-P Ctrl-Q, as in Docker."""

type Request = pb.ExecRequest | pb.RunTaskRequest


FLAGS = together(
    click.option(
        "-e", "--env", multiple=True, type=Flag("list", parse_env), help="Set environment variables"
    ),
    click.option(
        "--env-file",
        multiple=True,
        metavar="list",
        shell_complete=for_flag(files),
        help="Read in a file of environment variables",
    ),
    BoolFlag.option("--privileged", help="Give extended privileges to the command, if the cluster allows it"),
    click.option(
        "-u",
        "--user",
        metavar="string",
        default="",
        help='Username or UID (format: "<name|uid>[:<group|gid>]")',
    ),
    click.option("-w", "--workdir", metavar="string", default="", help="Working directory inside the task"),
)
_FLAGS = together(
    FLAGS,
    BoolFlag.option("-i", "--interactive", help="Keep STDIN open"),
    BoolFlag.option("-t", "--tty", help="Allocate a pseudo-TTY"),
)
ENTRYPOINT = click.option("--entrypoint", type=Flag("command", parse_words), help="Overwrite the entrypoint")


def exec_spec(command: Sequence[str], flags: Mapping[str, Any], *, detach: bool = False) -> pb.ExecSpec:
    """Builds an ExecSpec from the command and flags. Raises CliError for -it without a terminal."""
    if not detach and flags["interactive"] and flags["tty"] and not sys.stdin.isatty():
        raise CliError("the input device is not a TTY")
    return pb.ExecSpec(
        command=command,
        env=[entry for entry in environment(flags["env_file"], flags["env"]) if "=" in entry],
        user=flags["user"],
        dir=flags["workdir"],
        tty=flags["tty"],
        stdin=flags["interactive"] and not detach,
        detach=detach,
        privileged=flags["privileged"],
    )


@click.command(
    "exec",
    cls=Command,
    usage="[OPTIONS] SERVICE|TASK COMMAND [ARG...]",
    interspersed=False,
    completes=names("services"),
)
@BoolFlag.option("-d", "--detach", help="Detached mode: run command in the background")
@_FLAGS
@click.pass_obj
def exec_command(options: GlobalOptions, /, args: tuple[str, ...], detach: bool, **flags: Any) -> int:
    """Execute a command in a running task, on whatever node it is

    For a service, the first running task is used; name another as SERVICE.SLOT.
    """
    request = pb.ExecRequest(reference=args[0], spec=exec_spec(args[1:], flags, detach=detach))
    return Connection(options.connect(), request).run()


@click.command(
    "run",
    cls=Command,
    usage="[OPTIONS] SERVICE [COMMAND] [ARG...]",
    interspersed=False,
    completes=names("services"),
)
@ENTRYPOINT
@click.option(
    "--node",
    metavar="string",
    default="",
    shell_complete=for_flag(names("nodes")),
    help="Run it on this node",
)
@_FLAGS
@click.pass_obj
def run(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> int:
    """Run a command in a one-off task of a service

    The task has the service's image, environment, networks, secrets, configs and volumes, but
    not its ports, names and health check. It runs where the data of the first replica is; name
    another as SERVICE.SLOT. It is removed when this command ends, whose exit status is the task's.
    """
    request = run_request(args, flags)
    client, warnings = options.connect(), Warnings()
    is_rerun = not request.spec.command and not request.entrypoint
    if warnings.can_ask and is_rerun and (warning := _rerun_warning(client, request.reference)):
        warnings.give([warning], asks=True)
        request.accepts_second_writer = True
    return Connection(client, request).run()


def run_request(args: Sequence[str], flags: Mapping[str, Any]) -> pb.RunTaskRequest:
    """Builds the request for a one-off task from SERVICE [COMMAND...] and the flags. Raises CliError."""
    reference, *command = args
    if command[:1] == ["--"]:
        del command[0]
    elif command and command[0].startswith("-") and flags["entrypoint"] is None:
        raise CliError(
            f"{command[0]} comes after the service: flags go before it, and a command that begins "
            "with a dash goes after --"
        )
    request = pb.RunTaskRequest(reference=reference, spec=exec_spec(command, flags), node=flags["node"])
    if flags["entrypoint"] is not None:
        request.entrypoint.extend(flags["entrypoint"] or [""])
    return request


def _rerun_warning(client: Client, reference: str) -> str:
    """Returns a warning against running a second writer.

    Empty unless the service, named as SERVICE or SERVICE.SLOT, has a task that writes to a volume.
    """
    for name in (reference, reference.rpartition(".")[0] or reference):
        # The call itself reports a reference that is wrong.
        with suppress(CliError):
            service = client.get(pb.Service, name)
            tasks = client.find(pb.Task, pb.Filter(key="service", values=[service.id]))
            return rerun_warning(service.spec) if any(map(is_occupying, tasks)) else ""
    return ""


@click.command("attach", cls=Command, usage="[OPTIONS] SERVICE|TASK", completes=names("services"))
@BoolFlag.option("--no-stdin", help="Do not attach STDIN")
@click.pass_obj
def attach(options: GlobalOptions, args: tuple[str, ...], no_stdin: bool) -> int:
    """Attach local standard input, output, and error streams to a running task

    The task goes on when you leave: with Ctrl-C, or Ctrl-P Ctrl-Q where it has a terminal.
    """
    request = pb.ExecRequest(reference=args[0], spec=pb.ExecSpec(stdin=not no_stdin))
    return Connection(options.connect(), request, can_detach=True).run()


class Connection:
    """Connects this process's standard streams to a command in a task."""

    def __init__(self, client: Client, request: Request, *, can_detach: bool = False) -> None:
        self._client = client
        self._request = request
        self._can_detach = can_detach
        self._has_started = threading.Event()
        """Set once the command of the last attempt has started."""
        self._is_detached = False
        self._resized, self._send_resized = os.pipe()

    def run(self, file: IO[bytes] | None = None, *, on_start: Callable[[], None] = lambda: None) -> int:
        """Runs the remote command, relays its streams, and returns its exit code. Raises CliError.

        `file` replaces standard input and output. `on_start` is called once the command has started, before
        its output is shown.
        """
        if self._request.spec.tty:
            self._request.spec.size.CopyFrom(_terminal_size())

        def send_request() -> Iterator[Request]:
            self._has_started = threading.Event()
            return self._requests(self._has_started, file)

        control = self._client.control
        method = control.Exec if isinstance(self._request, pb.ExecRequest) else control.RunTask
        outputs = self._client.stream(method, send_request, may_repeat=lambda: not self._has_started.is_set())
        first = next(outputs, None)
        if first is None:
            raise CliError("the command did not start, because the daemon ended the connection: run it again")
        on_start()
        with self._terminal(is_raw=first.started.tty and self._request.spec.stdin):
            self._has_started.set()
            try:
                for output in outputs:
                    match output.WhichOneof("output"):
                        case "stdout":
                            _write(file or sys.stdout.buffer, output.stdout)
                        case "stderr":
                            _write(sys.stderr.buffer, output.stderr)
                        case "exit_code":
                            return int(output.exit_code)
            except KeyboardInterrupt:
                if self._is_detached:
                    return 0
                raise
        raise CliError(
            "the connection to the command was lost, "
            "so its result is unknown: check what it did before you run it again"
        )

    def _requests(self, has_started: threading.Event, file: IO[bytes] | None) -> Iterator[Request]:
        """Yields the initial request, and then input and terminal resizes.

        Runs in a thread of its own, and reads no input before the command has started.
        """
        yield self._request
        if self._request.spec.detach:
            return
        has_started.wait()
        sources = [self._resized]
        if self._request.spec.stdin:
            sources.append((file or sys.stdin).fileno())
        while len(sources) > 1 or self._request.spec.tty:
            for source in select.select(sources, [], [])[0]:
                try:
                    data = os.read(source, _CHUNK_BYTES)
                except OSError:
                    # Under `nohup`, standard input is only open for writing.
                    data = b""
                if self._can_detach and data == _DETACH_KEYS[:1]:
                    data += os.read(source, _CHUNK_BYTES)
                if source == self._resized:
                    message = pb.ExecInput(size=_terminal_size())
                elif self._can_detach and data == _DETACH_KEYS:
                    self._is_detached = True
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
                    return
                elif data:
                    message = pb.ExecInput(stdin=data)
                else:
                    sources.remove(source)
                    message = pb.ExecInput(stdin_closed=True)
                yield type(self._request)(input=message)

    @contextmanager
    def _terminal(self, *, is_raw: bool) -> Iterator[None]:
        """Puts the terminal into raw mode if `is_raw`, and forwards window resizes to the command."""
        if not is_raw or not sys.stdin.isatty():
            yield
            return
        descriptor = sys.stdin.fileno()
        before = termios.tcgetattr(descriptor)
        handler = signal.signal(signal.SIGWINCH, lambda *_: os.write(self._send_resized, b"."))
        # When attaching, it was not known before that there is a terminal.
        os.write(self._send_resized, b".")
        tty.setraw(descriptor)
        try:
            yield
        finally:
            termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
            signal.signal(signal.SIGWINCH, handler)


def _terminal_size() -> pb.TerminalSize:
    size = shutil.get_terminal_size()
    return pb.TerminalSize(rows=size.lines, columns=size.columns)


def _write(out: IO[bytes], data: bytes) -> None:
    out.write(data)
    out.flush()
