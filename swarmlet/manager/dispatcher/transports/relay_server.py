"""The leader's side of `relay`: sessions of agents that are connected to another manager.

The dispatcher treats them like direct sessions. A message has an optional head for one agent, and a tail that
many agents may share. A tail that many agents are sent at the same time crosses the link only once.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.session import Session
from swarmlet.manager.dispatcher.transports.relay import BEAT_SECONDS, SILENT_BEATS, TAILS_KEPT
from swarmlet.transport.authorization import Peer
from swarmlet.transport.close_reason import SessionEnded, encode_close_reason
from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import Frames, framed

TAIL_BYTES_KEPT_MIN = 4 << 10
"""The relay caches message tails of at least this size. Shorter tails are sent each time."""
BUFFER_BYTES_MAX = 4 << 20
"""The high-water mark of a link's write buffer. Above it, agents are sent nothing until the relay reads."""

_SESSION_TAG = pb.ManagerMessage(session=pb.SessionInfo()).SerializeToString()[:1]

log = structlog.get_logger(__name__)


class RelayedSessions:
    """The links of all managers that relay sessions."""

    def __init__(self, dispatcher: Dispatcher, *, address: str) -> None:
        """`address` is where agents reach this manager."""
        self.dispatcher = dispatcher
        self.leader = pb.ManagerMessage(session=pb.SessionInfo(leader_address=address)).SerializeToString()
        """The serialised leader address that is appended to each relayed SessionInfo."""
        self._links: dict[str, _Link] = {}

    def accept(self, manager: Peer) -> asyncio.Protocol:
        """Returns the asyncio protocol for a relaying manager's new connection, and closes its old one."""
        former_link = self._links.get(manager.node_id)
        if former_link is not None:
            former_link.abort()
        link = self._links[manager.node_id] = _Link(manager, self)
        return link

    def end_of(self, may_not_relay: Callable[[Peer], bool]) -> None:
        """Closes the links of nodes that are no longer managers."""
        for link in list(self._links.values()):
            if may_not_relay(link.manager):
                link.abort()

    def close(self) -> None:
        """Drops the connections of all relaying managers, which ends the sessions that they carry."""
        for link in list(self._links.values()):
            link.abort()

    @property
    def sessions(self) -> Mapping[str, Sequence[Session]]:
        """The relayed sessions, by the id of the manager that relays them."""
        return {manager_id: link.sessions for manager_id, link in self._links.items()}

    def ended(self, link: _Link) -> None:
        """Unregisters a closed link, unless a newer one has replaced it."""
        if self._links.get(link.manager.node_id) is link:
            del self._links[link.manager.node_id]


