"""One proxied TCP connection: a client, a backend, and the bytes between them.

Uses asyncio's protocols, not streams, so that a chunk is passed on in the callback that brought it. Both
directions are bounded: if one side reads slowly, nothing more is read from the other. Half-closed connections
stay half-closed. asyncio sets TCP_NODELAY on every TCP transport.

A node that loses power takes with it the requests that it had accepted and not yet answered. If such a
request changes nothing, asking another task turns a failure into a short delay. Only the first bytes of a
connection are checked, and only for the one form of request that may certainly be repeated.
"""

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Any, ClassVar, cast

import structlog

from swarmlet.network.proxy.backends import Backend, BackendPool
from swarmlet.util.sockets import create_transport

CONNECT_SECONDS = 1.0
"""For one attempt. A backend whose node is gone does not answer at all."""
WAIT_SECONDS = 5.0
"""How long a client waits while no backend answers: the gap in a rolling update."""
RETRY_SECONDS = 0.1
REPLAYS_MAX = 2
REPLAY_BYTES_MAX = 16 * 1024
_IDEMPOTENT = (b"GET ", b"HEAD ", b"OPTIONS ")
_END_OF_HEAD = b"\r\n\r\n"
BUFFER_BYTES_MAX = 64 * 1024
SILENT_SECONDS = 15
"""After this, a silent client or backend gets keepalive probes at the same interval, by default nine."""

GONE_SECONDS = 1
"""How long a backend that is gone may leave a packet unanswered before its connection is reset."""
RETRANSMISSIONS_MAX = 3
"""So many in a row take longer than that."""
IPV6_CLIENTS_MAX = 16384
"""Open connections of all ports together. Each takes two of the daemon's files, which must not run out."""

log = structlog.get_logger(__name__)


