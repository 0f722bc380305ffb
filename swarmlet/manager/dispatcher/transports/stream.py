"""Agents' sessions in large swarms: a connection each, on which both sides send framed messages.

gRPC takes a millisecond of processor time for a message and its confirmation, which is too much for a
thousand nodes. Certificates and messages are the same as with gRPC. `dispatcher.transport_switch` chooses the
transport.
"""

import asyncio
from collections.abc import Callable

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable
from swarmlet.manager.dispatcher.session import HEARTBEAT_ACK, Session
from swarmlet.manager.dispatcher.transports.buffered_writer import MessageConnection
from swarmlet.manager.dispatcher.transports.relay import Relay, RelayedSession
from swarmlet.manager.dispatcher.validation import FIRST_MESSAGES
from swarmlet.transport.authorization import Peer
from swarmlet.transport.close_reason import SessionEnded, encode_close_reason
from swarmlet.transport.framing import Frames
from swarmlet.util.task_set import cancel

GOODBYE_SECONDS = 1.0
"""How long an agent may take to read why its session ends."""

log = structlog.get_logger(__name__)


class AgentStreams:
    def __init__(self, relay: Relay, *, leader_address: Callable[[], str]) -> None:
        """`leader_address` is where the present leader serves agents, or empty."""
        self.relay = relay
        self.leader_address = leader_address
        self._open: dict[_Stream, None] = {}
        self._newest: dict[str, _Stream] = {}

    def accept(self, peer: Peer, peer_address: str) -> asyncio.Protocol:
        """Returns the asyncio protocol that serves a new connection from the node `peer`."""
        stream = _Stream(peer, peer_address, self)
        self._open[stream] = None
        former_stream = self._newest.get(peer.node_id)
        self._newest[peer.node_id] = stream
        if former_stream is not None and former_stream.session is None:
            # A node has one connection at a time: an older one is left over from a daemon that has ended.
            former_stream.abort()
        return stream

    @property
    def sessions(self) -> list[Session]:
        """The sessions that this manager has as the leader."""
        return [stream.session for stream in self._open if isinstance(stream.session, Session)]

    def end_of(self, is_removed: Callable[[Peer], bool]) -> None:
        """Closes connections of removed nodes that have no session; others are told in their session."""
        for stream in list(self._open):
            if stream.session is None and is_removed(stream.peer):
                stream.abort()

    def ended(self, stream: _Stream) -> None:
        """Unregisters a connection that has ended."""
        self._open.pop(stream, None)
        if self._newest.get(stream.node_id) is stream:
            del self._newest[stream.node_id]

    async def close(self) -> None:
        """Ends all sessions."""
        streams = list(self._open)
        for stream in streams:
            stream.abort()
        await cancel(*(stream.serving for stream in streams))


class _Stream(MessageConnection):
    """One agent's connection in the framed stream transport. Implements `session.MessageSink`."""

    def __init__(self, peer: Peer, peer_address: str, streams: AgentStreams) -> None:
        super().__init__()
        self.peer = peer
        self.node_id = peer.node_id
        self._peer_address = peer_address
        self._streams = streams
        self._relay = streams.relay
        self._loop = asyncio.get_running_loop()
        self._frames = Frames()
        self._first: asyncio.Future[pb.AgentMessage] = self._loop.create_future()
        self.session: Session | RelayedSession | None = None
        self._has_served = False
        """Whether the connection had an earlier session, whose messages may still arrive."""
        self.serving = self._loop.create_task(self._serve())

    def abort(self) -> None:
        """Drops the connection at once, and cancels the asyncio task that serves it."""
        super().abort()
        self.serving.cancel()

    def end(self) -> None:
        """Does nothing: `_serve` sees that the session is closed."""

    def resume_writing(self) -> None:
        """Writes the buffered data and the session's pending messages, now that the transport has room."""
        super().resume_writing()
        if self.session is not None:
            self.session.send_pending()

    def data_received(self, data: bytes) -> None:
        """Handles each complete message from the agent; drops the connection if one is malformed."""
        try:
            for frame in self._frames.feed(data):
                self._take(frame)
        except (DecodeError, ValueError) as error:
            log.warning("an agent does not keep to the protocol", node=self.node_id, reason=str(error))
            self.abort()

    def connection_lost(self, _error: Exception | None) -> None:
        """Closes the connection's session, or cancels the serving task if there is no session."""
        if self.session is not None:
            self.session.close()
        else:
            self.serving.cancel()

    def _take(self, frame: bytes) -> None:
        """Passes an agent's message to its session, or takes it as the first message of a new one."""
        if isinstance(self.session, RelayedSession):
            self.session.receive(frame)
            return
        message = pb.AgentMessage.FromString(frame)
        if self.session is not None:
            self._relay.dispatcher.receive(self.session, message)
            return
        is_beginning = not self._has_served or message.WhichOneof("message") in FIRST_MESSAGES
        if is_beginning and not self._first.done():
            self._first.set_result(message)
            # Acknowledge now, or the agent tries another manager: a thousand hellos may be queued.
            self.send(HEARTBEAT_ACK)
            # Only an agent that violates the protocol sends more before the response to its hello.
            self._transport.pause_reading()

    async def _serve(self) -> None:
        """Serves successive sessions: an agent may keep its connection until this manager leads."""
        reason: SwarmletError = SessionEnded()
        try:
            while True:
                first = await self._first
                try:
                    await self._hold_session(first)
                    break
                except NotLeader as error:
                    self._refuse(NotLeader(error.leader_address or self._streams.leader_address()))
        except SwarmletError as error:
            reason = error
        except Exception:
            log.exception("the session of an agent failed", node=self.node_id)
        finally:
            self._close_with_reason(reason)
            self._streams.ended(self)

    async def _hold_session(self, first: pb.AgentMessage) -> None:
        """Opens a session, waits for its end, and raises the error that ended it, if any."""
        session = await self._relay.open(self.node_id, self._peer_address, first, self)
        if session is None:
            return
        try:
            self.session = session
            self._resume_reading()
            await session.closed.wait()
            error = session.error
            is_deposed = isinstance(error, NotLeader) and not error.leader_address
            if is_deposed and self._relay.is_wanted:
                # The agent continues here: this manager leads again, or relays to the next leader.
                raise NotLeader(self._relay.address)
            if error is not None:
                raise error
        finally:
            self.session = None
            session.close()

    def _refuse(self, reason: NotLeader) -> None:
        """Sends the agent the leader's address, and prepares the connection for the next hello."""
        self._has_served = True
        self._first = self._loop.create_future()
        self._send_close_reason(reason)
        self._resume_reading()

    def _resume_reading(self) -> None:
        """Resumes reading from the agent. Raises Unavailable if the connection was lost."""
        if not self.is_open:
            raise Unavailable("the connection was lost")
        self._transport.resume_reading()

    def _send_close_reason(self, reason: SwarmletError) -> None:
        """Sends the agent the error that ends its session, and leaves the connection open."""
        self.send(encode_close_reason(reason))

    def _close_with_reason(self, reason: SwarmletError) -> None:
        """Sends the agent the error and closes the connection, by force after GOODBYE_SECONDS."""
        if self.is_open:
            self._send_close_reason(reason)
            self._transport.close()
            # Closing alone would wait for the other side to agree.
            self._loop.call_later(GOODBYE_SECONDS, self._transport.abort)
