"""Pipes the output of a service's backup command into restic, within the node. See `ExecInput.pipe_from`."""

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.backups.restic import frames
from swarmlet.runtime.base import Execution, TaskController, TaskFailed
from swarmlet.util.task_set import run_to_completion

ERROR_BYTES_MAX = 300


async def pipe_dump(source: TaskController | None, spec: pb.ExecSpec, restic: Execution) -> None:
    """Runs the backup command in its task, and streams the output to restic as frames.

    The last frame says whether the command has succeeded.
    """
    try:
        if source is None:
            raise TaskFailed("its task is not on the node any more")
        command = await source.execute(spec)
        try:
            await restic.write(await _copy(command, restic))
        finally:
            await run_to_completion(command.close())
    except (SwarmletError, TaskFailed) as error:
        await restic.write(frames.failure(f"the backup command could not run: {error}"))


async def _copy(command: Execution, restic: Execution) -> bytes:
    """Streams the command's stdout to restic as frames, and returns the final bytes for the caller to send.

    They are the remaining output and the end marker, or a failure frame if the command failed or printed
    nothing.
    """
    pending, errors, is_empty = bytearray(), b"", True
    while (output := await command.read()) is not None:
        stream, data = output
        if stream == pb.LOG_STREAM_STDERR:
            errors = (errors + data)[-ERROR_BYTES_MAX:]
            continue
        is_empty = False
        pending += data
        if len(pending) >= frames.FRAME_BYTES:
            await restic.write(frames.frame(pending))
            pending.clear()
    if exit_code := await command.exit_code():
        reason = errors.decode(errors="replace").strip() or "it gave no reason"
        return frames.failure(f"the backup command exited with status {exit_code}: {reason}")
    if is_empty:
        return frames.failure("the backup command printed nothing: it must write the dump to its output")
    return frames.frame(pending) + frames.END
