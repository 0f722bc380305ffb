"""Blocking calls of a simulated process: they take simulated time, and end with the process."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from swarmlet.raft.worker import Worker


class SimulatedThread(Worker):
    def __init__(self, in_thread: Callable[[Callable[[], object]], Awaitable[Any]]) -> None:
        self._in_thread = in_thread
        self._tasks: set[asyncio.Future[Any]] = set()

    async def run[R](self, call: Callable[[], R]) -> R:
        done: R = await self._in_thread(call)
        return done

    def begin(self, call: Callable[[], object], then: Callable[[BaseException | None], None]) -> None:
        def ended(task: asyncio.Future[Any]) -> None:
            self._tasks.discard(task)
            if not task.cancelled():
                then(task.exception())

        task = asyncio.ensure_future(self._in_thread(call))
        self._tasks.add(task)
        task.add_done_callback(ended)

    async def stop(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