class _Link(Connection):
    def __init__(self, manager: Peer, links: RelayedSessions) -> None:
        self.manager = manager
        self.links = links
        self.dispatcher = links.dispatcher
        self.is_full = False
        self._loop = asyncio.get_running_loop()
        self._frames = Frames()
        self._sessions: dict[int, _Relayed] = {}
        self._accepting: asyncio.Task[None] | None = None
        self._watching: asyncio.TimerHandle | None = None
        self._polls_unheard = 0
        self._orders: list[pb.RelayOrder] = []
        self._order_of: dict[tuple[bytes, bool, bool], int] = {}
        """Maps (tail, has no head, ends the session) to the index of the order that batches such messages."""
        self._latest: dict[int, int] = {}
        """The index of the order with each session's latest message, which its next must not precede."""
        self._tails: dict[bytes, int] = {}
        self._tail_number = 0

    @property
    def sessions(self) -> list[Session]:
        """The agents' sessions that this link carries, except those that are still being opened."""
        return [relayed.session for relayed in self._sessions.values() if relayed.session is not None]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Limits the write buffer, starts the idle check, and accepts the link once this manager leads."""
        super().connection_made(transport)
        self._transport.set_write_buffer_limits(high=BUFFER_BYTES_MAX)
        self._accepting = asyncio.create_task(self._accept())
        self._watch()

    async def _accept(self) -> None:
        """Waits until this manager leads, and then sends the relay an empty message to accept its link."""
        await self.dispatcher.begun()
        self._write(pb.RelayOrder())

    def _watch(self) -> None:
        """Closes the link of a manager that hangs, so that its agents can move before they count as DOWN."""
        self._polls_unheard += 1
        if self._polls_unheard > SILENT_BEATS:
            log.warning(
                "closing the link of a relaying manager that has gone silent", manager=self.manager.node_id
            )
            self.abort()
            return
        self._watching = self._loop.call_later(BEAT_SECONDS, self._watch)

    def data_received(self, data: bytes) -> None:
        """Parses the relay's reports, records their heartbeats at once, and schedules handling the rest.

        Drops the link if a report is malformed.
        """
        self._polls_unheard = 0
        try:
            for frame in self._frames.feed(data):
                report = pb.RelayReport.FromString(frame)
                self._take_heartbeats(report)
                self.dispatcher.store.time_slicer.soon(partial(self._take, report))
        except (DecodeError, ValueError) as error:
            node_id = self.manager.node_id
            log.error("a manager does not keep to the protocol", manager=node_id, reason=str(error))
            self.abort()

    def pause_writing(self) -> None:
        """Marks the link as full, so that its sessions hold their messages back."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Marks the link as writable, and schedules sending each session's pending messages."""
        self.is_full = False
        for relayed in self._sessions.values():
            relayed.send_pending()

    def connection_lost(self, _error: Exception | None) -> None:
        """Unregisters the link and ends its sessions, whose agents get time to find another manager."""
        if self._accepting is not None:
            self._accepting.cancel()
        if self._watching is not None:
            self._watching.cancel()
        self.links.ended(self)
        sessions, self._sessions = self._sessions, {}
        if sessions:
            log.info(
                "the link to a relaying manager was lost",
                manager=self.manager.node_id,
                sessions=len(sessions),
            )
        for relayed in sessions.values():
            self.dispatcher.store.time_slicer.soon(relayed.lose)

    def _take_heartbeats(self, report: pb.RelayReport) -> None:
        """Records the heartbeats at once, so that no node counts as silent because this manager is busy."""
        for relayed in self._named(report.heartbeats):
            relayed.heartbeat()
        if report.is_heartbeat:
            self._write(pb.RelayOrder())

    def _take(self, report: pb.RelayReport) -> None:
        """Handles a relay's report: new and ended sessions, agents' messages, and flow control."""
        if not self.is_open:
            return
        for hello in report.hellos:
            self._sessions[hello.session] = relayed = _Relayed(hello.session, self)
            # Under a new leader, one report may contain a thousand hellos.
            self.dispatcher.store.time_slicer.soon(partial(self._begin, relayed, hello))
        for message in report.messages:
            if (relayed_or_none := self._sessions.get(message.session)) is not None:
                relayed_or_none.receive(message.message)
        for number, version in zip(report.applied_sessions, report.applied_versions, strict=False):
            if (relayed_or_none := self._sessions.get(number)) is not None:
                relayed_or_none.applied(version)
        for relayed in self._named(report.full):
            relayed.pauses += 1
        for relayed in self._named(report.free):
            relayed.pauses -= 1
            relayed.send_pending()
        for relayed in self._named(report.ended):
            relayed.close()

    def _begin(self, relayed: _Relayed, hello: pb.RelayedHello) -> None:
        """Starts opening the relayed session in the background, if its agent is still connected."""
        # The agent may have disconnected meanwhile.
        if hello.session in self._sessions:
            relayed.opening = asyncio.create_task(relayed.open(hello))

    def _named(self, numbers: Iterable[int]) -> Iterable[_Relayed]:
        """Returns the sessions with these numbers that still exist."""
        return [relayed for number in numbers if (relayed := self._sessions.get(number)) is not None]

    def notify(self, number: int, head: bytes | None, tail: bytes, *, is_end: bool = False) -> None:
        """Queues the message `head` + `tail` for session `number`; `is_end` also ends that session.

        `head` is the agent-specific part, if any. Sessions with the same `tail` can share one copy of it.
        """
        if not self._orders:
            self._loop.call_soon(self._send)
        key = (tail, head is None, is_end)
        position = self._order_of.get(key, -1)
        if position < self._latest.get(number, 0):
            position = self._order_of[key] = len(self._orders)
            self._orders.append(pb.RelayOrder(tail=tail, is_end=is_end))
        self._latest[number] = position
        order = self._orders[position]
        order.sessions.append(number)
        if head is not None:
            order.heads.append(head)

    def forget(self, number: int) -> None:
        """Unregisters the session with this number, without closing it."""
        self._sessions.pop(number, None)

    def _send(self) -> None:
        """Writes the queued orders to the relaying manager."""
        orders, self._orders = self._orders, []
        self._order_of.clear()
        self._latest.clear()
        for order in orders:
            if len(order.tail) >= TAIL_BYTES_KEPT_MIN:
                self._keep_tail(order)
        self._write(*orders)

    def _keep_tail(self, order: pb.RelayOrder) -> None:
        """Replaces the order's shared payload (`tail`) by its cache number if the relay already has it.

        Otherwise gives the payload a new number, under which the relay caches it.
        """
        tail_number = self._tails.get(order.tail)
        if tail_number is not None:
            order.ClearField("tail")
            order.tail_number = tail_number
            return
        self._tail_number += 1
        self._tails[order.tail] = order.tail_number = self._tail_number
        if len(self._tails) > TAILS_KEPT:
            del self._tails[next(iter(self._tails))]

    def _write(self, *orders: pb.RelayOrder) -> None:
        """Writes the orders to the relaying manager at once, one frame each."""
        self.write(b"".join(framed(order.SerializeToString()) for order in orders))


