"""Runs the long computations of requests off the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from swarmlet.api.errors import Unavailable

JOBS_MAX: Final = 16


class Worker:
    """Runs jobs in a single thread, since every busy thread competes with the event loop for the GIL."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="dashboard")
        self._jobs: list[Future[Any]] = []

    async def run[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Runs `work` in the thread and returns its result. Raises Unavailable if JOBS_MAX are pending."""
        # Not a counter of callers: a job continues if its page is closed.
        self._jobs = [job for job in self._jobs if not job.done()]
        if len(self._jobs) >= JOBS_MAX:
            raise Unavailable("the dashboard is busy with other requests: try again shortly")
        job = self._thread.submit(work, *arguments)
        self._jobs.append(job)
        return await asyncio.wrap_future(job)

    def stop(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
