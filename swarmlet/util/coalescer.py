"""Lets concurrent callers share one run of an action that always works on the newest state."""

import asyncio
from collections.abc import Awaitable, Callable


class Coalescer:
    """Runs an action for one caller at a time. Each waits for two runs at most, however many there are."""

    def __init__(self, action: Callable[[], Awaitable[None]]) -> None:
        self.lock = asyncio.Lock()
        """Held during each run."""
        self._action = action
        self._begun = self._finished = 0

    async def run(self) -> None:
        """Returns after a run that has begun since this call. One that raises counts for no other caller."""
        begun_before = self._begun
        async with self.lock:
            if self._finished <= begun_before:
                self._begun += 1
                await self._action()
                self._finished = self._begun
