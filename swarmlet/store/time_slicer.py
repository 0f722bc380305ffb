"""Time slicing: keeps iterations of the event loop short when many callers have much to compute."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from functools import partial

import structlog

SHARED_SECONDS = 0.003
"""The time budget of all computations in one loop iteration; the rest waits for the next."""

log = structlog.get_logger(__name__)


class TimeSlicer:
    """Runs the long computations of all callers piece by piece, in the order of the calls.

    An event loop runs every pending callback in one iteration, be it ten controllers or a thousand sessions,
    and handles heartbeats and elections only before the next one.
    """

    def __init__(self) -> None:
        self._pieces: deque[Callable[[], None]] = deque()

    async def run[R](self, compute: Callable[[], R]) -> R:
        """Runs `compute` in a time slice and returns its result. It may take a few milliseconds."""
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[R] = loop.create_future()

        def piece() -> None:
            if outcome.done():
                # The caller was cancelled.
                return
            try:
                outcome.set_result(compute())
            except Exception as error:
                outcome.set_exception(error)

        self.soon(piece)
        return await outcome

    def soon(self, compute: Callable[[], None]) -> None:
        """Queues a computation as `run` does, without waiting for its result. Exceptions are logged."""
        if not self._pieces:
            loop = asyncio.get_running_loop()
            loop.call_soon(self._run_slice, loop)
        # In the caller's context, which has the author of its changes: one slice serves many callers.
        self._pieces.append(partial(copy_context().run, compute))

    def _run_slice(self, loop: asyncio.AbstractEventLoop) -> None:
        end = loop.time() + SHARED_SECONDS
        while self._pieces:
            try:
                self._pieces[0]()
            except Exception:
                # The computations behind it must still run.
                log.exception("a computation failed")
            finally:
                # Only now: `soon` would begin another slice if it found the queue empty.
                self._pieces.popleft()
            if loop.time() >= end:
                break
        if self._pieces:
            loop.call_soon(self._run_slice, loop)
