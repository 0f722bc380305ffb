"""Executing commands in tasks of the process runtime."""

import asyncio
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.runtime import procfs
from swarmlet.runtime.base import Execution, TaskFailed
from swarmlet.runtime.process import execution as process_execution
from tests.unit.runtime.builders import eventually, make_task
from tests.unit.runtime.processes import Daemon, started


async def said(execution: Execution) -> tuple[bytes, int]:
    """All that a command wrote, and its exit code."""
    written = b""
    while (chunk := await execution.read()) is not None:
        written += chunk[1]
    return written, await execution.exit_code()


async def test_command_runs_with_the_environment_of_its_task(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60", env=["COLOR=red"]))

    execution = await controller.execute(
        pb.ExecSpec(
            command=["sh", "-c", "read word; echo $COLOR $SIZE $word; exit 7"], env=["SIZE=big"], stdin=True
        )
    )
    await execution.write(b"dear\n")
    outcome = await said(execution)
    await execution.close()

    assert outcome == (b"red big dear\n", 7)


async def test_a_command_with_a_terminal_gets_its_window_size_and_can_be_interrupted(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))

    spec = pb.ExecSpec(command=["sh", "-c", "stty size; cat"], tty=True, stdin=True)
    spec.size.rows, spec.size.columns = 33, 77
    execution = await controller.execute(spec)
    # The terminal repeats it, and so does cat: only then is it there to be interrupted.
    await execution.write(b"word\n")
    written = b""
    while written.count(b"word\r\n") < 2:
        stream, data = await execution.read() or (None, b"")
        assert stream == pb.LOG_STREAM_STDOUT, written
        written += data
    await execution.write(b"\x03")
    _, exit_code = await said(execution)
    await execution.close()

    assert b"33 77\r\n" in written
    assert exit_code == 130


async def test_closing_an_exec_kills_the_command_and_its_children(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))
    execution = await controller.execute(
        pb.ExecSpec(command=["sh", "-c", "sleep 61 & echo $!; echo $$; exec sleep 62"])
    )
    written = b""
    while written.count(b"\n") < 2:
        chunk = await execution.read()
        assert chunk is not None
        written += chunk[1]

    await execution.close()

    async def are_gone() -> bool:
        return not {int(pid) for pid in written.split()} & {r.pid for r in procfs.living_processes()}

    await eventually(are_gone)


async def test_command_that_is_cancelled_while_it_starts_is_killed(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))
    loop, start = asyncio.get_running_loop(), process_execution._start
    spawned, given_up = asyncio.Event(), threading.Event()
    processes: list[subprocess.Popen[bytes]] = []

    def start_slowly(*arguments: Any) -> Any:
        begun = start(*arguments)
        processes.append(begun.process)
        loop.call_soon_threadsafe(spawned.set)
        given_up.wait()
        return begun

    monkeypatch.setattr(process_execution, "_start", start_slowly)
    starting = asyncio.create_task(controller.execute(pb.ExecSpec(command=["sleep", "61"])))
    await spawned.wait()
    starting.cancel()
    loop.call_later(0.01, given_up.set)
    await asyncio.wait([starting])

    assert starting.cancelled()
    assert processes[0].poll() == -signal.SIGKILL


async def test_command_ends_with_its_task(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))
    execution = await controller.execute(pb.ExecSpec(command=["sleep", "61"]))

    await controller.terminate()

    assert await said(execution) == (b"", 137)
    await execution.close()


async def test_a_detached_command_runs_in_the_background_and_ends_with_its_task(
    daemon: Daemon, tmp_path: Path
) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))
    note = tmp_path / "pid"

    script = f"echo $$ >{note}.new; mv {note}.new {note}; exec sleep 61"
    await controller.execute_detached(pb.ExecSpec(command=["sh", "-c", script], detach=True))

    async def is_there() -> bool:
        return note.exists()

    async def is_gone() -> bool:
        return int(note.read_text()) not in {record.pid for record in procfs.living_processes()}

    await eventually(is_there)
    assert not await is_gone()
    await controller.terminate()
    await eventually(is_gone)


async def test_a_missing_command_is_reported_with_a_shells_exit_code(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sleep", "60"))

    with pytest.raises(TaskFailed, match="executable file not found") as raised:
        await controller.execute(pb.ExecSpec(command=["no-such-program"]))

    assert raised.value.exit_code == 127
