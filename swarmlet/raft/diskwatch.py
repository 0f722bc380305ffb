"""Notices that the disk hangs, without an error, while the journal is written.

Used by `node` only, on its loop. One timer serves any number of writes: they are so
short that setting a timer for each would take a good part of their time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class DiskWatch:
    """Calls `hangs` once for a write that takes `seconds` or longer. `clock` is in seconds too."""

    def __init__(self, seconds: float, *, clock: Callable[[], float], hangs: Callable[[], None]) -> None:
        self.seconds = seconds
        self._clock = clock
        self._hangs = hangs
        self._loop = asyncio.get_running_loop()
        self._began: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.is_hanging = False

    def write_begins(self) -> None:
        self._began = self._clock()
        if self._timer is None:
            self._timer = self._loop.call_later(self.seconds, self._poll)

    def write_ends(self) -> None:
        self._began = None
        self.is_hanging = False

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _poll(self) -> None:
        self._timer = None
        if self._began is None:
            return
        left = self._began + self.seconds - self._clock()
        if left > 0:
            self._timer = self._loop.call_later(left, self._poll)
        else:
            self.is_hanging = True
            self._hangs()
