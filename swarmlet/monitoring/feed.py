"""One view of the cluster for all open tabs: first everything, then the changes.

Runs while any tab is open. Changes are sent as numbered frames, of which the last ones are kept: a
tab only remembers its last number. A tab that is too far behind, because its browser slept or reads
slowly, gets a new snapshot, so that nothing ever waits for it.
"""

import asyncio
import random
import time
import zlib
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.monitoring.problems.detection import Problem
from swarmlet.monitoring.quorum_status import STALE, read_quorum_status
from swarmlet.monitoring.rows import ROWS
from swarmlet.monitoring.shared_poller import SharedPoller
from swarmlet.monitoring.view_model import ViewModel

if TYPE_CHECKING:
    from swarmlet.control.serving.frontend import Node

FRAMES_KEPT: Final = 200
COMBINED_SECONDS: Final = 0.02
"""Changes within this time are combined into one frame."""
PAUSE_SECONDS_MAX: Final = 0.25
PAUSE_SHARE: Final = 15
"""The pause after a frame, as a multiple of its processor time: under load there are fewer frames."""
POLL_SECONDS: Final = 1.0
"""The pause between looks at the group of managers, and at problems that only show after a while."""
_RETRY_SECONDS: Final = 1.0
LINGER_SECONDS: Final = 10.0
EVENTS_AT_ONCE: Final = 25
SERVICES_AT_ONCE: Final = 10
"""How many are handled before other work gets a turn on the event loop: some 3 ms."""
PACKED_FROM_BYTES: Final = 16 * 1024

EVERYTHING: Final = pb.WatchRequest(kinds=(*ROWS, "cluster", "work"))

log = structlog.get_logger(__name__)

type Frame = str | bytes
"""JSON, compressed (deflate) if it is long."""


