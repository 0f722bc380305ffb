"""A set of background asyncio tasks that are cancelled when their owner stops."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any


async def cancel(*futures: asyncio.Future[Any] | None) -> None:
    """Cancels the futures and waits for them, ignoring their results and errors. None is skipped."""
    started = [future for future in futures if future is not None]
    for future in started:
        future.cancel()
    await asyncio.gather(*started, return_exceptions=True)


async def first_of(*coroutines: Coroutine[Any, Any, Any]) -> list[asyncio.Task[Any]]:
    """Runs the coroutines until one returns or raises, and cancels the others.

    Returns the tasks that ended by themselves, in the order of the arguments.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        finished_tasks, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(*tasks)
    return [task for task in tasks if task in finished_tasks]


async def run_to_completion[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs the coroutine and returns its result. If the caller is cancelled, it still waits for the end.

    For work that must be over before the next one begins, such as writing a file in a thread.
    """
    task = asyncio.ensure_future(coroutine)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            # Also when it is cancelled again.
            with suppress(asyncio.CancelledError):
                await asyncio.wait({task})
        if not task.cancelled():
            # Marks an error as retrieved: nobody wants the result any more.
            task.exception()
        raise


class TaskSet:
    """Holds references to running tasks, which asyncio alone would let be garbage-collected."""

    def __init__(self) -> None:
        self.tasks: set[asyncio.Task[Any]] = set()

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    async def run_shielded[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs the coroutine and returns its result. It continues if the caller is cancelled."""
        return await asyncio.shield(self.spawn(coroutine))

    async def cancel(self) -> None:
        await cancel(*self.tasks)
