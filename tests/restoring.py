"""Restores the small state machines of tests: collects a snapshot's bytes and applies them at once."""

from __future__ import annotations

from collections.abc import Callable


class Whole:
    """Implements `raft.consensus.Restoring`: `take_up` is given all of it at the end."""

    def __init__(self, take_up: Callable[[bytes], None]) -> None:
        self._take_up = take_up
        self._data = b""

    def feed(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        self._take_up(self._data)

    def free_some(self) -> bool:
        return False
