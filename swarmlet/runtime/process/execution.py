"""Commands in the tasks of the process runtime: children of the daemon, in the task's environment.

Called by the process runtime. A command ends with its user's connection, and so does every process
that it has started. The task of `service run` has the same kind of streams, and a supervisor.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import shlex
import signal
import struct
import subprocess
import termios
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from io import FileIO

from swarmlet.api import pb
from swarmlet.runtime import procfs
from swarmlet.runtime.base import LogRecord, TaskFailed
from swarmlet.runtime.process.supervisor import Credentials, Program, Redirection, SupervisedProgram
from swarmlet.runtime.procfs import ProcessTable
from swarmlet.util.task_set import cancel, first_of

_CHUNK_BYTES = 32 << 10
_CHUNKS_AHEAD_MAX = 4
_END_OF_FILE = b"\x04"
"""The character that a terminal takes for the end of the input (Ctrl-D)."""


class _Streams:
    """Our ends of a process's pipes, or of its terminal. Reading and writing them must not block."""

    def __init__(self, outputs: dict[pb.LogStream.ValueType, FileIO], stdin: FileIO | None) -> None:
        self._outputs = outputs
        self._input = stdin
        self.has_terminal = stdin in outputs.values()
        self._has_ended = False
        self._waiters: set[asyncio.Event] = set()
        """For coroutines that wait until a file is ready; all are set when the command ends."""
        self._chunks: asyncio.Queue[tuple[pb.LogStream.ValueType, bytes] | None] = asyncio.Queue(
            _CHUNKS_AHEAD_MAX
        )
        self._loop = asyncio.get_running_loop()
        self._pump: asyncio.Task[None] | None = None

    async def read(self) -> tuple[pb.LogStream.ValueType, bytes] | None:
        return await self._chunks.get()

    async def write(self, data: bytes) -> None:
        while data and self._input is not None and not self._has_ended:
            try:
                written = self._input.write(data)
            except OSError:
                return  # it does not read any more
            if written is None:
                await self._until_ready(self._input, self._loop.add_writer, self._loop.remove_writer)
            else:
                data = data[written:]

    async def end_input(self) -> None:
        if self.has_terminal:
            await self.write(_END_OF_FILE)
        elif self._input is not None:
            self._input.close()
            self._input = None

    async def resize(self, size: pb.TerminalSize) -> None:
        if self.has_terminal and self._input is not None:
            _resize(self._input, size)

    async def close(self) -> None:
        await cancel(self._pump)
        for file in (self._input, *self._outputs.values()):
            if file is not None:
                file.close()
        self._input = None

    async def _pump_output(self, until_ended: Callable[[], Awaitable[object]]) -> None:
        """Forwards the process's output until the awaitable from `until_ended` completes."""
        copies = [asyncio.create_task(self._copy(*output)) for output in self._outputs.items()]
        try:
            await until_ended()
            self._mark_ended()
            # Processes that it started may hold its output open for ever: only what is there already is read.
            await asyncio.gather(*copies)
            await self._chunks.put(None)
        finally:
            await cancel(*copies)

    def _mark_ended(self) -> None:
        """Records the command's end, and wakes the coroutines that wait for its files."""
        self._has_ended = True
        for waiter in self._waiters:
            waiter.set()

    async def _copy(self, stream: pb.LogStream.ValueType, output: FileIO) -> None:
        """Queues the chunks of one output, until its end or until it is drained after the command's end."""
        while True:
            try:
                chunk = output.read(_CHUNK_BYTES)
            except OSError as error:
                if error.errno != errno.EIO:  # a terminal whose other side is closed
                    raise
                return
            if chunk:
                await self._chunks.put((stream, chunk))
            elif chunk is not None or self._has_ended:
                return
            else:
                await self._until_ready(output, self._loop.add_reader, self._loop.remove_reader)

    async def _until_ready(
        self, file: FileIO, watch: Callable[..., object], unwatch: Callable[[int], object]
    ) -> None:
        """Waits until the event loop reports the file as ready, or the command ends."""
        woken = asyncio.Event()
        self._waiters.add(woken)
        watch(file.fileno(), woken.set)
        try:
            await woken.wait()
        finally:
            unwatch(file.fileno())
            self._waiters.discard(woken)