class ClientConnection(asyncio.Protocol):
    """One client's connection. Finds a backend, and lives as long as the client."""

    _ipv6_clients: ClassVar[set[ClientConnection]] = set()

    def __init__(
        self, pool: BackendPool, *, wait_seconds: float = WAIT_SECONDS, replays: int = REPLAYS_MAX
    ) -> None:
        self._pool = pool
        self._wait_seconds = wait_seconds
        self._replays_left = replays
        self._client: asyncio.Transport
        self._address: tuple[Any, ...] = ()
        self._connecting: asyncio.Task[None] | None = None
        self._backend: Backend | None = None
        self._upstream: _UpstreamConnection | None = None
        # Client bytes that were not sent to any backend yet.
        self._waiting = bytearray()
        # What was sent to a backend that has not answered; None once it cannot be sent again.
        self._unanswered: bytearray | None = bytearray()
        self._client_eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client = cast(asyncio.Transport, transport)
        _set_up(self._client)
        self._address = transport.get_extra_info("peername") or ("::", 0)
        if not self._pool.admits(self._address[0]):
            self._refuse()
            return
        if ":" in self._address[0]:
            if len(self._ipv6_clients) >= IPV6_CLIENTS_MAX:
                self._refuse()
                return
            self._ipv6_clients.add(self)
        self._connect(set())

    def data_received(self, data: bytes) -> None:
        if self._upstream is not None:
            self._send(self._upstream, data)
            return
        self._waiting += data
        if len(self._waiting) >= BUFFER_BYTES_MAX:
            self.pause_client()

    def eof_received(self) -> bool:
        self._client_eof = True
        if self._upstream is not None:
            self._upstream.write_eof()
        return True

    def pause_writing(self) -> None:
        if self._upstream is not None:
            self._upstream.pause()

    def resume_writing(self) -> None:
        if self._upstream is not None:
            self._upstream.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ipv6_clients.discard(self)
        if self._connecting is not None:
            self._connecting.cancel()
        self._drop_backend(abort=exc is not None)

    def upstream_made(self, upstream: _UpstreamConnection) -> bool:
        """Adopts a new connection to the backend, and sends it what has waited. Returns whether it did."""
        if self._backend is None or not self._pool.is_active(self._backend):
            # The client or the backend left while the connection was made, and nothing was sent yet.
            upstream.drop(abort=False)
            return False
        self._upstream = upstream
        if self._waiting:
            self._send(upstream, bytes(self._waiting))
            self._waiting.clear()
        if self._client_eof:
            upstream.write_eof()
        elif not upstream.is_full:
            self._client.resume_reading()
        return True

    def upstream_data(self, data: bytes) -> None:
        self._unanswered = None
        self._client.write(data)

    def upstream_eof(self) -> bool:
        """Replays the request, or passes on the backend's EOF. Returns whether the backend stays open."""
        if self._replay(None) or self._client_eof:
            return False
        self._client.write_eof()
        self._unanswered = None
        return True

    def upstream_lost(self, exc: Exception | None) -> None:
        """Replays the request elsewhere if that is safe. Else closes the client, with a reset on error."""
        if not self._replay(exc):
            self._drop_backend()
            if exc is not None:
                _end_with_reset(self._client)
            self._client.close()

    def backend_gone(self) -> None:
        """Handles the loss of the backend's task or node: an unanswered request may go to another backend."""
        if self._upstream is not None and not self._replay(ConnectionAbortedError()):
            self._upstream.expect_silence()

    def backend_unreachable(self) -> None:
        """Repeats an unanswered request elsewhere, if the client cannot notice. Other connections stay."""
        if self._upstream is not None:
            self._replay(ConnectionAbortedError())

    def pause_client(self) -> None:
        # Not after EOF: resuming would read the EOF again.
        if not self._client_eof:
            self._client.pause_reading()

    def resume_client(self) -> None:
        if not self._client_eof:
            self._client.resume_reading()

    def _connect(self, tried: set[Backend]) -> None:
        """Starts connecting to an untried backend, in the background."""
        self._connecting = asyncio.get_running_loop().create_task(self._find_backend(tried))

    async def _find_backend(self, tried: set[Backend]) -> None:
        """Tries backends until one accepts. Resets the client if none does within the wait time."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        while True:
            self._backend = self._pool.acquire(self, tried)
            if self._backend is not None:
                tried.add(self._backend)
                if await self._try_backend(self._backend):
                    return
                self._drop_backend()
            elif loop.time() >= (deadline := began + self._wait_seconds):
                self._refuse()
                return
            else:
                tried.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(min(deadline, loop.time() + RETRY_SECONDS)):
                        await self._pool.changed()

    def _refuse(self) -> None:
        """Closes the client's connection with a reset."""
        _end_with_reset(self._client)
        self._client.close()

    async def _open(self, backend: Backend) -> socket.socket:
        """Connects to the backend. Raises OSError."""
        dialer = self._pool.dialer
        if dialer is None:
            family = socket.AF_INET6 if ":" in backend.host else socket.AF_INET
            return await _connect_socket(socket.socket(family), backend.host, backend.port)
        if self._pool.preserves_source:
            await dialer.prepare()
            # Usually a refusal, by a server that listens on IPv4 only.
            with suppress(OSError):
                if transparent := dialer.preserving(socket.SOCK_STREAM, backend, self._address):
                    return await _connect_socket(*transparent, backend.port)
        return await _connect_socket(dialer.masquerading(socket.SOCK_STREAM), backend.host, backend.port)

    async def _try_backend(self, backend: Backend) -> bool:
        """Connects to the backend; returns whether it serves the client from now on."""
        upstream = _UpstreamConnection(self)
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                sock = await self._open(backend)
            await create_transport(sock, lambda: upstream)
        except OSError as error:
            if isinstance(error, TimeoutError) and self._pool.dialer is not None:
                # No refusal: without the proxy, the client would have sent its first packet again.
                self._wait_seconds = WAIT_SECONDS
            self._pool.penalise(backend)
            return False
        return upstream.was_adopted

    def _send(self, upstream: _UpstreamConnection, data: bytes) -> None:
        """Writes to the backend, and keeps a copy for as long as the request could be replayed."""
        if self._unanswered is not None:
            self._unanswered += data
            if len(self._unanswered) > REPLAY_BYTES_MAX:
                self._unanswered = None
        upstream.write(data)

    def _replay(self, exc: Exception | None) -> bool:
        """Starts over with another backend if the client cannot notice; returns whether it did."""
        failed = self._backend
        if failed is None or self._unanswered is None or not self._replays_left:
            return False
        if self._unanswered and not is_replayable(self._unanswered):
            return False
        # A backend may close on purpose if it got no data, or if the client has given up. Then it was cut off
        # only if there was a reset, or the backend has left.
        if (self._client_eof or not self._unanswered) and exc is None and self._pool.is_active(failed):
            return False
        self._replays_left -= 1
        self._pool.penalise(failed)
        self._waiting[:0] = self._unanswered
        self._unanswered = bytearray()
        self._drop_backend(abort=True)
        log.debug("asking another backend", task=failed.task_id)
        self._connect({failed})
        return True

    def _drop_backend(self, *, abort: bool = False) -> None:
        upstream, self._upstream = self._upstream, None
        if upstream is not None:
            upstream.drop(abort=abort)
        backend, self._backend = self._backend, None
        if backend is not None:
            self._pool.release(self, backend)


