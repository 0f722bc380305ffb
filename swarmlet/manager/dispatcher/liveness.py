"""Failure detection: marks a node Down after its heartbeat timeout, and Ready when heartbeats resume.

One rule decides: a node is Down once it has been silent for its grace period, and for the time that it has
requested if it has announced the restart of its daemon. Only the last sign of life is kept, never a deadline.

Owned by the dispatcher, which reports every message from a node; writes `Node.status`. Only the leader runs
it. When a manager begins to lead, the silence of every node begins anew. When most nodes miss heartbeats
together, the leader suspects its own link, and extends their grace periods.
"""

import asyncio
import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import NoReturn

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.api.releases import OLDEST_PEER, runs_too_old
from swarmlet.manager.heartbeats import MISSED_PERIODS
from swarmlet.rules.data.inventories import with_known_volumes
from swarmlet.rules.nodes.departure import (
    CERTIFICATE_EXPIRED,
    HEARTBEAT_FAILURE,
    NOT_RESTARTED,
    REPORT_DELAY,
    down_cause,
    restart_grace_seconds,
)
from swarmlet.rules.nodes.joins import is_unfinished_join
from swarmlet.rules.nodes.renewal_grace import grace_left, has_expired
from swarmlet.store.hostnames import note_hostname
from swarmlet.store.store import Store, Transaction
from swarmlet.util.locks import Locks

RETURN_SECONDS = 0.002
"""Added to the grace period, for each node of the cluster, when a new leader begins: all nodes return at
once, and it handles them one by one."""
AFTER_RESTART_SECONDS = 10.0
"""The minimum grace period when a manager restarts: nodes that found no leader retry less often."""
MOST_SILENT_SECONDS = 30.0
"""The minimum grace period when most nodes miss heartbeats: a link fails far more often than many servers."""
GAPS_MAX = 10
"""How many past periods of missed heartbeats are stored for one node."""
READING_SECONDS = 0.001
RETRY_SECONDS = 0.5
REASON_LENGTH_MAX = 1_000
"""The length to which a node's reason for not being ready is truncated."""
CERTIFICATES_SECONDS = 30.0
CHECK_SECONDS_MAX = 2.0
"""The longest pause between two checks for silent nodes, so that a shorter heartbeat period soon applies."""
POLL_SECONDS = 0.05
_LATE_SECONDS = 0.005
"""A timer that is later than this shows that the event loop is busy."""
SOURCE_ADDRESSES_MAX = 4
REFUSED_GRACE_SECONDS = 60.0
"""How long a refused node may be silent. Without a session, it cannot announce its upgrade."""

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Contact:
    """A node's last sign of life, and how long it may be silent after that unless it is restarting."""

    at: float
    grace_seconds: float


