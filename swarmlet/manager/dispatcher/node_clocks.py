"""Compares the nodes' clocks with the leader's, and stores the differences for the list of problems.

An agent reports its time in its hello, and again after its clock was set. Between reports, the leader
extrapolates that time with its own monotonic clock.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.store.store import Store, Transaction

OFFSET_SECONDS_MIN = 60
"""A smaller offset is harmless, and may only be a message's latency."""
CHANGE_SECONDS_MIN = 10
OFFSET_SECONDS_MAX = 2**40
SETTLE_SECONDS = 3.0
"""The delay before comparing: clocks are often set together, and each node reports at its next heartbeat."""


class NodeClocks:
    def __init__(self, store: Store, *, now: Callable[[], datetime]) -> None:
        self._store = store
        self._now = now
        self._zeros: dict[str, float] = {}
        """By node: what its clock shows at the event loop's time 0, in seconds since 1970."""
        self._wake = asyncio.Event()

    def note(self, node_id: str, node_time: Timestamp) -> None:
        """Records what a node's clock shows now."""
        self._zeros[node_id] = node_time.seconds - asyncio.get_running_loop().time()
        self._wake.set()

    async def run(self) -> None:
        """Stores the offsets of the nodes' clocks from the leader's, until cancelled.

        If the leader's clock is set, its own agent reports that.
        """
        try:
            while True:
                await self._wake.wait()
                # Reading `LeaderClock` makes it detect a clock step, which it applies during the sleep.
                self._now()
                await asyncio.sleep(SETTLE_SECONDS)
                self._wake.clear()
                with suppress(SwarmletError):
                    await self._store.batch(partial(_store_offset, *change) for change in self._changes())
                # A difference may also end when the leader stores a step of its own clock.
                if self._changes() or any(
                    node.status.clock_offset_seconds for node in self._store.view.nodes
                ):
                    self._wake.set()
        finally:
            self._zeros.clear()

    def _changes(self) -> list[tuple[str, int]]:
        """Returns the nodes whose stored clock offset is outdated, each with its current offset."""
        own_zero = self._now().timestamp() - asyncio.get_running_loop().time()
        changes = []
        for node_id, zero in list(self._zeros.items()):
            node = self._store.view.nodes.get(node_id)
            if node is None:
                del self._zeros[node_id]
                continue
            stored = node.status.clock_offset_seconds
            offset = max(-OFFSET_SECONDS_MAX, min(round(zero - own_zero), OFFSET_SECONDS_MAX))
            # Compare with the stored offset, so that a clock near the threshold does not flap.
            if abs(offset - stored) >= (CHANGE_SECONDS_MIN if stored else OFFSET_SECONDS_MIN):
                changes.append((node_id, offset if abs(offset) >= OFFSET_SECONDS_MIN else 0))
        return changes


def _store_offset(node_id: str, offset_seconds: int, transaction: Transaction) -> None:
    """Stores in the node's status how far its clock is from the leader's, if the node still exists."""
    if (node := transaction.get(pb.Node, node_id)) is not None:
        with transaction.edit(node) as changed:
            changed.status.clock_offset_seconds = offset_seconds