class Feed(SharedPoller):
    """Streams the cluster's view as frames. Call `frames` for each browser tab. Not thread-safe."""

    def __init__(self, node: Node) -> None:
        super().__init__(LINGER_SECONDS)
        self._node = node
        self._view_model = ViewModel()
        self._era = ""
        """Changes with every snapshot of the cluster: numbers of another era mean nothing."""
        self._frames: deque[Frame] = deque(maxlen=FRAMES_KEPT)
        self._number = 0
        """Of the last frame."""
        self._snapshot: tuple[str, Frame] | None = None
        """The latest frame with the whole view, after its mark."""
        self._updates = asyncio.Event()
        self._changed = asyncio.Event()
        self._is_loading = True
        """Whether the snapshot of the cluster is incomplete: a large one comes in several parts."""

    @property
    def problems(self) -> list[Problem] | None:
        """The current problems, inside a `wanted` block; None until the cluster has been read."""
        return self._view_model.problems if self._era else None

    async def frames(self, last_mark: str = "") -> AsyncGenerator[Frame]:
        """Yields the frames after `last_mark`, the mark of the reader's last frame; or first everything."""
        era, _, text = last_mark.partition(".")
        number = int(text) if text.isdecimal() and len(text) < 19 else 0
        with self.wanted():
            while True:
                if not self._era or (era == self._era and number == self._number):
                    await self._updates.wait()
                elif era != self._era or not 0 < self._number - number <= len(self._frames):
                    era, number = self._era, self._number
                    yield await self._snapshot_frame()
                else:
                    number += 1
                    yield self._frames[len(self._frames) - 1 - (self._number - number)]

    async def _snapshot_frame(self) -> Frame:
        """Returns a frame with the whole view, cached until the next change."""
        if self._snapshot is None or self._snapshot[0] != self.mark:
            text = self._with_mark(self._view_model.snapshot())
            # Several that come at once share it.
            self._snapshot = self.mark, await asyncio.to_thread(packed, text)
        return self._snapshot[1]

    @property
    def mark(self) -> str:
        """The era and the number of the last frame: the position at which a reader resumes."""
        return f"{self._era}.{self._number}"

    def _with_mark(self, message: str) -> str:
        """Wraps JSON members in an object, together with the current mark."""
        return f'{{"mark":"{self.mark}",{message}}}'

    def _forget(self) -> None:
        """Discards the view and all frames."""
        self._era, self._snapshot = "", None
        self._view_model, self._is_loading = ViewModel(), True
        self._frames.clear()

    async def _run(self) -> None:
        """Watches the cluster, polls the quorum and publishes frames. Restarts all three on errors."""
        while True:
            try:
                async with asyncio.TaskGroup() as group:
                    for coroutine in (self._watch(), self._poll_quorum_status(), self._publish_frames()):
                        group.create_task(coroutine)
            except* Exception:
                log.exception("the dashboard's view of the cluster failed")
            await asyncio.sleep(_RETRY_SECONDS)

    async def _watch(self) -> None:
        """Watches the whole cluster in this manager's own state, which also works without a quorum."""
        while True:
            try:
                async with aclosing(self._node.control(STALE).watch(EVERYTHING)) as responses:
                    async for response in responses:
                        if response.snapshot:
                            self._view_model, self._era = ViewModel(self._view_model.standing), ""
                            self._is_loading = True
                        await apply_in_slices(self._view_model, response)
                        self._is_loading &= response.continues
                        self._changed.set()
            except SwarmletError as error:
                log.debug("the dashboard cannot watch the cluster", reason=error.message)
                self._is_loading = False
            await asyncio.sleep(_RETRY_SECONDS)

    async def _poll_quorum_status(self) -> None:
        while True:
            self._view_model.set_quorum_status(
                await read_quorum_status(self._node, self._view_model.standing)
            )
            self._changed.set()
            await asyncio.sleep(POLL_SECONDS)

    async def _publish_frames(self) -> None:
        """Batches the view's changes into frames and wakes the readers, less often under load."""
        last_full_check = 0.0
        while True:
            await self._changed.wait()
            await asyncio.sleep(COMBINED_SECONDS)
            self._changed.clear()
            view_model, now, cpu_before = self._view_model, time.monotonic(), time.thread_time()
            if self._is_loading:
                # A part of the cluster would show problems that are none, and miss others.
                continue
            if now - last_full_check >= POLL_SECONDS or not self._era:
                last_full_check = now
                await evaluate_in_slices(view_model, time.time())
                if view_model is not self._view_model:
                    continue
            message = view_model.changes(time.time())
            if not self._era:
                # The first frame of a new era: every reader needs a snapshot.
                self._era, self._number = f"{random.getrandbits(48):x}", 0
                self._frames.clear()
                self._wake_readers()
            elif message:
                self._number += 1
                self._frames.append(packed(self._with_mark(message)))
                self._wake_readers()
            # Tabs are written to meanwhile.
            await asyncio.sleep(0)
            await asyncio.sleep(min(PAUSE_SECONDS_MAX, PAUSE_SHARE * (time.thread_time() - cpu_before)))

    def _wake_readers(self) -> None:
        updates, self._updates = self._updates, asyncio.Event()
        updates.set()


async def apply_in_slices(view_model: ViewModel, response: pb.WatchResponse) -> None:
    """Applies the events, and lets other work run in between."""
    for start in range(0, len(response.events), EVENTS_AT_ONCE):
        view_model.apply(response.events[start : start + EVENTS_AT_ONCE])
        await asyncio.sleep(0)


async def evaluate_in_slices(view_model: ViewModel, now: float) -> None:
    """Evaluates all services, and lets other work run in between."""
    for number, _ in enumerate(view_model.evaluate(now), start=1):
        if number % SERVICES_AT_ONCE == 0:
            await asyncio.sleep(0)


def packed(text: str) -> Frame:
    """Compresses a frame once for all tabs, which decompress it themselves."""
    if len(text) < PACKED_FROM_BYTES:
        return text
    return zlib.compress(text.encode(), 1)
