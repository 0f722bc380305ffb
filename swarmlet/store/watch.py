"""Watches: deliver changes to readers in commit order and without gaps.

A watcher that falls too far behind does not hold up others: its next read raises WatchOverflow, and it has to
read the view again.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.store.tables import StoredObject

QUEUE_CHANGES_MAX = 10_000


@dataclass(frozen=True, slots=True)
class ObjectChange:
    """One object's change. `old` is None for a create, `new` for a delete."""

    kind: pb.ChangeKind.ValueType
    index: int
    old: StoredObject | None
    new: StoredObject | None
    time: Timestamp = field(default_factory=Timestamp)
    """The change's time, by the clock of the manager that proposed it; the same on every manager."""
    current: StoredObject = field(init=False, repr=False, compare=False)
    """The object as it is, or as it last was. Every listener reads it."""

    def __post_init__(self) -> None:
        value = self.new if self.new is not None else self.old
        if value is None:
            raise ValueError("a change without an object")
        object.__setattr__(self, "current", value)

    def differs(self, facts: Callable[[Any], object]) -> bool:
        """Whether the change alters `facts(object)`. A missing object counts as None."""
        old = None if self.old is None else facts(self.old)
        return old != (None if self.new is None else facts(self.new))


type ChangeFilter = Callable[[ObjectChange], bool]


class Listener(Protocol):
    """Receives changes synchronously, while they are applied. It must not block."""

    def offer(self, changes: Iterable[ObjectChange]) -> None:
        """Receives the changes of one transaction. If this raises, `overflow` is called."""

    def overflow(self) -> None:
        """Tells the listener that changes were left out, so that it must read the view again."""


class WatchOverflow(Exception):
    """Changes were dropped: read the view again."""


class Watcher:
    """One reader's queue; made by `Store.watching`, read by one task."""

    def __init__(self, desired: ChangeFilter | None) -> None:
        self._wanted = desired
        self._pending: list[ObjectChange] = []
        self._overflowed = False
        self._ready = asyncio.Event()

    async def next(self) -> list[ObjectChange]:
        """All changes since the last call, at least one. Raises WatchOverflow once after a loss."""
        await self._ready.wait()
        self._ready.clear()
        if self._overflowed:
            self._overflowed = False
            self._pending.clear()
            raise WatchOverflow
        changes, self._pending = self._pending, []
        return changes

    async def changed(self, timeout_seconds: float | None = None) -> None:
        """Waits for a change or the timeout, for readers that reread the view in either case."""
        with suppress(WatchOverflow, TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await self.next()

    def offer(self, changes: Iterable[ObjectChange]) -> None:
        """Queues the changes that pass the filter, or overflows if too many are queued."""
        if self._overflowed:
            return
        self._pending.extend(filter(self._wanted, changes))
        if len(self._pending) > QUEUE_CHANGES_MAX:
            self.overflow()
        elif self._pending:
            self._ready.set()

    def overflow(self) -> None:
        """Drops the queued changes, and queues no more until the reader has got WatchOverflow."""
        self._overflowed = True
        self._pending.clear()
        self._ready.set()
