"""A follower's side of relaying: it carries agents' sessions to the leader over one connection, the link.

The leader alone decides what agents are sent, see `transports.relay_server`. Relaying spares it the
connections: a message for a thousand agents, and their responses, cross the link in a few batches, and
heartbeats are acknowledged here. A small swarm relays only for agents that cannot reach the leader.
"""

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotLeader, SwarmletError
from swarmlet.manager.dispatcher import validation
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.session import HEARTBEAT_ACK, MessageSink, Session, begun
from swarmlet.manager.dispatcher.transport_switch import LARGE_NODES_MIN
from swarmlet.raft.node import RaftNode
from swarmlet.transport.close_reason import reason_of
from swarmlet.transport.connection import Connection
from swarmlet.transport.dialer import Dialer
from swarmlet.transport.framing import Frames, framed
from swarmlet.util.task_set import cancel

LEADER_SECONDS = 2.0
"""How long agents wait here for a new leader before they try another manager."""
CONNECT_SECONDS = 2.0
LINK_SECONDS = 5.0
"""How often the link is checked while no agent asks for one."""
PAUSE_SECONDS = 0.1
"""The delay before retrying when the leader is unreachable."""
COLLECT_SECONDS = 0.005
HEARTBEATS_SECONDS = 0.05
REPORT_ENTRIES_MAX = 500
REPORT_BYTES_MAX = 1 << 20
"""A report of this size is sent at once, so that the leader can pause between reports."""
MESSAGE_BYTES_MAX = 16 << 20
"""The size limit for one message from an agent. The largest valid message is a little smaller."""
BEAT_SECONDS = 0.5
SILENT_BEATS = 4
"""How many consecutive heartbeats either side of the link may miss. This is a count and not a timeout,
because a manager that was stalled itself has not yet read what its peer has sent."""
QUEUE_BYTES_MAX = 64 << 20
TAILS_KEPT = 8
LOST_AT_A_TIME = 50

HEARTBEAT = pb.AgentMessage(heartbeat=pb.Heartbeat()).SerializeToString()
_APPLIED_TAG = pb.AgentMessage(applied=pb.AssignmentsApplied()).SerializeToString()[:1]

type _Connect = Callable[[], Coroutine[Any, Any, "_Link | None"]]

log = structlog.get_logger(__name__)