class Liveness:
    """Tracks how long each node has been silent. Time in which the event loop was stalled does not count."""

    def __init__(
        self, store: Store, *, now: Callable[[], datetime], period_seconds: Callable[[], float]
    ) -> None:
        self._store = store
        self._now = now
        self._period_seconds = period_seconds
        self._clock = _PauseAwareClock()
        self._contacts: dict[str, _Contact] = {}
        """Of all nodes that are not DOWN."""
        self._heard: set[str] = set()
        """Nodes that have given a sign of life since this manager began to lead."""
        self._reports_due: dict[str, float] = {}
        """Maps each node that registered with this leader to when its stored task states count as current."""
        self._suspects_own_link = False
        self._excused: set[str] = set()
        """The nodes whose grace period was extended because most nodes missed their heartbeats."""
        self._gaps: dict[str, pb.NodeGap] = {}
        """The outages of nodes that returned within an extended deadline, for `register` to store."""
        self._answering: Counter[str] = Counter()
        # A node must not be marked DOWN and READY at the same time.
        self._locks = Locks()
        self.time = self._clock.time
        self.first_deadline = 0.0
        """The deadline for nodes to connect to this leader for the first time."""

    @property
    def grace_seconds(self) -> float:
        """How long a node may miss heartbeats before it is marked DOWN."""
        return MISSED_PERIODS * self._period_seconds()

    def begin(self) -> None:
        """Starts the grace period of every stored node; called when this manager begins to lead."""
        self._heard.clear()
        self._reports_due.clear()
        self._restart_deadlines()

    def _restart_deadlines(self) -> None:
        """Gives every node that is not DOWN a full grace period from now."""
        at = self._clock.time()
        grace_seconds = self.grace_seconds + RETURN_SECONDS * len(self._store.view.nodes)
        if any(map(restart_grace_seconds, self._store.view.nodes.find("manager", True))):
            grace_seconds = max(grace_seconds, AFTER_RESTART_SECONDS)
        self.first_deadline = at + grace_seconds
        self._excused.clear()
        self._gaps.clear()
        nodes = (node for node in self._store.view.nodes if node.status.state != pb.NODE_STATE_DOWN)
        self._contacts = {node.id: _Contact(at, grace_seconds) for node in nodes}

    @property
    def node_ids(self) -> set[str]:
        """All nodes that are not DOWN; also some that were removed."""
        return set(self._contacts)

    def has_reported(self, node_id: str) -> bool:
        """Whether the node is in touch with this leader, and has had the time to report tasks that ended."""
        return node_id not in self._excused and self._reports_due.get(node_id, math.inf) <= self._clock.time()

    def record_heartbeat(self, node_id: str, period_seconds: float) -> None:
        """Records a sign of life from the node, which will give the next within `period_seconds`."""
        self._heard.add(node_id)
        if node_id in self._excused:
            self._excused.remove(node_id)
            self._gaps[node_id] = _gap(self._last_heard(node_id), self._now())
            self._end_suspicion()
        self._contacts[node_id] = _Contact(self._clock.time(), MISSED_PERIODS * period_seconds)

    def extend(self, node_id: str) -> None:
        """Renews the node's heartbeat deadline after contact outside a session. A DOWN node stays DOWN."""
        if node_id in self._contacts:
            self.record_heartbeat(node_id, self._period_seconds())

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
                self.extend(node_id)

    def removed(self, node_id: str) -> None:
        """Forgets a node that was removed from the cluster, or is DOWN."""
        self._contacts.pop(node_id, None)
        self._heard.discard(node_id)
        self._reports_due.pop(node_id, None)
        self._excused.discard(node_id)
        self._gaps.pop(node_id, None)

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
            # Record it again: the node may have been marked DOWN meanwhile, which removes its deadline.
            self.record_heartbeat(node_id, period_seconds)
            if hello.has_reported_all or not self._store.view.tasks.count("node", node_id):
                self._reports_due.setdefault(node_id, self._clock.time())
            else:
                self._reports_due[node_id] = self._clock.time() + REPORT_DELAY.total_seconds()
            gap = self._gaps.pop(node_id, None)
            as_ready = functools.partial(_as_ready, hello=hello, caller=caller, gap=gap, now=self._now())
            # Avoid needless writes: all nodes reconnect to a new leader at once, and few have changed.
            if await self._store.time_slicer.run(functools.partial(self._is_change, node_id, as_ready)):
                await self._store.update(functools.partial(_make_ready, node_id, as_ready))

    async def refuse(self, node_id: str, version: str) -> NoReturn:
        """Stores the version of a node that is too old for a session, and raises FailedPrecondition.

        The node's state stays, and each refused hello is a sign of life: its tasks keep running, so they must
        not be replaced. The error is not NotFound, on which an agent stops its tasks.
        """

        def store_version(transaction: Transaction) -> None:
            node = transaction.get(pb.Node, node_id)
            if node is None:
                raise unknown_node(node_id)
            if node.description.swarmlet_version != version:
                with transaction.edit(node) as changed:
                    changed.description.swarmlet_version = version

        await self._store.update(store_version)
        raise FailedPrecondition(
            f"this node runs Swarmlet {version}, and the leader needs {OLDEST_PEER} or newer: "
            f'run "swarmlet node upgrade {self._store.view.hostname(node_id)}"'
        )

    def _is_change(self, node_id: str, as_ready: Callable[[pb.Node], pb.Node]) -> bool:
        """Whether the node is missing from the store, or marking it READY with `as_ready` would change it."""
        node = self._store.view.nodes.get(node_id)
        return node is None or as_ready(node) != node

    async def not_ready(self, node_id: str, reason: str) -> None:
        """Stores as DOWN a node that has reported that it can run no tasks. Raises as `register`."""
        node = self._store.view.nodes.get(node_id)
        if node is None:
            raise unknown_node(node_id)
        reason = reason[:REASON_LENGTH_MAX]
        if (node.status.state, node.status.message) == (pb.NODE_STATE_DOWN, reason):
            return
        async with self._locks[node_id]:
            await self._store.update(
                functools.partial(_set_down, node_id, pb.DOWN_CAUSE_NOT_READY, reason, None, self._now())
            )
            self.removed(node_id)
        log.warning("node is not ready", node=node_id, hostname=node.description.hostname, reason=reason)

    async def run(self) -> None:
        """Marks nodes DOWN when their heartbeat deadlines pass, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._clock.run(lambda: self._period_seconds() / 4))
            group.create_task(self._watch_deadlines())
            group.create_task(self._watch_certificates())

    async def _watch_certificates(self) -> None:
        """Periodically stores an expired certificate as the reason why a Down node cannot return.

        Such a node's handshakes fail, so they do not identify it.
        """
        while True:
            await asyncio.sleep(CERTIFICATES_SECONDS)
            now = self._now()
            expired = [node.id for node in self._store.view.nodes if _is_newly_expired(node, now)]
            with suppress(SwarmletError):
                await self._store.batch(functools.partial(_set_expired, node_id, now) for node_id in expired)

    async def _watch_deadlines(self) -> None:
        """Expires the late nodes at the next heartbeat deadline, and periodically, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            # A deadline that is set during the pause is three periods away, so the next check is in time.
            pause_end = self._clock.time() + min(2 * self._period_seconds(), CHECK_SECONDS_MAX)
            next_check = min(map(self._deadline, self._late_at(pause_end)), default=pause_end)
            pause_seconds = max(next_check - self._clock.time(), 0)
            due = loop.time() + pause_seconds
            await asyncio.sleep(pause_seconds)
            if loop.time() - due > self._period_seconds():
                # The nodes have lost their sessions meanwhile, and come back one after the other.
                log.warning("the dispatcher was delayed; nodes get their full grace period again")
                self._restart_deadlines()
                continue
            if next_check < pause_end:
                at = self._clock.time()
                # A delayed event loop runs timers first. Let it read the heartbeats that have arrived.
                await asyncio.sleep(READING_SECONDS)
                await self._expire(at)

    def _deadline(self, node_id: str) -> float:
        """Returns when the node becomes Down without a further heartbeat; never, if it is not watched."""
        contact, node = self._contacts.get(node_id), self._store.view.nodes.get(node_id)
        if contact is None:
            return math.inf
        if node is None:
            return contact.at + contact.grace_seconds
        refused_seconds = REFUSED_GRACE_SECONDS if node_id in self._heard and runs_too_old(node) else 0
        return contact.at + max(contact.grace_seconds, restart_grace_seconds(node), refused_seconds)

    def _late_at(self, at: float) -> list[str]:
        """Returns the ids of the nodes whose deadline is not after `at`."""
        # The first comparison spares most nodes the lookup in the store.
        return [
            node_id
            for node_id, contact in self._contacts.items()
            if contact.at + contact.grace_seconds <= at and self._deadline(node_id) <= at
        ]

    async def _expire(self, at: float) -> None:
        """Expires the nodes whose deadline is not after `at`, unless most nodes miss heartbeats."""
        for node_id in self._answering:
            self.extend(node_id)
        late = self._late_at(at)
        if any(node_id not in self._excused for node_id in late):
            self._excuse_if_most_are_silent(at)
        await asyncio.gather(*(self._expire_node(node_id) for node_id in late))

    def _excuse_if_most_are_silent(self, at: float) -> None:
        """Extends the deadlines of the nodes that miss heartbeats, if they are more than half of all nodes.

        Nodes that never reached this leader are no evidence against its link: after a restore, all are gone.
        """
        extension_seconds = MOST_SILENT_SECONDS - self.grace_seconds
        nodes = filter(None, map(self._store.view.nodes.get, self._contacts))
        expected = [node.id for node in nodes if not restart_grace_seconds(node)]
        # Heartbeats are staggered, so nodes that were cut off together have deadlines up to a period apart.
        overdue = at + self.grace_seconds / 2
        heard = (candidate_id for candidate_id in expected if candidate_id in self._heard)
        silent = [
            candidate_id
            for candidate_id in heard
            if candidate_id in self._excused or self._deadline(candidate_id) <= overdue
        ]
        are_most_silent = len(silent) >= 2 and 2 * len(silent) > len(expected)
        if extension_seconds <= 0 or not are_most_silent:
            return
        self._suspects_own_link = True
        for node_id in silent:
            if node_id not in self._excused:
                self._excused.add(node_id)
                self._contacts[node_id].grace_seconds += extension_seconds
        log.warning(
            "most nodes are silent; this manager suspects its own link, and waits before it marks them down",
            silent=len(silent),
            nodes=len(expected),
            seconds=MOST_SILENT_SECONDS,
        )

    def _end_suspicion(self) -> None:
        """Shortens the extended deadlines to the time needed to reconnect.

        Called when a node with an extended deadline is back, which shows that the leader's link works.
        """
        if not self._suspects_own_link:
            return
        self._suspects_own_link = False
        # A connection attempt that began during the network partition has to time out first.
        seconds = 2 * self.grace_seconds + RETURN_SECONDS * len(self._excused)
        for contact in map(self._contacts.__getitem__, self._excused):
            contact.grace_seconds = min(contact.grace_seconds, self._clock.time() - contact.at + seconds)

    def _last_heard(self, node_id: str) -> datetime:
        """When the node gave its last sign of life, or this manager began to lead."""
        return self._now() - timedelta(seconds=self._clock.time() - self._contacts[node_id].at)

    async def _expire_node(self, node_id: str) -> None:
        """Marks a node DOWN if it is still overdue."""
        async with self._locks[node_id]:
            if self._deadline(node_id) > self._clock.time():
                return
            node = self._store.view.nodes.get(node_id) or pb.Node()
            grace_seconds = restart_grace_seconds(node)
            reason = NOT_RESTARTED if grace_seconds else HEARTBEAT_FAILURE
            cause = pb.DOWN_CAUSE_NOT_RESTARTED if grace_seconds else pb.DOWN_CAUSE_HEARTBEAT_FAILURE
            silent_since = None if grace_seconds else self._last_heard(node_id)
            try:
                await self._store.update(
                    functools.partial(_set_down, node_id, cause, reason, silent_since, self._now())
                )
            except SwarmletError as error:
                log.warning("could not store that a node is down", node=node_id, error=str(error))
                if (contact := self._contacts.get(node_id)) is not None:
                    retry_seconds = self._clock.time() - contact.at + RETRY_SECONDS
                    contact.grace_seconds = max(contact.grace_seconds, retry_seconds)
                return
            self.removed(node_id)
        log.warning("node is down", node=node_id, hostname=node.description.hostname, reason=reason)


