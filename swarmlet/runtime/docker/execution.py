"""Commands in containers, and connections to a container's own program.

Called by the controllers of the docker runtime. The engine uses one connection for all streams;
without a terminal the output comes in frames that name their stream.
"""

import asyncio
import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.runtime import procfs
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.containers import Container

_CHUNK_BYTES = 32 << 10
_HEADER_BYTES = 8
_STDERR = 2
_POLL_SECONDS = 0.05

log = structlog.get_logger(__name__)


class Attachment:
    """Implements `runtime.base.Execution` for a container's own program, which outlives the connection."""

    def __init__(
        self,
        engine: Engine,
        target_id: str,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        container: Container,
        *,
        tty: bool,
    ) -> None:
        """Wraps the hijacked streams. `target_id` is the engine's id of the container or command."""
        self._engine = engine
        self._id = target_id
        self._container = container
        self._reader, self._writer = streams
        # Input does not go through the stream: a failed write would close it and drop output that is unread.
        self._input = socket.socket(fileno=os.dup(self._writer.get_extra_info("socket").fileno()))
        self._input.setblocking(False)
        self.has_terminal = tty
        self._left_bytes = 0
        """Unread bytes of the current frame."""
        self._stream: pb.LogStream.ValueType = pb.LOG_STREAM_STDOUT

    async def read(self) -> tuple[pb.LogStream.ValueType, bytes] | None:
        try:
            while not self.has_terminal and not self._left_bytes:
                header = await self._reader.readexactly(_HEADER_BYTES)
                self._stream = pb.LOG_STREAM_STDERR if header[0] == _STDERR else pb.LOG_STREAM_STDOUT
                self._left_bytes = int.from_bytes(header[4:], "big")
            chunk = await self._reader.read(min(_CHUNK_BYTES, self._left_bytes or _CHUNK_BYTES))
        except asyncio.IncompleteReadError, ConnectionError:
            return None
        self._left_bytes -= 0 if self.has_terminal else len(chunk)
        return (self._stream, chunk) if chunk else None

    async def write(self, data: bytes) -> None:
        with suppress(ConnectionError):  # it has ended
            await asyncio.get_running_loop().sock_sendall(self._input, data)

    async def end_input(self) -> None:
        with suppress(OSError):  # it has ended
            self._input.shutdown(socket.SHUT_WR)

    async def resize(self, size: pb.TerminalSize) -> None:
        try:
            await self._resize(size.rows, size.columns)
        except EngineRefused as error:
            # Too early, and the next change of size will do; or too late to matter.
            log.debug("a terminal was not resized", error=str(error))

    async def _resize(self, rows: int, columns: int) -> None:
        await self._engine.call_on_container(APIClient.resize, self._id, rows, columns)

    async def exit_code(self) -> int:
        await self._container.ended.wait()
        return self._container.exit_code or 0

    async def close(self) -> None:
        self._input.close()
        self._writer.close()


class Command(Attachment):
    """A command in a container, which ends with the connection."""

    async def exit_code(self) -> int:
        # Its streams may end before it does, and then it has no exit code yet.
        while (state := await self._inspect())["Running"]:  # noqa: ASYNC110 - the engine has no call that waits
            await asyncio.sleep(_POLL_SECONDS)
        return int(state["ExitCode"] or 0)

    async def close(self) -> None:
        """Closes the streams and kills the command, which the engine would otherwise leave running."""
        await super().close()
        try:
            state = await self._inspect()
        except SwarmletError as error:
            log.info("cannot tell whether a command has ended", error=str(error))
            return
        if state["Running"] and state["Pid"]:
            await asyncio.to_thread(_kill, int(state["Pid"]), self._container.id)

    async def _resize(self, rows: int, columns: int) -> None:
        await self._engine.call_on_container(APIClient.exec_resize, self._id, rows, columns)

    async def _inspect(self) -> Json:
        description: Json = await self._engine.call_on_container(APIClient.exec_inspect, self._id)
        return description


async def begin_command(engine: Engine, container: Container, spec: pb.ExecSpec) -> None:
    """Starts a command that runs without a connection."""
    exec_id = await _create(engine, container, spec)
    await engine.call_on_container(APIClient.exec_start, exec_id, detach=True, tty=spec.tty)


async def run_command(engine: Engine, container: Container, spec: pb.ExecSpec) -> Command:
    """Starts a command in the container, and returns the connection to its streams."""
    exec_id = await _create(engine, container, spec)
    streams = await engine.hijack(f"/exec/{exec_id}/start", {"Detach": False, "Tty": spec.tty})
    command = Command(engine, exec_id, streams, container, tty=spec.tty)
    try:
        if spec.tty and spec.HasField("size"):
            await command.resize(spec.size)
    except BaseException:
        await command.close()
        raise
    return command


async def attach(engine: Engine, container: Container, *, tty: bool, stdin: bool) -> Attachment:
    path = f"/containers/{container.id}"
    streams = await engine.hijack(f"{path}/attach?stream=1&stdout=1&stderr=1&stdin={int(stdin)}", {})
    return Attachment(engine, container.id, streams, container, tty=tty)


async def _create(engine: Engine, container: Container, spec: pb.ExecSpec) -> str:
    """Creates the command without starting it; returns its id."""
    created = await engine.call_on_container(
        APIClient.exec_create,
        container.id,
        list(spec.command),
        stdin=spec.stdin,
        tty=spec.tty,
        privileged=spec.privileged,
        user=spec.user,
        environment=list(spec.env),
        workdir=spec.dir,
    )
    return str(created["Id"])


def _kill(pid: int, container_id: str) -> None:
    """Kills the process if it is in the container: an engine in another pid namespace reports other pids."""
    record = procfs.read_record(pid)
    try:
        is_of_container = container_id in Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return
    if record is None or not is_of_container:
        log.info("a command keeps running in its container", container=container_id)
        return
    try:
        procfs.send_signal(record, signal.SIGKILL)
    except PermissionError:
        log.warning("a command keeps running: the daemon lacks CAP_KILL", container=container_id)