class Relay:
    def __init__(
        self,
        dispatcher: Dispatcher,
        raft: RaftNode,
        *,
        dial: Dialer,
        address: str,
        nodes_min: int = LARGE_NODES_MIN,
    ) -> None:
        """`address` is where agents reach this manager."""
        self.address = address
        self.dispatcher = dispatcher
        self._raft = raft
        self._dial = dial
        self._nodes_min = nodes_min
        self._link: _Link | None = None
        self._linking: asyncio.Task[_Link | None] | None = None

    @property
    def is_large(self) -> bool:
        """Whether the swarm is large enough to relay for all agents."""
        return len(self.dispatcher.store.view.nodes) >= self._nodes_min

    @property
    def is_wanted(self) -> bool:
        """Whether this manager should relay sessions: the swarm is large, or a link to the leader is open.

        The leader sends agents to the managers that have a link.
        """
        has_link = self._link is not None and self._link.is_open
        return has_link or self.is_large

    async def open(
        self, node_id: str, peer_address: str, first: pb.AgentMessage, sink: MessageSink
    ) -> Session | RelayedSession | None:
        """Begins a session with the leader, which may be this manager; waits up to 2 s for one to be elected.

        In a small swarm it does what `open_as_fallback` does. Parameters, errors and None are those of
        `Dispatcher.open`.
        """
        if not self.is_wanted:
            return await self.open_as_fallback(node_id, peer_address, first, sink)
        with suppress(NotLeader):
            return await self.dispatcher.open(node_id, peer_address, first, sink)
        return await self._relay(self._find_leader, node_id, peer_address, first, sink)

    async def open_as_fallback(
        self, node_id: str, peer_address: str, first: pb.AgentMessage, sink: MessageSink
    ) -> Session | RelayedSession | None:
        """Begins a session here if this manager leads, and relays it if the agent cannot reach the leader.

        It waits for no election: this manager may be cut off from the leader too, while another is not.
        """
        try:
            return await self.dispatcher.open(node_id, peer_address, first, sink)
        except NotLeader:
            leader = self._raft.leader if first.unreachable_managers else None
            if leader is None or leader.address not in {*first.unreachable_managers} - {self.address}:
                raise
        return await self._relay(partial(self._try_leader, leader), node_id, peer_address, first, sink)

    async def _relay(
        self, connect: _Connect, node_id: str, peer_address: str, first: pb.AgentMessage, sink: MessageSink
    ) -> Session | RelayedSession | None:
        """Begins a session over the link to the leader, or locally if this manager now leads."""
        validation.check_hello(first.hello)
        link = await self._current_link(connect)
        if link is None:
            return await self.dispatcher.open(node_id, peer_address, first, sink)
        # Thousands of agents may have waited for this link.
        return await begun(
            self.dispatcher.store.time_slicer, partial(link.open, node_id, peer_address, first, sink)
        )

    async def run(self) -> None:
        """Keeps a link to the leader, which then knows that it can send agents here. Runs until cancelled."""
        change_count = 0
        while True:
            leader = self._raft.leader
            if self._link is not None and leader is not None and leader.node_id != self._link.leader_id:
                # The former leader may be cut off, and not know yet that it was replaced.
                self._link.abort()
            if self._link is not None and self._link.is_idle and not self.is_large:
                self._link.abort()
            if self.is_wanted and not self._raft.is_leader:
                with suppress(NotLeader):
                    await self._current_link(self._find_leader)
            with suppress(TimeoutError):
                async with asyncio.timeout(LINK_SECONDS):
                    change_count = await self._raft.leadership(change_count)

    async def close(self) -> None:
        """Closes the link to the leader. Call it after the agents' connections have ended."""
        await cancel(self._linking)
        if self._link is not None:
            self._link.abort()

    async def _current_link(self, connect: _Connect) -> _Link | None:
        """Returns the open link to the leader, or else the result of one shared call of `connect`."""
        if self._link is not None and self._link.is_open:
            return self._link
        if self._linking is None:
            self._linking = asyncio.create_task(connect())
            # If all agents have left by then, asyncio would log its failure as an error.
            self._linking.add_done_callback(lambda task: task.cancelled() or task.exception())
        # All waiting agents share the attempt: one that leaves does not end it.
        return await asyncio.shield(self._linking)

    async def _find_leader(self) -> _Link | None:
        """Opens a link to the leader; None if this manager leads. Raises NotLeader if there is no leader."""
        try:
            async with asyncio.timeout(LEADER_SECONDS):
                while True:
                    if self._raft.is_leader:
                        await self.dispatcher.begun()
                        return None
                    leader = self._raft.leader
                    if leader is not None and (link := await self._linked(leader)) is not None:
                        log.info("agents' sessions are relayed to the leader", leader=leader.node_id)
                        self._link = link
                        return link
                    await asyncio.sleep(PAUSE_SECONDS)
        except TimeoutError:
            raise NotLeader from None
        finally:
            self._linking = None

    async def _try_leader(self, leader: pb.RaftMember) -> _Link:
        """Tries once to open a link to `leader`. Raises NotLeader if that fails."""
        try:
            self._link = await self._linked(leader)
        finally:
            self._linking = None
        if self._link is None:
            raise NotLeader
        return self._link

    async def _linked(self, leader: pb.RaftMember) -> _Link | None:
        """Opens a link to the leader; None if it cannot be reached."""
        link = _Link(leader.node_id, self.address)
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await self._dial(leader.node_id, leader.address, lambda: link)
                await link.accepted
        except BaseException as error:
            link.abort()
            if not isinstance(error, Exception):
                raise
            # No error in here may end the manager.
            log.debug("cannot reach the leader", leader=leader.node_id, reason=repr(error))
            return None
        return link