class _UpstreamConnection(asyncio.Protocol):
    """The connection to the backend. The client connection that owns it makes every decision."""

    def __init__(self, owner: ClientConnection) -> None:
        self.owner: ClientConnection | None = owner
        self.was_adopted = False
        self.is_full = False
        self._transport: asyncio.Transport
        self._eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _set_up(self._transport)
        # No later: uvloop starts reading after this call, even if it has paused the transport.
        self.was_adopted = self.owner is not None and self.owner.upstream_made(self)

    def data_received(self, data: bytes) -> None:
        if self.owner is not None:
            self.owner.upstream_data(data)

    def eof_received(self) -> bool:
        self._eof = True
        return self.owner is not None and self.owner.upstream_eof()

    def pause_writing(self) -> None:
        self.is_full = True
        if self.owner is not None:
            self.owner.pause_client()

    def resume_writing(self) -> None:
        self.is_full = False
        if self.owner is not None:
            self.owner.resume_client()

    def connection_lost(self, exc: Exception | None) -> None:
        owner, self.owner = self.owner, None
        if owner is not None:
            # It is no failure if the backend refuses more data after the end of its answer.
            owner.upstream_lost(None if self._eof else exc)

    def write(self, data: bytes) -> None:
        self._transport.write(data)

    def write_eof(self) -> None:
        if self._eof:
            self._transport.close()
        elif not self._transport.is_closing():
            self._transport.write_eof()

    def pause(self) -> None:
        if not self._eof:
            self._transport.pause_reading()

    def resume(self) -> None:
        if not self._eof:
            self._transport.resume_reading()

    def expect_silence(self) -> None:
        """Ends the connection to a backend that is gone, as soon as its host leaves a packet unanswered.

        A host that still answers may have more to deliver. What was received is passed on either way.
        """
        with suppress(OSError):
            connection = self._transport.get_extra_info("socket")
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_SECONDS * 1000)
            _keep_alive(connection, GONE_SECONDS)
            # The kernel would look at the timeout only at its next retransmission, up to two minutes away.
            retransmissions = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)[2]
            if retransmissions >= RETRANSMISSIONS_MAX and self.owner is not None:
                self.owner.upstream_lost(TimeoutError())

    def drop(self, *, abort: bool) -> None:
        """Closes the backend connection without notifying its client connection."""
        self.owner = None
        if abort:
            _end_with_reset(self._transport)
            self._transport.abort()
        else:
            self._transport.close()


async def _connect_socket(sock: socket.socket, host: str, port: int) -> socket.socket:
    """Connects the socket to a backend and returns it. Closes it on failure."""
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
        # The loop sets this only on sockets that name their protocol.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except BaseException:
        sock.close()
        raise
    return sock


def _set_up(transport: asyncio.Transport) -> None:
    """Limits the transport's write buffer, and turns on TCP keepalive."""
    transport.set_write_buffer_limits(high=BUFFER_BYTES_MAX)
    # This host answers keepalive probes of both ends, so neither notices that the other is gone.
    _keep_alive(transport.get_extra_info("socket"), SILENT_SECONDS)


def _keep_alive(connection: socket.socket, seconds: int) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)


def _end_with_reset(transport: asyncio.Transport) -> None:
    """Makes `close` send a reset, so that the other end does not take what it has received for complete."""
    connection = transport.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def is_replayable(sent: bytes | bytearray) -> bool:
    """Whether `sent` is exactly one complete HTTP/1 request without a body that changes nothing.

    The methods are those that RFC 9110 calls safe, except TRACE.
    """
    if len(sent) > REPLAY_BYTES_MAX or not sent.startswith(_IDEMPOTENT):
        return False
    if sent.find(_END_OF_HEAD) != len(sent) - len(_END_OF_HEAD):
        return False
    lines = bytes(sent).split(b"\r\n")
    if any(b"\n" in line or b"\r" in line for line in lines):
        # Some servers take either for the end of a line, and then see other headers than we do.
        return False
    if not lines[0].rpartition(b" ")[2].startswith(b"HTTP/1."):
        return False
    return not any(_announces_body(line) for line in lines[1:])


def _announces_body(line: bytes) -> bool:
    name, _, value = line.partition(b":")
    match name.strip().lower():
        case b"transfer-encoding":
            return True
        case b"content-length":
            return value.strip() != b"0"
    return False
