"""Messages between managers: one connection per direction and pair, frames of a length and a RaftMessage.

The caller gets one byte when it is accepted; from then on only it sends. What a
connection carries arrives in order and once; a new one starts empty, and the receiver
drops the old one first. What is queued is bounded: a peer that does not keep up loses its
connection, and the leader starts again from what the peer confirmed. A manager that does not
keep up itself, with a disk that hangs for instance, stops reading.

The owner decides how connections are made, and which are accepted: see `transport.dialer`.
"""

import asyncio
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.wire import MESSAGE_BYTES_MAX
from swarmlet.raft.peers import PeerEvents
from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import Frames, framed
from swarmlet.transport.tls import caller_host
from swarmlet.util.backoff import Backoff
from swarmlet.util.task_set import TaskSet

QUEUE_BYTES_MAX = 64 << 20
RECONNECT_SECONDS_MIN = 0.05
RECONNECT_SECONDS_MAX = 0.5
CONNECT_TIMEOUT_SECONDS = 5.0
"""For three round trips, on a link that may be slow or lose packets."""
LET_IN = b"\x01"
_DATE_CAUSES = {9: pb.REFUSAL_CAUSE_NOT_YET_VALID, 10: pb.REFUSAL_CAUSE_EXPIRED}
"""Refusal causes by OpenSSL's verify code. It checks the dates last, so the certificate is the peer's own."""

type Connect = Callable[[str, str, Callable[[], asyncio.Protocol]], Awaitable[object]]
"""(node id, address, protocol): connects to that node and to no other. Raises OSError or SwarmletError."""

type OnMessage = Callable[[str, pb.RaftMessage], asyncio.Future[None] | None]

log = structlog.get_logger(__name__)


class StreamTransport:
    """Implements `peers.PeerTransport`. `attach` must be called before the first peer is set."""

    def __init__(self, connect: Connect, *, rng: random.Random) -> None:
        self._connect = connect
        self._rng = rng
        self._events: PeerEvents | None = None
        self._links: dict[str, _Link] = {}
        self._link_tasks = TaskSet()
        self._encoded: tuple[pb.RaftMessage, bytes] | None = None

    def attach(self, events: PeerEvents) -> None:
        """Sets the receiver of connection events."""
        self._events = events

    def set_peers(self, peers: Mapping[str, str]) -> None:
        assert self._events is not None
        for peer in [node_id for node_id, link in self._links.items() if peers.get(node_id) != link.address]:
            self._links.pop(peer).task.cancel()
        for peer, address in peers.items():
            if peer not in self._links:
                link = self._links[peer] = _Link(peer, address, self._connect, self._events, self._rng)
                link.task = self._link_tasks.spawn(link.run())

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        """Sends a message, or drops it if the peer is not connected.

        A message must not be changed after the first call with it.
        """
        link = self._links.get(peer)
        if link is None or not link.is_open:
            return
        # The leader often sends all followers the same message, one after the other.
        if self._encoded is None or self._encoded[0] is not message:
            self._encoded = message, framed(message.SerializeToString())
        link.send(self._encoded[1])

    async def close(self) -> None:
        self._links.clear()
        await self._link_tasks.cancel()


@dataclass(eq=False)
class _Link:
    """This manager's connection to one peer, made again whenever it breaks."""

    peer: str
    address: str
    connect: Connect
    events: PeerEvents
    rng: random.Random
    task: asyncio.Task[None] = field(init=False)
    """The task of `run`."""
    _call: _Call | None = field(init=False, default=None)
    """The connection, while the peer accepts it."""

    @property
    def is_open(self) -> bool:
        return self._call is not None and self._call.is_open

    def send(self, frame: bytes) -> None:
        """Sends a frame, or closes the link if too much is waiting. The link must be open."""
        assert self._call is not None
        if len(frame) > MESSAGE_BYTES_MAX or self._call.waiting_bytes + len(frame) > QUEUE_BYTES_MAX:
            log.warning(
                "closing the connection to a peer", peer=self.peer, reason="too much data is waiting for it"
            )
            self._call.abort()
        else:
            self._call.write(frame)

    async def run(self) -> None:
        """Keeps the peer connected until cancelled, reconnecting with backoff."""
        backoff = Backoff(RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX)
        while True:
            try:
                if await self._stream():
                    backoff.reset()
            except TimeoutError:
                log.debug("a peer does not answer", peer=self.peer, address=self.address)
            except (OSError, SwarmletError) as error:
                log.debug("cannot reach a peer", peer=self.peer, address=self.address, error=str(error))
            except Exception:
                # A defect must not keep this manager from connecting to the peer again.
                log.exception("connection to peer failed", peer=self.peer, address=self.address)
            await asyncio.sleep(backoff.next_seconds() * self.rng.uniform(0.5, 1.0))

    async def _stream(self) -> bool:
        """Opens one connection and waits for its end. Returns whether the peer had accepted this manager."""
        call = _Call()
        try:
            await self._attempt(call)
            if not call.is_accepted:
                log.debug("cannot reach a peer", peer=self.peer, address=self.address, error="refused")
                return False
            self._call = call
            self.events.on_connected(self.peer)
            try:
                await call.ended.wait()
            finally:
                self._call = None
                self.events.on_disconnected(self.peer, timed_out=call.has_timed_out)
            return True
        finally:
            call.abort()

    async def _attempt(self, call: _Call) -> None:
        """Connects, waits until the peer accepts or closes, and reports the outcome. Raises as `connect`."""
        cause = None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                await self.connect(self.peer, self.address, lambda: call)
                await call.settled.wait()
            if not call.is_accepted and not call.has_timed_out:
                cause = pb.REFUSAL_CAUSE_BY_PEER
        except ssl.SSLCertVerificationError as error:
            cause = _DATE_CAUSES.get(error.verify_code)
            raise
        finally:
            refusal = None
            if cause is not None:
                refusal = pb.PeerRefusal(node_id=self.peer, cause=cause, clock_seconds=int(time.time()))
            self.events.on_attempt(self.peer, refusal)