class ProcessExecution(_Streams):
    """Implements `runtime.base.Execution`."""

    def __init__(self, started: _Started, *, table: ProcessTable, task_ended: asyncio.Event) -> None:
        super().__init__(started.outputs, started.input)
        self._process = started.process
        self._table = table
        self._pump = asyncio.create_task(self._pump_output(partial(self._until_ended, task_ended)))

    async def exit_code(self) -> int:
        code = self._process.wait()
        return 128 - code if code < 0 else code

    async def close(self) -> None:
        await cancel(self._pump)
        await self._end()
        await super().close()

    async def _until_ended(self, task_ended: asyncio.Event) -> None:
        """Waits until the command or its task ends, and then kills the rest of its session."""
        if (record := procfs.read_record(self._process.pid)) is not None:
            await first_of(procfs.has_ended(record), task_ended.wait())
        await self._end()

    async def _end(self) -> None:
        """Kills the rest of the command's session, whose id stays reserved until the command is reaped."""
        if self._process.returncode is None:
            for record in await self._table.snapshot():
                if record.session == self._process.pid:
                    procfs.send_signal(record, signal.SIGKILL)
            await asyncio.to_thread(self._process.wait)
        self._mark_ended()


class ProgramConnection(_Streams):
    """Implements `runtime.base.Execution` for a task's own program, from before its start. Raises OSError."""

    def __init__(self, spec: pb.ExecSpec, credentials: Credentials | None) -> None:
        self._child_ends = contextlib.ExitStack()
        self._program: SupervisedProgram | None = None
        self._is_closed = False
        if spec.tty:
            terminal, descriptor = self._open(os.openpty(), "r+", credentials)
            _resize(terminal, spec.size)
            self._redirection = Redirection("<&3 >&3 2>&3 3>&-", terminal=os.ttyname(descriptor))
            super().__init__({pb.LOG_STREAM_STDOUT: terminal}, terminal)
            return
        stdout, out = self._open(os.pipe(), "r", credentials)
        stderr, err = self._open(os.pipe(), "r", credentials)
        # By their paths: a shell knows only the descriptors up to 9.
        words, descriptors, stdin = f">/dev/fd/{out} 2>/dev/fd/{err}", [out, err], None
        if spec.stdin:
            stdin, descriptor = self._open(os.pipe()[::-1], "w", credentials)
            words, descriptors = f"{words} </dev/fd/{descriptor}", [*descriptors, descriptor]
        self._redirection = Redirection(words, descriptors)
        super().__init__({pb.LOG_STREAM_STDOUT: stdout, pb.LOG_STREAM_STDERR: stderr}, stdin)

    def _open(self, ends: tuple[int, ...], mode: str, credentials: Credentials | None) -> tuple[FileIO, int]:
        """Returns our end of a pipe or terminal as a non-blocking file, and the program's as a descriptor."""
        ours, theirs = FileIO(ends[0], mode), ends[1]
        self._child_ends.callback(os.close, theirs)
        os.set_blocking(ours.fileno(), False)
        if credentials is not None:
            os.fchown(theirs, credentials.uid, -1)
        return ours, theirs

    async def launch(
        self, launch: Callable[[Redirection], Awaitable[SupervisedProgram]]
    ) -> SupervisedProgram:
        """Launches the program with its streams redirected to this connection.

        Raises TaskFailed, also if the client has gone.
        """
        if self._is_closed:
            raise TaskFailed("task: stopped before it was started")
        # Taken away from `close`: the descriptors must stay open until the supervisor has them.
        with self._child_ends.pop_all():
            self._program = await launch(self._redirection)
        if not self._is_closed:
            self._pump = asyncio.create_task(self._pump_output(self._program.ended.wait))
        return self._program

    async def exit_code(self) -> int:
        assert self._program is not None
        return self._program.exit_code or 0

    async def close(self) -> None:
        self._is_closed = True
        self._child_ends.close()
        await cancel(self._pump)
        self._mark_ended()
        await super().close()