class _Relayed:
    """One agent's session. Implements `session.MessageSink`."""

    def __init__(self, number: int, link: _Link) -> None:
        self.pauses = 0
        """The agent's pauses minus its resumes. It is a count because reports do not keep their order."""
        self._number = number
        self._link = link
        self._dispatcher = link.dispatcher
        self.session: Session | None = None
        self.opening: asyncio.Task[None] | None = None

    async def open(self, hello: pb.RelayedHello) -> None:
        """Opens the session at the dispatcher, or sends the agent the reason why none begins."""
        try:
            first = pb.AgentMessage.FromString(hello.first)
            session = await self._dispatcher.open(hello.node_id, hello.peer_address, first, self)
        except SwarmletError as error:
            self._send_close_reason(error)
            return
        except Exception:
            log.exception("the session of an agent failed", node=hello.node_id)
            session = None
        if session is None:
            self._send_close_reason(None)
            return
        self.session = session
        if session.closed.is_set():
            self.end()

    def receive(self, message: bytes) -> None:
        """Passes a serialised AgentMessage to the dispatcher; closes the session if it is malformed."""
        if self.session is None:
            # Only an agent that violates the protocol sends more before the response to its hello.
            return
        try:
            self._dispatcher.receive(self.session, pb.AgentMessage.FromString(message))
        except DecodeError:
            self.session.close(InvalidArgument("the agent does not keep to the protocol"))

    def heartbeat(self) -> None:
        """Passes a heartbeat that the relay has answered to the dispatcher, if the session has begun."""
        if self.session is not None:
            self._dispatcher.receive_heartbeat(self.session)

    def applied(self, version: int) -> None:
        """Records that the agent has applied this version of its assignments, if the session has begun."""
        if self.session is not None:
            self.session.applied(version)

    def send_pending(self) -> None:
        """Schedules sending the session's pending messages. Call it when the agent can take more."""
        if self.session is not None:
            self._dispatcher.store.time_slicer.soon(self.session.send_pending)

    def close(self) -> None:
        """Ends the session of an agent that has disconnected."""
        if self.session is not None:
            self.session.close()
            return
        self._link.forget(self._number)
        if self.opening is not None:
            # If `open` finished, it would replace any session that the agent has opened elsewhere by now.
            self.opening.cancel()

    def lose(self) -> None:
        """Ends the session after the loss of its relay, and gives the agent time to find another manager."""
        if self.session is not None:
            self._dispatcher.expect_back(self.session)
        self.close()

    @property
    def is_full(self) -> bool:
        """Whether messages should wait because the agent or its relay has not read the earlier ones."""
        return self.pauses > 0 or self._link.is_full

    def send(self, *parts: bytes) -> None:
        """Queues one serialised ManagerMessage for the agent; adds the leader's address to a SessionInfo."""
        if parts[0].startswith(_SESSION_TAG):
            parts = (*parts, self._link.links.leader)
        if len(parts) == 1:
            self._link.notify(self._number, None, parts[0])
        else:
            tail = parts[1] if len(parts) == 2 else b"".join(parts[1:])
            self._link.notify(self._number, parts[0], tail)

    def end(self) -> None:
        """Sends the agent the reason why its session was closed."""
        session, self.session = self.session, None
        if session is None:
            # `open` then calls this again.
            return
        self._send_close_reason(session.error)

    def _send_close_reason(self, error: Exception | None) -> None:
        """Queues the error as the agent's last message and unregisters the session, if the link is open.

        Anything but a SwarmletError is sent as SessionEnded.
        """
        if not self._link.is_open:
            return
        reason = error if isinstance(error, SwarmletError) else SessionEnded()
        self._link.notify(self._number, None, encode_close_reason(reason), is_end=True)
        self._link.forget(self._number)
