"""A background poller that all open tabs share, and that runs only while there are any."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.util.task_set import cancel


class SharedPoller:
    """Runs `_run` inside of `wanted` blocks, and `linger_seconds` after the last: the next page is quick."""

    def __init__(self, linger_seconds: float) -> None:
        self._linger_seconds = linger_seconds
        self._wanting = 0
        self._work: asyncio.Task[None] | None = None
        self._end: asyncio.TimerHandle | None = None

    @contextmanager
    def wanted(self) -> Iterator[None]:
        self._wanting += 1
        if self._end is not None:
            self._end.cancel()
            self._end = None
        if self._work is None:
            self._work = asyncio.create_task(self._run(), name=f"dashboard {type(self).__name__}")
        try:
            yield
        finally:
            self._wanting -= 1
            if not self._wanting:
                self._end = asyncio.get_running_loop().call_later(self._linger_seconds, self._rest)

    async def stop(self) -> None:
        if self._end is not None:
            self._end.cancel()
        await cancel(self._work)

    def _rest(self) -> None:
        if self._work is not None:
            self._work.cancel()
        self._work = None
        self._forget()

    async def _run(self) -> None:
        raise NotImplementedError

    def _forget(self) -> None:
        """Drops what is old when it runs again."""