FOLLOW_NEW_LINES = pb.LogOptions(stdout=True, stderr=True, follow=True, tail=0)
"""Options for the logs that an Attachment shows."""


class Attachment:
    """Implements `runtime.base.Execution` by following the program's log, without a connection to it."""

    has_terminal = False

    def __init__(self, records: AsyncIterator[LogRecord], exit_code: Callable[[], int]) -> None:
        self._records = records
        self._exit_code = exit_code

    async def read(self) -> tuple[pb.LogStream.ValueType, bytes] | None:
        record = await anext(self._records, None)
        return None if record is None else (record.stream, record.data + b"\n")

    async def write(self, data: bytes) -> None:
        """Does nothing: the program's input is not connected."""

    async def end_input(self) -> None:
        """Does nothing, like `write`."""

    async def resize(self, size: pb.TerminalSize) -> None:
        """Does nothing: there is no terminal."""

    async def exit_code(self) -> int:
        return self._exit_code()

    async def close(self) -> None:
        """Does nothing: ending the iteration releases everything."""


async def execute(
    program: Program, spec: pb.ExecSpec, *, table: ProcessTable, task_ended: asyncio.Event
) -> ProcessExecution:
    """Runs `program`, with a terminal or pipes as `spec` says, until `task_ended`. Raises OSError."""

    async def start() -> ProcessExecution:
        started = await asyncio.to_thread(_start, program, spec)
        return ProcessExecution(started, table=table, task_ended=task_ended)

    starting = asyncio.create_task(start())
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        # The thread that starts it cannot be stopped, so the command is ended once it runs.
        with contextlib.suppress(OSError):
            await (await starting).close()
        raise


@dataclass(frozen=True)
class _Started:
    """A command with our ends of its pipes, or its terminal; reading and writing them does not block."""

    process: subprocess.Popen[bytes]
    outputs: dict[pb.LogStream.ValueType, FileIO]
    input: FileIO | None


def _start(program: Program, spec: pb.ExecSpec) -> _Started:
    """Starts the command on a new terminal or on pipes, as `spec` says. Blocking."""
    script, words = '{place}cd "$0" || exit 126\nexec "$@"\n', program.shell_words()
    if spec.tty:
        ours, theirs = os.openpty()
        terminal = FileIO(ours, "r+")
        try:
            if program.credentials is not None:
                os.fchown(theirs, program.credentials.uid, -1)
            if spec.HasField("size"):
                _resize(terminal, spec.size)
            # It becomes the session's controlling terminal when the session's first process opens it.
            opens = f"exec <>{shlex.quote(os.ttyname(theirs))} >&0 2>&0\n"
            process = program.start(opens + script, words, stdin=theirs, stdout=theirs, stderr=theirs)
        except BaseException:
            terminal.close()
            raise
        finally:
            os.close(theirs)
        started = _Started(process, {pb.LOG_STREAM_STDOUT: terminal}, terminal)
    else:
        pipe = subprocess.PIPE
        stdin_option = {"stdin": pipe} if spec.stdin else {}
        process = program.start(script, words, bufsize=0, stdout=pipe, stderr=pipe, **stdin_option)
        outputs = {pb.LOG_STREAM_STDOUT: process.stdout, pb.LOG_STREAM_STDERR: process.stderr}
        started = _Started(process, outputs, process.stdin)  # type: ignore[arg-type]
    for file in (started.input, *started.outputs.values()):
        if file is not None:
            os.set_blocking(file.fileno(), False)
    return started


def _resize(terminal: FileIO, size: pb.TerminalSize) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", size.rows, size.columns, 0, 0))
