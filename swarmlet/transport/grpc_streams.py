"""Helpers for gRPC streams that stop the producer of the messages when the call ends.

If a stub is given an asynchronous iterator, gRPC never closes it, and keeps waiting for it after the call has
ended.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio

from swarmlet.util.task_set import cancel

_FAILED_WRITE = "Internal error from Core"
"""The status details that gRPC gives for a failed write, and for nothing else."""


@asynccontextmanager
async def sending(call: Any, messages: AsyncIterator[Any]) -> AsyncGenerator[None]:
    """Writes the messages to the call in the background, and cancels the call when the block ends."""
    async with in_background(call, _write_all(call, messages)):
        yield


@asynccontextmanager
async def in_background(call: Any, work: Coroutine[Any, Any, None]) -> AsyncGenerator[None]:
    """Runs `work` in the background until the block ends; when the work fails, so does the call."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda done: done.cancelled() or (done.exception() and call.cancel()))
    try:
        yield
    finally:
        call.cancel()
        await cancel(task)


async def _write_all(call: Any, messages: AsyncIterator[Any]) -> None:
    async for message in messages:
        await call.write(message)
    await call.done_writing()


class CallStatus:
    """Captures the status with which the server ends a call that the client still writes to.

    gRPC overwrites that status with the failure of a later write, or reports that failure first.
    """

    def __init__(self, call: Any) -> None:
        self._call = call
        self._first: grpc.aio.AioRpcError | None = None
        call.add_done_callback(self._capture_status)

    async def error(self) -> grpc.aio.AioRpcError | None:
        """Returns the call's error, or None for a success. Ask only when the call is done."""
        status = self._first or await self._current_status()
        while status.code() is grpc.StatusCode.INTERNAL and status.details() == _FAILED_WRITE:
            await asyncio.sleep(0)
            status = await self._current_status()
        return None if status.code() is grpc.StatusCode.OK else status

    def _capture_status(self, _call: object) -> None:
        # Read synchronously: the status is already there, and a failed write may soon overwrite it.
        try:
            self._current_status().send(None)
        except StopIteration as status_attribute:
            self._first = status_attribute.value

    async def _current_status(self) -> grpc.aio.AioRpcError:
        call = self._call
        return grpc.aio.AioRpcError(
            await call.code(),
            grpc.aio.Metadata(),
            await call.trailing_metadata(),
            await call.details(),
            await call.debug_error_string(),
        )


def raise_if_cancelled() -> None:
    """Re-raises the CancelledError being handled, but only if it is meant for this task.

    gRPC raises the same for a call that another task of the session cancelled, as it does for both when a
    reader and a writer wake too late at the same moment.
    """
    task = asyncio.current_task()
    if task is None or task.cancelling():
        raise