class RelayedSession:
    """An agent's session, as seen by the manager that relays it."""

    def __init__(self, number: int, link: _Link, sink: MessageSink) -> None:
        self.closed = asyncio.Event()
        self.error: SwarmletError | None = None
        """The error with which the session was closed, if any."""
        self._number = number
        self._link = link
        self._sink = sink
        self._is_full = False

    def receive(self, message: bytes) -> None:
        """Passes a serialised AgentMessage on to the leader. Raises DecodeError."""
        report = self._link.report
        if message == HEARTBEAT:
            if not self._is_full:
                self._sink.send(HEARTBEAT_ACK)
            report.heartbeats.append(self._number)
            self._link.report_soon(HEARTBEATS_SECONDS)
        elif message[:1] == _APPLIED_TAG:
            report.applied_versions.append(pb.AgentMessage.FromString(message).applied.version)
            report.applied_sessions.append(self._number)
            self._link.report_soon()
        elif len(message) > MESSAGE_BYTES_MAX:
            self.close(
                InvalidArgument(f"a message has {len(message)} bytes; the limit is {MESSAGE_BYTES_MAX}")
            )
        else:
            report.messages.add(session=self._number, message=message)
            self._link.report_soon(size_bytes=len(message))

    def send_pending(self) -> None:
        """Tells the leader to send again, if the agent has read its earlier messages."""
        if self._is_full and not self._sink.is_full:
            self._is_full = False
            self._link.report.free.append(self._number)
            self._link.report_soon()

    def notify(self, head: bytes, tail: bytes) -> None:
        """Sends the agent the message `head` + `tail`, and pauses the leader if the sink is full."""
        self._sink.send(head, tail)
        if self._sink.is_full and not self._is_full:
            self._is_full = True
            self._link.report.full.append(self._number)
            self._link.report_soon()

    def close(self, error: SwarmletError | None = None) -> None:
        """Ends the session with `error`. Only the first call counts."""
        if not self.closed.is_set():
            self.error = error
            self.closed.set()
            self._link.forget(self._number)
            self._sink.end()


