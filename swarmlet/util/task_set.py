"""A set of background asyncio tasks that are cancelled when their owner stops."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


async def cancel(*works: asyncio.Future[Any] | None) -> None:
    """Returns when all have ended, however they do. None: nothing to cancel."""
    begun = [work for work in works if work is not None]
    for work in begun:
        work.cancel()
    await asyncio.gather(*begun, return_exceptions=True)


async def first_of(*works: Coroutine[Any, Any, Any]) -> list[asyncio.Task[Any]]:
    """Returns when one of the works has ended, however it did; cancels the others.

    Returns what has ended by itself, in the order of the arguments.
    """
    tasks = [asyncio.create_task(work) for work in works]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(*tasks)
    return [task for task in tasks if task in ended]


async def run_to_completion(work: Coroutine[Any, Any, T]) -> T:
    """Runs the work and returns its result. If the caller is cancelled, it still waits for the end.

    For work that must be over before the next one begins, such as writing a file in a thread.
    """
    working = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        while not working.done():
            # Also when it is cancelled again.
            with suppress(asyncio.CancelledError):
                await asyncio.wait({working})
        raise


class TaskSet:
    """Keeps the tasks that are at work; asyncio alone would let them be collected as garbage."""

    def __init__(self) -> None:
        self.tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    async def run_shielded(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs the work and returns its result. The work goes on if the caller is cancelled."""
        return await asyncio.shield(self.spawn(work))

    async def cancel(self) -> None:
        await cancel(*self.tasks)
