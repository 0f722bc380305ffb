"""Limits how many containers a node creates and starts at once, and lets the most needed tasks go first.

Forty starts that share the processors all end late, and slow down everything else. In a queue, most end
early. A task holds a permit only while the engine works for it, so not during a pull or a health check.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

PERMITS_MIN, PERMITS_MAX = 4, 12
"""A node has one permit for each processor, within these limits."""
HOLD_SECONDS_MAX = 10.0
"""A step that takes longer continues without its permit. A hung NFS mount must not block other tasks."""


class StartRank(NamedTuple):
    """The task with the lowest rank gets the next permit."""

    is_additional: bool
    """Whether another replica of its service runs, or starts before it."""
    is_held: bool
    """Whether it may not start yet, as while a dependency is missing."""
    arrival: int


class StartQueue:
    """A semaphore whose waiters are served by rank. Ranks may change during the wait."""

    def __init__(self, processors: int = 1) -> None:
        self._permits = min(max(processors, PERMITS_MIN), PERMITS_MAX)
        self._holders: set[asyncio.Event] = set()
        self._waiters: dict[asyncio.Event, Callable[[], StartRank]] = {}

    @asynccontextmanager
    async def permit(self, rank: Callable[[], StartRank]) -> AsyncIterator[None]:
        """Waits for a permit, and holds it during the block, for at most HOLD_SECONDS_MAX."""
        loop, granted = asyncio.get_running_loop(), asyncio.Event()
        self._waiters[granted] = rank
        # Deferred, so that tasks which were assigned together are compared with each other.
        loop.call_soon(self._grant)
        expiry = None
        try:
            await granted.wait()
            expiry = loop.call_later(HOLD_SECONDS_MAX, self._release, granted)
            yield
        finally:
            if expiry is not None:
                expiry.cancel()
            self._release(granted)

    def _release(self, granted: asyncio.Event) -> None:
        self._waiters.pop(granted, None)
        self._holders.discard(granted)
        asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        while self._waiters and len(self._holders) < self._permits:
            granted = min(self._waiters, key=lambda waiter: self._waiters[waiter]())
            del self._waiters[granted]
            self._holders.add(granted)
            granted.set()
