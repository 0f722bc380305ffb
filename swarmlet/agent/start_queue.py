"""Limits how many containers a node creates and starts at once, and lets the most needed tasks go first.

Forty starts that share the processors all end late, and slow down everything else. In a queue, most end
early. A task holds a permit only while the engine works for it, so not during a pull or a health check.

A step may hang, as on NFS or a log server. The queue cannot know which of its waiters would hang too, so it
lets all of them pass while as many steps are overdue as it has permits.
"""

import asyncio
import heapq
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

PERMITS_MIN, PERMITS_MAX = 4, 12
"""A node has one permit for each processor, within these limits."""
HOLD_SECONDS_MAX = 5.0
"""A step that takes longer is overdue, and continues without its permit."""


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
        self._overdue: set[asyncio.Event] = set()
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
            expiry = loop.call_later(HOLD_SECONDS_MAX, self._expire, granted)
            yield
        finally:
            if expiry is not None:
                expiry.cancel()
            self._release(granted)

    def _expire(self, granted: asyncio.Event) -> None:
        self._release(granted)
        self._overdue.add(granted)

    def _release(self, granted: asyncio.Event) -> None:
        self._waiters.pop(granted, None)
        self._holders.discard(granted)
        self._overdue.discard(granted)
        asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        is_open = len(self._overdue) >= self._permits
        free = len(self._waiters) if is_open else self._permits - len(self._holders)
        for granted in heapq.nsmallest(free, self._waiters, key=lambda waiter: self._waiters[waiter]()):
            del self._waiters[granted]
            self._holders.add(granted)
            granted.set()