class _PauseAwareClock:
    """The loop's time, without the time in which the loop stood still. Accurate to one poll.

    A manager that is busy computing, or gets no processor time, does not read what nodes send, and must not
    count that time against their heartbeat deadlines. Without `run`, all of the loop's time counts.
    """

    def __init__(self) -> None:
        self._missed_seconds = 0.0
        self._next_poll: float | None = None

    def time(self) -> float:
        """Returns the event loop's time in seconds, minus the time for which the loop was stalled."""
        now = asyncio.get_running_loop().time()
        return min(now, self._next_poll or now) - self._missed_seconds

    async def run(self, idle_seconds: Callable[[], float]) -> None:
        """Adds up the time for which the event loop is stalled, until cancelled.

        While the loop is on time, the interval between polls grows up to `idle_seconds`.
        """
        loop, seconds = asyncio.get_running_loop(), POLL_SECONDS
        try:
            while True:
                self._next_poll = loop.time() + seconds
                await asyncio.sleep(seconds)
                late_seconds = loop.time() - self._next_poll
                self._missed_seconds += late_seconds
                longer = min(1.2 * seconds, idle_seconds())
                seconds = POLL_SECONDS if late_seconds > _LATE_SECONDS else max(longer, POLL_SECONDS)
        finally:
            self._next_poll = None


