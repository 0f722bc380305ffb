"""A timer that ticks while a manager waits for a slow journal sync.

Used by `node` only, on its loop. One timer serves any number of syncs: most are so
short that setting a timer for each would take a good part of their time.
"""

import asyncio
from collections.abc import Callable


class SyncWatch:
    """Calls `tick` every `seconds` during a sync, with the sync's number and how long it has taken so far."""

    def __init__(
        self, seconds: float, *, clock: Callable[[], float], tick: Callable[[int, float], None]
    ) -> None:
        self.seconds = seconds
        self._clock = clock
        self._tick = tick
        self._loop = asyncio.get_running_loop()
        self._number = 0
        self._began: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def sync_begins(self) -> None:
        self._number += 1
        self._began = self._clock()
        if self._timer is None:
            self._timer = self._loop.call_later(self.seconds, self._poll)

    def sync_ends(self) -> None:
        self._began = None

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _poll(self) -> None:
        """Calls `tick` if the current sync has lasted a full period, and rearms the timer."""
        self._timer = None
        if self._began is None:
            return
        elapsed = self._clock() - self._began
        if elapsed < self.seconds:
            self._timer = self._loop.call_later(self.seconds - elapsed, self._poll)
            return
        self._timer = self._loop.call_later(self.seconds, self._poll)
        self._tick(self._number, elapsed)
