"""The stream of events that users see, including recent ones from before the request.

Those of the audit log (`store.history`) are part of the swarm's state. The others, mostly of containers, are
only kept in memory. Every manager has the same events, as it applies the same changes: a client that loses
its manager continues at another one.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from itertools import takewhile

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.filters import read_filters
from swarmlet.control.streams.event_mapping import FILTERS, events_of, is_event, is_wanted, without_data
from swarmlet.store.history import Record
from swarmlet.store.store import Store
from swarmlet.store.watch import ObjectChange

CHANGES_KEPT = 1_000
EVENTS_PER_PAGE = 300
"""The number of events to build before yielding to the event loop."""
WAIT_SECONDS_MAX = 3600.0
"""The longest wait before the clock is checked again."""
MISSED = "some events are missing: more occurred than are kept"


class EventLog:
    """Buffers recent changes, and streams them as events. Implements `store.watch.Listener`."""

    def __init__(self, store: Store, *, now: Callable[[], datetime]) -> None:
        self._store = store
        self._now = now
        self._changes: deque[ObjectChange] = deque()
        self._dropped_index = 0
        """The index up to which events may be missing."""
        self._updates = asyncio.Event()
        store.listen(self)

    def offer(self, changes: Iterable[ObjectChange]) -> None:
        """Buffers the changes that cause events and are not in the audit log, and wakes the readers."""
        is_recorded = self._store.view.history.last_index == self._store.applied_index
        buffered = [
            without_data(change)
            for change in changes
            if (not is_recorded or isinstance(change.current, pb.Task)) and is_event(change)
        ]
        self._changes.extend(buffered)
        while len(self._changes) > CHANGES_KEPT:
            self._dropped_index = self._changes.popleft().index
        if buffered or is_recorded:
            self._wake_readers()

    def overflow(self) -> None:
        """Drops the buffer after changes were missed, so that readers get a warning."""
        self._changes.clear()
        self._dropped_index = self._store.applied_index
        self._wake_readers()

    async def read(self, request: pb.EventsRequest) -> AsyncGenerator[pb.EventsResponse]:
        """Yields events from `since`, `after_index` or now, until `until` or until the reader stops.

        Raises InvalidArgument for an unknown filter or an invalid time.
        """
        desired = read_filters(request.filters, FILTERS)
        since_ns = _nanoseconds(request.since) if request.HasField("since") else None
        until_ns = _nanoseconds(request.until) if request.HasField("until") else None
        is_from_start = since_ns is not None and not request.after_index
        last_index = 0 if is_from_start else request.after_index or self._store.applied_index
        while True:
            updates, history = self._updates, self._store.view.history
            is_missing = not is_from_start and last_index < max(self._dropped_index, history.dropped_index)
            records = [
                r for r in history.records_after(last_index) if _is_between(r.time_ns, since_ns, until_ns)
            ]
            if is_from_start and request.recorded_max:
                records = records[-request.recorded_max :]
            changes = self._changes_after(max(last_index, self._dropped_index))
            last_index, is_from_start = max(last_index, self._store.applied_index), False
            if is_missing:
                yield pb.EventsResponse(warnings=[MISSED])
            for page in _pages(records, changes):
                if matching_events := [
                    event
                    for event in page
                    if _is_between(event.time.ToNanoseconds(), since_ns, until_ns)
                    and is_wanted(event, desired)
                ]:
                    yield pb.EventsResponse(events=matching_events)
                await asyncio.sleep(0)
            seconds_left = None if until_ns is None else until_ns / 1e9 - self._now().timestamp()
            if seconds_left is not None and seconds_left <= 0:
                return
            if updates is self._updates:
                with suppress(TimeoutError):
                    wait_seconds = None if seconds_left is None else min(seconds_left, WAIT_SECONDS_MAX)
                    async with asyncio.timeout(wait_seconds):
                        await updates.wait()

    def _changes_after(self, index: int) -> list[ObjectChange]:
        return list(takewhile(lambda change: change.index > index, reversed(self._changes)))[::-1]

    def _wake_readers(self) -> None:
        updates, self._updates = self._updates, asyncio.Event()
        updates.set()


def _pages(records: list[Record], changes: list[ObjectChange]) -> Iterator[list[pb.Event]]:
    """Yields pages with the events of records and changes, in the order of the log.

    Those of one index are on one page.
    """
    page: list[pb.Event] = []
    recorded = (record.event() for record in records)
    buffered = (event for change in changes for event in events_of(change))
    for event in heapq.merge(recorded, buffered, key=lambda event: event.index):
        if len(page) >= EVENTS_PER_PAGE and event.index != page[-1].index:
            yield page
            page = []
        page.append(event)
    if page:
        yield page


def _nanoseconds(time: Timestamp) -> int:
    try:
        return time.ToNanoseconds()
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _is_between(time_ns: int, since_ns: int | None, until_ns: int | None) -> bool:
    return (since_ns is None or time_ns >= since_ns) and (until_ns is None or time_ns <= until_ns)