def unknown_node(node_id: str) -> NotFound:
    """Builds the error for a node that was removed or belongs to another swarm."""
    return NotFound(
        f"node {node_id} is not part of this swarm: it was removed, or its state is that of another swarm"
    )


def _make_ready(node_id: str, as_ready: Callable[[pb.Node], pb.Node], transaction: Transaction) -> None:
    """Stores the node as `as_ready` returns it, if that differs. Raises NotFound for an unknown node."""
    node = transaction.get(pb.Node, node_id)
    if node is None:
        raise unknown_node(node_id)
    changed = as_ready(node)
    if changed != node:
        note_hostname(transaction, node, changed)
        transaction.update(changed)
    if is_unfinished_join(node):
        _end_inheritance(transaction, node.description.hostname)


def _end_inheritance(transaction: Transaction, hostname: str) -> None:
    """Keeps later nodes of this name from inheriting the labels that a host had in a restored backup."""
    for namesake in transaction.view.nodes.find("hostname", hostname):
        former_node = transaction.get(pb.Node, namesake.id)
        if former_node is not None and former_node.status.is_from_backup:
            with transaction.edit(former_node) as changed:
                changed.status.is_from_backup = False


def _as_ready(
    node: pb.Node, *, hello: pb.Hello, caller: pb.NodeCaller, gap: pb.NodeGap | None, now: datetime
) -> pb.Node:
    """Returns a copy of the node as it is to be stored after its hello, in the state READY."""
    changed = pb.Node()
    changed.CopyFrom(node)
    changed.status.CopyFrom(pb.NodeStatus(state=pb.NODE_STATE_READY, addr=caller.addr))
    sources = list(node.source_addrs) if caller.addr == node.status.addr else []
    if caller.source_addr and caller.source_addr not in sources:
        sources.append(caller.source_addr)
    changed.source_addrs[:] = sources[-SOURCE_ADDRESSES_MAX:]
    if hello.HasField("clock") and node.status.state != pb.NODE_STATE_DOWN:
        changed.status.clock_offset_seconds = node.status.clock_offset_seconds
    if node.status.HasField("silent_since"):
        gap = _gap(node.status.silent_since.ToDatetime(UTC), now)
    changed.status.gaps.extend([*node.status.gaps, *filter(None, [gap])][-GAPS_MAX:])
    if node.status.state == pb.NODE_STATE_DOWN:
        # A daemon or an engine that has restarted is still finding out which containers are left.
        is_unchanged = hello.has_reported_all and down_cause(node) == pb.DOWN_CAUSE_HEARTBEAT_FAILURE
        if not is_unchanged:
            changed.status.reports_due_at.FromDatetime(now + REPORT_DELAY)
    elif node.status.HasField("reports_due_at"):
        changed.status.reports_due_at.CopyFrom(node.status.reports_due_at)
    if node.status.state == pb.NODE_STATE_DOWN:
        changed.status.returned_at.FromDatetime(now)
    elif node.status.HasField("returned_at"):
        changed.status.returned_at.CopyFrom(node.status.returned_at)
    # Store the caller only if its address alone does not identify it, so that most restarts need no write.
    if caller.boot_id and caller.boot_id == node.status.caller.boot_id:
        changed.status.caller.CopyFrom(node.status.caller)
    elif caller.source_addr:
        changed.status.caller.CopyFrom(caller)
    if hello.HasField("description"):
        changed.description.CopyFrom(with_known_volumes(hello.description, node.description))
    return changed


