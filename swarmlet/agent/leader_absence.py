"""Tracks for how long the node has been without a leader, for the parts of the agent that then act alone."""

import asyncio
from typing import Final

ELECTION_SECONDS: Final = 1.0
"""Most elections are over after this time without a session."""


class LeaderAbsence:
    """Lasts from the end of a session to the next one's first assignments. Nothing is polled."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._has_begun = asyncio.Event()
        self._has_ended = asyncio.Event()
        self._has_ended.set()

    @property
    def is_ongoing(self) -> bool:
        return not self._has_ended.is_set()

    def presume(self) -> None:
        """Begins an absence whose time does not count until `begin`: no session has been tried yet."""
        self._has_ended.clear()

    def begin(self) -> None:
        """Begins an absence, unless one is ongoing."""
        if self._since is None:
            self._since = asyncio.get_running_loop().time()
        self._has_ended.clear()
        self._has_begun.set()

    def end(self) -> None:
        self._since = None
        self._has_begun.clear()
        self._has_ended.set()

    async def until_ended(self) -> None:
        await self._has_ended.wait()

    async def until_lasted(self, seconds: float) -> None:
        """Waits until one absence has lasted for so long."""
        loop = asyncio.get_running_loop()
        while True:
            await self._has_begun.wait()
            if (since := self._since) is not None:
                await asyncio.sleep(since + seconds - loop.time())
                if self._since == since:
                    return
