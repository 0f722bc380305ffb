"""restic gets the end of a dump only if the backup command has succeeded and printed something."""

from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.backups.dump_pipe import ERROR_BYTES_MAX, pipe_dump
from swarmlet.backups.restic import frames

OUT, ERR = pb.LOG_STREAM_STDOUT, pb.LOG_STREAM_STDERR


async def piped(*outputs, exit_code=0):
    """Returns what is written to restic for a command with this output."""
    command = AsyncMock(**{"read.side_effect": [*outputs, None], "exit_code.return_value": exit_code})
    machine = Mock(controller=Mock(execute=AsyncMock(return_value=command)))
    restic = AsyncMock()

    await pipe_dump(machine.controller, pb.ExecSpec(), restic)

    command.close.assert_awaited_once()
    return [call.args[0] for call in restic.write.await_args_list]


async def test_a_dump_is_streamed_in_frames_without_its_warnings(monkeypatch):
    monkeypatch.setattr(frames, "FRAME_BYTES", 4)

    written = await piped((OUT, b"ab"), (ERR, b"notice"), (OUT, b"cd"), (OUT, b"efghi"), (OUT, b"j"))

    assert written == [b"4\nabcd", b"5\nefghi", b"1\nj" + frames.END]


@pytest.mark.parametrize(
    ("outputs", "exit_code", "reason"),
    [
        ([(OUT, b"half"), (ERR, b"no such "), (ERR, b"role\n")], 2, b"exited with status 2: no such role\n"),
        ([(ERR, b"early" + b"x" * ERROR_BYTES_MAX)], 1, b"status 1: " + b"x" * ERROR_BYTES_MAX + b"\n"),
        ([], 1, b"it gave no reason"),
        ([(ERR, b"wrote dump.sql")], 0, b"printed nothing"),
        ([(OUT, b"half"), Unavailable("the engine is gone")], 0, b"could not run: the engine is gone"),
    ],
)
async def test_a_failed_dump_ends_with_its_reason(outputs, exit_code, reason):
    (written,) = await piped(*outputs, exit_code=exit_code)

    assert written.startswith(b"the backup command") and reason in written


async def test_a_dump_fails_if_its_task_is_no_longer_on_the_node():
    restic = AsyncMock()

    await pipe_dump(None, pb.ExecSpec(), restic)

    assert b"its task is not on the node any more" in restic.write.await_args.args[0]
