"""A background poller that all open tabs share, and that runs only while there are any."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.util.task_set import cancel


class SharedPoller:
    """Runs `_run` inside of `wanted` blocks, and `linger_seconds` after the last: the next page is quick."""

    def __init__(self, linger_seconds: float) -> None:
        self._linger_seconds = linger_seconds
        self._users = 0
        self._work: asyncio.Task[None] | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    @contextmanager
    def wanted(self) -> Iterator[None]:
        """Keeps the poller running during the block, and starts it if necessary."""
        self._users += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        if self._work is None:
            self._work = asyncio.create_task(self._run(), name=f"dashboard {type(self).__name__}")
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                self._idle_timer = asyncio.get_running_loop().call_later(
                    self._linger_seconds, self._stop_idle
                )

    async def stop(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        await cancel(self._work)

    def _stop_idle(self) -> None:
        """Cancels the polling task and drops its cached state, once nobody has wanted it for a while."""
        if self._work is not None:
            self._work.cancel()
        self._work = None
        self._forget()

    async def _run(self) -> None:
        raise NotImplementedError

    def _forget(self) -> None:
        """Hook that drops cached state when the poller stops, since that would be stale at the next start."""
