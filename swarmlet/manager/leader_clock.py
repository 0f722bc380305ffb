"""The wall clock by which a leader writes times into the store, and the record of its steps.

A step is a change of the wall clock against the monotonic one, as by NTP, `date` or a laptop's sleep. The
leader keeps to the unstepped clock until the step is stored, so no controller sees one without the other.
`store.clock_steps` then takes the step out of durations. Certificates are judged by the machine's own clock.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.store.clock_steps import STEPS_MAX
from swarmlet.store.store import Store, Transaction
from swarmlet.store.watch import ObjectChange

STEP_MIN = timedelta(seconds=2)
READING_SECONDS_MAX = 0.1
"""If reading both clocks takes longer, the process was held up, and the difference says nothing."""
PAUSE_SECONDS = 0.2
"""A step is noticed by whoever asks for the time, mostly for a change. That one is to be stored first."""

log = structlog.get_logger(__name__)


class LeaderClock:
    """A wall clock that hides each step until it is stored. On a follower it is the machine's clock."""

    def __init__(self, wall: Callable[[], datetime], monotonic: Callable[[], float]) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._store: Store | None = None
        self._zero: datetime | None = None
        """While leading: what the clock shows, without a step that is not stored, at monotonic time 0."""
        self._stepped = asyncio.Event()
        self._proposed: pb.ClockStep | None = None
        self._on_step: Callable[[], None] = lambda: None

    def now(self) -> datetime:
        """Returns the wall time, without any clock step that is not stored yet."""
        if self._store is None or self._zero is None:
            return self._wall()
        wall, elapsed = self._read()
        if abs(wall - elapsed - self._zero) >= STEP_MIN:
            self._stepped.set()
            return self._zero + elapsed
        self._zero = wall - elapsed
        return wall

    @contextmanager
    def leading(self, store: Store, *, ahead: timedelta, on_step: Callable[[], None]) -> Iterator[None]:
        """Within the block, hides clock steps until `run` has stored them.

        `ahead` is how far this clock is ahead of the former leader's, which counts as a step too.
        """
        wall, elapsed = self._read()
        self._store, self._zero, self._on_step = store, wall - elapsed - ahead, on_step
        try:
            with store.listening(self):
                yield
        finally:
            self._store = self._zero = self._proposed = None

    async def run(self) -> None:
        """Stores each step of the wall clock, until cancelled. Store errors propagate."""
        assert self._store is not None
        while True:
            self._stepped.clear()
            self.now()
            await self._stepped.wait()
            await asyncio.sleep(PAUSE_SECONDS)
            await self._store.update(partial(self._record, self._store))

    def offer(self, changes: Iterable[ObjectChange]) -> None:
        """Applies the proposed clock step as soon as it appears among the store's changes."""
        for change in changes:
            new = change.new
            if not isinstance(new, pb.Cluster) or _last_step(new) != self._proposed:
                continue
            by = timedelta(microseconds=_last_step(new).by_ns // 1000)
            self._proposed = None
            log.warning("the leader's clock was stepped", seconds=round(by.total_seconds()))
            assert self._zero is not None
            self._zero += by
            self._on_step()

    def overflow(self) -> None:
        """Does nothing: a leader's state is never replaced by a snapshot."""

    def _record(self, store: Store, tx: Transaction) -> None:
        """Appends the wall clock's step to the cluster object, unless it is below STEP_MIN."""
        cluster = tx.view.cluster()
        assert cluster is not None
        assert self._zero is not None
        wall, elapsed = self._read()
        before = self._zero + elapsed
        if abs(wall - before) < STEP_MIN:
            return
        by_ns = (wall - before) // timedelta(microseconds=1) * 1000
        total_ns = _last_step(cluster).total_ns + by_ns
        self._proposed = pb.ClockStep(index=store.applied_index, by_ns=by_ns, total_ns=total_ns)
        self._proposed.at.FromDatetime(before)
        with tx.edit(cluster) as changed:
            changed.clock_steps.append(self._proposed)
            del changed.clock_steps[:-STEPS_MAX]

    def _read(self) -> tuple[datetime, timedelta]:
        """Returns what the wall clock and the monotonic one show at one moment."""
        while True:
            elapsed_seconds = self._monotonic()
            wall = self._wall()
            if self._monotonic() - elapsed_seconds <= READING_SECONDS_MAX:
                return wall, timedelta(seconds=elapsed_seconds)


def _last_step(cluster: pb.Cluster) -> pb.ClockStep:
    return cluster.clock_steps[-1] if cluster.clock_steps else pb.ClockStep()
