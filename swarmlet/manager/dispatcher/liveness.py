"""Failure detection: marks a node Down after its heartbeat timeout, and Ready when heartbeats resume.

Owned by the dispatcher, which reports every message from a node; writes `Node.status`. Only the leader runs
it. When a manager begins to lead, every node has the full grace period to come back. A node that
has announced the restart of its daemon gets the time that it asked for, from every leader anew.
"""

from __future__ import annotations

import asyncio
import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.rules.departure import (
    CERTIFICATE_EXPIRED,
    HEARTBEAT_FAILURE,
    NOT_RESTARTED,
    restart_grace_seconds,
)
from swarmlet.store.store import Store, Transaction
from swarmlet.util.locks import Locks

MISSED_PERIODS = 3
"""Heartbeats that may be missing before a node is DOWN (SwarmKit's)."""
RETURN_SECONDS = 0.002
"""Added to the grace period, for each node of the cluster, when a new leader begins: all nodes return at
once, and it handles them one by one."""
AFTER_RESTART_SECONDS = 10.0
"""The least grace period when a manager restarts: nodes that found no leader try less often."""
READING_SECONDS = 0.001
RETRY_SECONDS = 0.5
REASON_LENGTH_MAX = 1_000
"""Of the reason that a node gives for not being ready."""
CERTIFICATES_SECONDS = 30.0
_IDLE_SECONDS = 3600.0
POLL_SECONDS = 0.05

log = structlog.get_logger(__name__)


class Liveness:
    """Deadlines per node. Time in which this manager did not listen does not count."""

    def __init__(
        self, store: Store, *, now: Callable[[], datetime], period_seconds: Callable[[], float]
    ) -> None:
        self._store = store
        self._now = now
        self._period_seconds = period_seconds
        self._clock = _PauseAwareClock()
        self._deadlines: dict[str, float] = {}
        self._restarting: set[str] = set()
        """Nodes whose deadline is the end of their restart's grace period."""
        self._answering: Counter[str] = Counter()
        # A node must not be marked DOWN and READY at the same time.
        self._locks = Locks()
        self._wake = asyncio.Event()
        self.time = self._clock.time
        self.first_deadline = 0.0
        """Until when nodes may take to find this leader."""

    @property
    def grace_seconds(self) -> float:
        return MISSED_PERIODS * self._period_seconds()

    def begin(self) -> None:
        """Starts the grace period of every stored node; called when this manager begins to lead."""
        at = self._clock.time()
        grace_seconds = self.grace_seconds + RETURN_SECONDS * len(self._store.view.nodes)
        if any(map(restart_grace_seconds, self._store.view.nodes.find("manager", True))):
            grace_seconds = max(grace_seconds, AFTER_RESTART_SECONDS)
        self.first_deadline = at + grace_seconds
        self._deadlines.clear()
        self._restarting.clear()
        for node in self._store.view.nodes:
            if node.status.state != pb.NODE_STATE_DOWN:
                self._deadlines[node.id] = self.first_deadline
        self._wake.set()

    @property
    def node_ids(self) -> set[str]:
        """All nodes that are not DOWN; also some that were removed."""
        return set(self._deadlines)

    def record_heartbeat(self, node_id: str, period_seconds: float) -> None:
        """Records a sign of life from the node, which will give the next within `period_seconds`."""
        known = node_id in self._deadlines and node_id not in self._restarting
        self._restarting.discard(node_id)
        deadline = self._clock.time() + MISSED_PERIODS * period_seconds
        self._deadlines[node_id] = deadline
        if not known:
            self._wake.set()

    @contextmanager
    def answering(self, node_id: str) -> Iterator[None]:
        """Suspends the node's deadline during the block, in which it waits for this manager's answer."""
        self._answering[node_id] += 1
        try:
            yield
        finally:
            self._answering[node_id] -= 1
            if not self._answering[node_id]:
                del self._answering[node_id]
                if node_id in self._deadlines:
                    self.record_heartbeat(node_id, self._period_seconds())

    def removed(self, node_id: str) -> None:
        """Forgets a node that was removed from the cluster."""
        self._deadlines.pop(node_id, None)
        self._restarting.discard(node_id)

    async def register(
        self, node_id: str, hello: pb.Hello, caller: pb.NodeCaller, period_seconds: float
    ) -> None:
        """Stores the node as READY, with its description.

        Raises NotFound for a node that is not of this cluster, or what the store raises.
        """
        if self._store.view.nodes.get(node_id) is None:
            raise unknown_node(node_id)
        self.record_heartbeat(node_id, period_seconds)
        async with self._locks[node_id]:
            # Again: it may have been marked DOWN meanwhile, and a node that is DOWN has no deadline.
            self.record_heartbeat(node_id, period_seconds)
            # Hardly any node comes back changed, and under a new leader all come back at once.
            if await self._store.time_slicer.run(functools.partial(self._is_change, node_id, hello, caller)):
                await self._store.update(functools.partial(_make_ready, node_id, hello, caller))

    def _is_change(self, node_id: str, hello: pb.Hello, caller: pb.NodeCaller) -> bool:
        node = self._store.view.nodes.get(node_id)
        return node is None or _as_ready(node, hello, caller) != node

    async def not_ready(self, node_id: str, reason: str) -> None:
        """Stores as DOWN a node that has reported that it can run no tasks. Raises as `register`."""
        node = self._store.view.nodes.get(node_id)
        if node is None:
            raise unknown_node(node_id)
        reason = reason[:REASON_LENGTH_MAX]
        if (node.status.state, node.status.message) == (pb.NODE_STATE_DOWN, reason):
            return
        async with self._locks[node_id]:
            await self._store.update(functools.partial(_set_down, node_id, reason))
            self._deadlines.pop(node_id, None)
        log.warning("node is not ready", node=node_id, hostname=node.description.hostname, reason=reason)

    async def run(self) -> None:
        """Marks nodes DOWN when their time is over, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._clock.run())
            group.create_task(self._watch_deadlines())
            group.create_task(self._watch_certificates())

    async def _watch_certificates(self) -> None:
        """Says why a Down node cannot return. Its handshakes fail, so they do not tell who calls."""
        while True:
            await asyncio.sleep(CERTIFICATES_SECONDS)
            now = self._now()
            expired = [node.id for node in self._store.view.nodes if _is_newly_expired(node, now)]
            with suppress(SwarmletError):
                await self._store.batch(functools.partial(_set_expired, each, now) for each in expired)

    async def _watch_deadlines(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            left_seconds = min(self._deadlines.values(), default=math.inf) - self._clock.time()
            due = loop.time() + min(left_seconds, _IDLE_SECONDS)
            try:
                async with asyncio.timeout_at(due):
                    await self._wake.wait()
                self._wake.clear()
                continue
            except TimeoutError:
                pass
            if loop.time() - due > self._period_seconds():
                # The nodes have lost their sessions meanwhile, and come back one after the other.
                log.warning("the dispatcher was delayed; nodes get their full grace period again")
                self.begin()
                continue
            at = self._clock.time()
            # Timers come first when the loop is late: what nodes have said by now is read after them.
            await asyncio.sleep(READING_SECONDS)
            await self._expire(at)

    async def _expire(self, at: float) -> None:
        for node_id in self._answering:
            if node_id in self._deadlines:
                self.record_heartbeat(node_id, self._period_seconds())
        late = [node_id for node_id, deadline in self._deadlines.items() if deadline <= at]
        await asyncio.gather(*(self._expire_node(node_id) for node_id in late))

    async def _expire_node(self, node_id: str) -> None:
        async with self._locks[node_id]:
            if self._deadlines.get(node_id, math.inf) > self._clock.time():
                return
            node = self._store.view.nodes.get(node_id) or pb.Node()
            grace_seconds = restart_grace_seconds(node)
            if grace_seconds and node_id not in self._restarting:
                self._restarting.add(node_id)
                self._deadlines[node_id] += grace_seconds - self.grace_seconds
                return
            reason = NOT_RESTARTED if grace_seconds else HEARTBEAT_FAILURE
            try:
                await self._store.update(functools.partial(_set_down, node_id, reason))
            except SwarmletError as error:
                log.warning("could not store that a node is down", node=node_id, error=str(error))
                self._deadlines[node_id] = self._clock.time() + RETRY_SECONDS
                return
            self._deadlines.pop(node_id, None)
        log.warning("node is down", node=node_id, hostname=node.description.hostname, reason=reason)


class _PauseAwareClock:
    """The loop's time, without the time in which the loop stood still. Accurate to POLL_SECONDS.

    A manager that is busy computing, or gets no processor time, does not read what nodes send, and must not
    judge them by their silence in that time. Without `run`, all of the loop's time counts.
    """

    def __init__(self) -> None:
        self._missed_seconds = 0.0
        self._next_poll: float | None = None

    def time(self) -> float:
        now = asyncio.get_running_loop().time()
        return min(now, self._next_poll or now) - self._missed_seconds

    async def run(self) -> None:
        """Looks whether the loop is late, until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                self._next_poll = loop.time() + POLL_SECONDS
                await asyncio.sleep(POLL_SECONDS)
                self._missed_seconds += loop.time() - self._next_poll
        finally:
            self._next_poll = None


