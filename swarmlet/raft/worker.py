"""One thread for blocking calls of an event loop, one after the other.

Used by `node` for every sync of the journal, so a call costs two wake-ups and nothing
else: concurrent.futures costs several times that.
"""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

type _Job = tuple[Callable[[], object], Callable[[Any, BaseException | None], None]]


class Worker:
    """A thread that runs blocking calls in order. Create it on the event loop that uses it."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run_jobs, name=name, daemon=True)
        self._thread.start()

    async def run[R](self, call: Callable[[], R]) -> R:
        """Runs `call` in the thread and returns its result. Cancelling the wait does not cancel the call."""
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
        """Waits for the queued calls and their callbacks, and ends the thread. Queue no call afterwards."""
        self._jobs.put(None)
        await asyncio.to_thread(self._thread.join)
        # The last callbacks are scheduled by now, but a join that is over at once has not yielded to them.
        await asyncio.sleep(0)

    def _run_jobs(self) -> None:
        while (job := self._jobs.get()) is not None:
            call, callback = job
            try:
                outcome: tuple[object, BaseException | None] = call(), None
            except BaseException as error:
                outcome = None, error
            try:
                self._loop.call_soon_threadsafe(callback, *outcome)
            except RuntimeError:
                # The loop was closed meanwhile: no caller waits any more.
                continue
