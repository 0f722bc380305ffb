"""The stream of events that users see, including recent ones from before the request.

Every manager records the same events, as it applies the same changes: a client that loses its
manager continues at another one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import suppress
from datetime import datetime

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.event_mapping import FILTERS, events_of, is_event, is_wanted, without_data
from swarmlet.control.filters import Wanted, read_filters
from swarmlet.store.store import Store
from swarmlet.store.watch import Change

CHANGES_KEPT = 1_000
WAIT_SECONDS_MAX = 3600.0
"""The longest wait before the clock is checked again."""
MISSED = "some events are missing: more occurred than are kept"


class EventLog:
    """Implements `store.watch.Listener`."""

    def __init__(self, store: Store, *, now: Callable[[], datetime]) -> None:
        self._store = store
        self._now = now
        self._changes: deque[Change] = deque()
        self._forgotten = 0
        """The index up to which events may be missing."""
        self._updates = asyncio.Event()
        store.listen(self)

    def offer(self, changes: Iterable[Change]) -> None:
        noted = [without_data(change) for change in changes if is_event(change)]
        self._changes.extend(noted)
        while len(self._changes) > CHANGES_KEPT:
            self._forgotten = self._changes.popleft().index
        if noted:
            self._wake()

    def overflow(self) -> None:
        self._changes.clear()
        self._forgotten = self._store.applied_index
        self._wake()

    async def read(self, request: pb.EventsRequest) -> AsyncGenerator[pb.EventsResponse, None]:
        """Yields events from `since`, `after_index` or now, until `until` or until the reader stops.

        Raises InvalidArgument for an unknown filter or an invalid time.
        """
        desired = read_filters(request.filters, FILTERS)
        since_ns = _nanoseconds(request.since) if request.HasField("since") else None
        until_ns = _nanoseconds(request.until) if request.HasField("until") else None
        seen = request.after_index
        if not seen:
            seen = self._forgotten if since_ns is not None else self._store.applied_index
        while True:
            updates = self._updates
            if seen < self._forgotten:
                yield pb.EventsResponse(warnings=[MISSED])
            last = self._changes[-1].index if self._changes else 0
            events = self._since(max(seen, self._forgotten), desired)
            shown = [event for event in events if _is_between(event, since_ns, until_ns)]
            seen = max(seen, last, self._forgotten)
            if shown:
                yield pb.EventsResponse(events=shown)
            left = None if until_ns is None else until_ns / 1e9 - self._now().timestamp()
            if left is not None and left <= 0:
                return
            if updates is self._updates:
                with suppress(TimeoutError):
                    wait_seconds = None if left is None else min(left, WAIT_SECONDS_MAX)
                    await asyncio.wait_for(updates.wait(), wait_seconds)

    def _since(self, index: int, desired: Wanted) -> list[pb.Event]:
        newer: list[Change] = []
        for change in reversed(self._changes):
            if change.index <= index:
                break
            newer.append(change)
        return [e for change in reversed(newer) for e in events_of(change) if is_wanted(e, desired)]

    def _wake(self) -> None:
        updates, self._updates = self._updates, asyncio.Event()
        updates.set()


def _nanoseconds(time: Timestamp) -> int:
    try:
        return time.ToNanoseconds()
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _is_between(event: pb.Event, since_ns: int | None, until_ns: int | None) -> bool:
    time_ns = event.time.ToNanoseconds()
    return (since_ns is None or time_ns >= since_ns) and (until_ns is None or time_ns <= until_ns)