class _Link(Connection):
    """The connection to one leader, until either side ends it."""

    def __init__(self, leader_id: str, address: str) -> None:
        """`address` is this manager's, to which agents are redirected when the link is lost."""
        self.leader_id = leader_id
        self._address = address
        self.report = pb.RelayReport()
        """What is to be sent next; `report_soon` must be called after a change."""
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[int, RelayedSession] = {}
        self._numbers = itertools.count(1)
        self._frames = Frames()
        self._tails: dict[int, bytes] = {}
        self._reporting: asyncio.TimerHandle | None = None
        self._report_due = 0.0
        self._entries = self._bytes = 0
        self._beating: asyncio.TimerHandle | None = None
        self._beats_unheard = 0
        self.accepted: asyncio.Future[None] = self._loop.create_future()
        """Done once the other side has said that it leads."""

    def open(
        self, node_id: str, peer_address: str, first: pb.AgentMessage, sink: MessageSink
    ) -> RelayedSession:
        """Begins a relayed session. Raises NotLeader when the link was lost meanwhile."""
        if not self.is_open:
            raise NotLeader(self._address)
        number = next(self._numbers)
        self._sessions[number] = session = RelayedSession(number, self, sink)
        self.report.hellos.add(
            session=number, node_id=node_id, peer_address=peer_address, first=first.SerializeToString()
        )
        self.report_soon()
        return session

    @property
    def is_idle(self) -> bool:
        """Whether the link carries no sessions."""
        return not self._sessions

    def forget(self, number: int) -> None:
        """Removes the session with this number, and reports its end to the leader."""
        if self._sessions.pop(number, None) is not None:
            self.report.ended.append(number)
            self.report_soon()

    def report_soon(self, seconds: float = COLLECT_SECONDS, *, size_bytes: int = 0) -> None:
        """Schedules sending the batch in `self.report` to the leader within `seconds`; at once if full.

        Call it after each addition to the batch; `size_bytes` is the size of the added message.
        """
        self._entries += 1
        self._bytes += size_bytes
        if self._entries >= REPORT_ENTRIES_MAX or self._bytes >= REPORT_BYTES_MAX:
            self._send()
            return
        due = self._loop.time() + seconds
        if self._reporting is not None:
            if self._report_due <= due:
                return
            self._reporting.cancel()
        self._reporting, self._report_due = self._loop.call_at(due, self._send), due

    def _send(self) -> None:
        """Sends the collected report to the leader. Closes the link if the leader does not read."""
        if self._reporting is not None:
            self._reporting.cancel()
            self._reporting = None
        report, self.report = self.report, pb.RelayReport()
        self._entries = self._bytes = 0
        if self.is_open and self._transport.get_write_buffer_size() > QUEUE_BYTES_MAX:
            log.warning("closing the link to the leader", reason="the leader does not read from it")
            self.abort()
        self.write(framed(report.SerializeToString()))

    def _beat(self) -> None:
        """Sends a heartbeat, and checks that the leader still answers."""
        self._beats_unheard += 1
        if self._beats_unheard > SILENT_BEATS:
            log.warning("closing the link to the leader", reason="the leader does not answer")
            self.abort()
            return
        self.report.is_heartbeat = True
        self._send()
        self._beating = self._loop.call_later(BEAT_SECONDS, self._beat)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keeps the transport, and starts sending heartbeats to the leader."""
        super().connection_made(transport)
        self._beat()

    def data_received(self, data: bytes) -> None:
        """Marks the link as accepted and alive, and forwards the leader's messages to their sessions.

        Drops the link if a message is malformed.
        """
        self._beats_unheard = 0
        if not self.accepted.done():
            self.accepted.set_result(None)
        try:
            for frame in self._frames.feed(data):
                self._take(pb.RelayOrder.FromString(frame))
        except (DecodeError, ValueError, KeyError) as error:
            log.error("the leader does not keep to the protocol", reason=repr(error))
            self.abort()

    def connection_lost(self, _error: Exception | None) -> None:
        """Stops the timers, fails any wait for the leader to accept the link, and ends all its sessions."""
        for timer in (self._reporting, self._beating):
            if timer is not None:
                timer.cancel()
        if not self.accepted.done():
            self.accepted.set_exception(ConnectionResetError("the manager does not accept the link"))
            # If nothing waits for it any more, asyncio would log the exception.
            self.accepted.exception()
        sessions, self._sessions = [*self._sessions.values()], {}
        self._lose(sessions)

    def _lose(self, sessions: Sequence[RelayedSession]) -> None:
        """Ends these sessions. Their agents stay connected here, and begin again once there is a leader.

        Works in batches per event loop iteration: there may be thousands, and a new leader is being elected.
        """
        for session in sessions[:LOST_AT_A_TIME]:
            session.close(NotLeader(self._address))
        if len(sessions) > LOST_AT_A_TIME:
            self._loop.call_soon(self._lose, sessions[LOST_AT_A_TIME:])

    def _take(self, order: pb.RelayOrder) -> None:
        """Forwards the leader's message to the sessions that the order names, or ends them."""
        tail = order.tail
        if order.tail_number:
            if tail:
                self._tails[order.tail_number] = tail
                if len(self._tails) > TAILS_KEPT:
                    del self._tails[next(iter(self._tails))]
            else:
                tail = self._tails[order.tail_number]
        heads = order.heads or itertools.repeat(b"")
        if order.is_end:
            self._end(order.sessions, reason_of(pb.ManagerMessage.FromString(tail).end))
            return
        for number, head in zip(order.sessions, heads, strict=False):
            # A session may have ended meanwhile.
            if (session := self._sessions.get(number)) is not None:
                session.notify(head, tail)

    def _end(self, numbers: Iterable[int], reason: SwarmletError) -> None:
        """Closes the numbered sessions, or the whole link if its peer no longer leads."""
        if isinstance(reason, NotLeader) and not reason.leader_address:
            # The peer no longer leads. A NotLeader with an address only redirects agents to another manager.
            self.abort()
            return
        for number in numbers:
            if (session := self._sessions.pop(number, None)) is not None:
                session.close(reason)
