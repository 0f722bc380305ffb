"""Restores the small state machines of tests: collects a snapshot's bytes and applies them at once."""

from collections.abc import Callable


class Whole:
    """Implements `raft.consensus.Restoring`: buffers the snapshot and passes it to `install_state`."""

    def __init__(self, install_state: Callable[[bytes], None]) -> None:
        self._install = install_state
        self._data = b""

    def feed(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        self._install(self._data)

    def free_some(self) -> bool:
        return False
