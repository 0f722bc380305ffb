"""One thread for blocking calls of an event loop, one after the other.

Used by `node` for every sync of the journal, so a call costs two wake-ups and nothing
else: concurrent.futures costs several times that.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, TypeVar

R = TypeVar("R")
_Job = tuple[Callable[[], object], Callable[[Any, BaseException | None], None]]


class Worker:
    """Made on the event loop that it works for."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    async def run(self, call: Callable[[], R]) -> R:
        """What `call` returns or raises. It is finished even when the waiting for it is cancelled."""
        done: asyncio.Future[R] = self._loop.create_future()

        def resolve(result: R, error: BaseException | None) -> None:
            if done.done():
                return
            if error is None:
                done.set_result(result)
            else:
                done.set_exception(error)

        self._jobs.put((call, resolve))
        return await done

    def begin(self, call: Callable[[], object], then: Callable[[BaseException | None], None]) -> None:
        """Queues `call` for the thread.

        `then` is called on the loop when it has ended, with what it raised.
        """
        self._jobs.put((call, lambda _, error: then(error)))

    async def stop(self) -> None:
        """Returns when everything asked for is done; nothing may be asked for afterwards."""
        self._jobs.put(None)
        await asyncio.to_thread(self._thread.join)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            call, tell = job
            try:
                outcome: tuple[object, BaseException | None] = call(), None
            except BaseException as error:
                outcome = None, error
            try:
                self._loop.call_soon_threadsafe(tell, *outcome)
            except RuntimeError:
                # The loop was closed meanwhile: no caller waits any more.
                continue