def unknown_node(node_id: str) -> NotFound:
    return NotFound(
        f"node {node_id} is not part of this swarm: it was removed, or its state is that of another swarm"
    )


def _make_ready(node_id: str, hello: pb.Hello, caller: pb.NodeCaller, transaction: Transaction) -> None:
    node = transaction.get(pb.Node, node_id)
    if node is None:
        raise unknown_node(node_id)
    changed = _as_ready(node, hello, caller)
    if changed != node:
        transaction.update(changed)


def _as_ready(node: pb.Node, hello: pb.Hello, caller: pb.NodeCaller) -> pb.Node:
    changed = pb.Node()
    changed.CopyFrom(node)
    changed.status.CopyFrom(pb.NodeStatus(state=pb.NODE_STATE_READY, addr=caller.addr))
    # Only where the address alone does not tell who has the node's place: most restarts need no write.
    if caller.boot_id and caller.boot_id == node.status.caller.boot_id:
        changed.status.caller.CopyFrom(node.status.caller)
    elif caller.source_addr:
        changed.status.caller.CopyFrom(caller)
    if hello.HasField("description"):
        changed.description.CopyFrom(hello.description)
    return changed


def _is_newly_expired(node: pb.Node, now: datetime) -> bool:
    is_down = node.status.state == pb.NODE_STATE_DOWN and node.status.message != CERTIFICATE_EXPIRED
    expiry = node.description.certificate_expires_at
    return is_down and expiry.seconds > 0 and expiry.ToDatetime(UTC) < now


def _set_expired(node_id: str, now: datetime, transaction: Transaction) -> None:
    if _is_newly_expired(transaction.get(pb.Node, node_id) or pb.Node(), now):
        _set_down(node_id, CERTIFICATE_EXPIRED, transaction)


def _set_down(node_id: str, reason: str, transaction: Transaction) -> None:
    node = transaction.get(pb.Node, node_id)
    if node is None or (node.status.state, node.status.message) == (pb.NODE_STATE_DOWN, reason):
        return
    with transaction.edit(node) as changed:
        changed.status.state = pb.NODE_STATE_DOWN
        changed.status.message = reason
        if changed.description.HasField("departure"):
            changed.description.ClearField("departure")