def _gap(silent_since: datetime, now: datetime) -> pb.NodeGap:
    """Returns the record of a period of missed heartbeats that ends now."""
    # Another leader's clock may have been ahead.
    gap = pb.NodeGap(duration_ns=max(int((now - silent_since).total_seconds() * 1e9), 0))
    gap.ended_at.FromDatetime(now)
    return gap


def _is_newly_expired(node: pb.Node, now: datetime) -> bool:
    """Whether a Down node's certificate is past renewal, and its status does not say so yet."""
    is_down = (
        node.status.state == pb.NODE_STATE_DOWN and down_cause(node) != pb.DOWN_CAUSE_CERTIFICATE_EXPIRED
    )
    signs_its_own = node.HasField("manager_status")
    return is_down and not signs_its_own and has_expired(node, now) and grace_left(node) == timedelta(0)


def _set_expired(node_id: str, now: datetime, transaction: Transaction) -> None:
    """Stores an expired certificate as the reason why the node is Down, if that still applies."""
    if _is_newly_expired(transaction.get(pb.Node, node_id) or pb.Node(), now):
        _set_down(node_id, pb.DOWN_CAUSE_CERTIFICATE_EXPIRED, CERTIFICATE_EXPIRED, None, now, transaction)


def _set_down(
    node_id: str,
    cause: pb.DownCause.ValueType,
    reason: str,
    silent_since: datetime | None,
    now: datetime,
    transaction: Transaction,
) -> None:
    """Stores the node as DOWN, and clears any departure that it has announced.

    `silent_since` is when its heartbeats stopped, if they did. Does nothing if the node is missing, or is
    already DOWN for this `reason`.
    """
    node = transaction.get(pb.Node, node_id)
    if node is None or (node.status.state, node.status.message) == (pb.NODE_STATE_DOWN, reason):
        return
    with transaction.edit(node) as changed:
        if node.status.state != pb.NODE_STATE_DOWN:
            changed.status.down_since.FromDatetime(now)
        changed.status.state = pb.NODE_STATE_DOWN
        changed.status.message = reason
        changed.status.down_cause = cause
        changed.status.ClearField("silent_since")
        if silent_since is not None:
            changed.status.silent_since.FromDatetime(silent_since)
        if changed.description.HasField("departure"):
            changed.description.ClearField("departure")