class _Call(Connection):
    """An outgoing connection. Signals whether the peer accepted it, and when it ends."""

    def __init__(self) -> None:
        self.is_accepted = False
        self.has_timed_out = False
        self.settled = asyncio.Event()
        self.ended = asyncio.Event()

    @property
    def waiting_bytes(self) -> int:
        """The bytes in the write buffer."""
        return self._transport.get_write_buffer_size()

    def data_received(self, data: bytes) -> None:
        """Handles the peer's acceptance byte. Any other data aborts the connection."""
        if data != LET_IN or self.is_accepted:
            log.warning("closing the connection to a peer", reason="it does not keep to the protocol")
            self.abort()
            return
        self.is_accepted = True
        self.settled.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.has_timed_out = isinstance(error, TimeoutError)
        self.settled.set()
        self.ended.set()


class PeerStreams:
    """The incoming connections. Peers are identified by their certificates, never by what they send."""

    def __init__(self, on_message: OnMessage) -> None:
        """`on_message`: see `peers.PeerEvents`."""
        self._on_message = on_message
        self._current: dict[str, _Stream] = {}

    def accept(self, peer: str) -> asyncio.Protocol:
        """Returns the asyncio protocol for an authorised peer's new connection, and closes its old one."""
        previous_stream = self._current.get(peer)
        if previous_stream is not None:
            # What that connection has not delivered yet is outdated.
            previous_stream.abort()
        stream = self._current[peer] = _Stream(peer, self._on_message, self._on_end)
        return stream

    def host_of(self, peer: str) -> str:
        """The IP address that the peer's present connection comes from; empty without one."""
        stream = self._current.get(peer)
        return stream.host if stream is not None else ""

    def end_of(self, is_removed: Callable[[str], bool]) -> None:
        """Closes the connections of removed nodes."""
        for peer, stream in list(self._current.items()):
            if is_removed(peer):
                log.warning("stream ended", peer=peer, reason="removed from the swarm")
                stream.abort()

    def close(self) -> None:
        for stream in list(self._current.values()):
            stream.abort()

    def _on_end(self, stream: _Stream) -> None:
        """Forgets a closed stream, unless a newer one has replaced it."""
        if self._current.get(stream.peer) is stream:
            del self._current[stream.peer]


class _Stream(Connection):
    """An incoming connection, whose frames are decoded and passed to `on_message`."""

    def __init__(self, peer: str, on_message: OnMessage, on_end: Callable[[_Stream], None]) -> None:
        self.peer = peer
        self._on_message = on_message
        self._on_end = on_end
        self._is_waiting = False
        self._frames = Frames()

    @property
    def host(self) -> str:
        return caller_host(self._transport) if self.is_open else ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.write(LET_IN)

    def data_received(self, data: bytes) -> None:
        if not self.is_open:
            return
        try:
            for frame in self._frames.feed(data):
                self._wait_for(self._on_message(self.peer, pb.RaftMessage.FromString(frame)))
        except (DecodeError, ValueError) as error:
            log.error("stream ended", peer=self.peer, reason=str(error))
            self.abort()

    def _wait_for(self, capacity: asyncio.Future[None] | None) -> None:
        """Pauses reading until `capacity` is done. Meanwhile the peer queues messages or disconnects."""
        if capacity is not None and self.is_open and not self._is_waiting:
            self._is_waiting = True
            self._transport.pause_reading()
            capacity.add_done_callback(self._resume_reading)

    def _resume_reading(self, _: asyncio.Future[None]) -> None:
        self._is_waiting = False
        if self.is_open:
            self._transport.resume_reading()

    def connection_lost(self, _error: Exception | None) -> None:
        self._on_end(self)
