"""Writes messages of any size to a connection, with bounded buffering.

TLS keeps a buffer as large as its largest single write, for each of thousands of connections, and data for an
agent that does not read stays in memory. So large messages are written in pieces, as the agent reads them.
Queued parts are not copied, so sessions can share them.
"""

import asyncio
from collections import deque

from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import framed, header

PIECE_BYTES = 16 << 10


class MessageConnection(Connection):
    def __init__(self) -> None:
        self._left: deque[memoryview] = deque()
        self._is_paused = False

    @property
    def is_full(self) -> bool:
        """Whether earlier messages are still buffered because the peer has not read them."""
        return self._is_paused or bool(self._left)

    def send(self, *parts: bytes) -> None:
        """Sends the concatenated `parts` as one length-prefixed message, unless the connection is closed."""
        if not self.is_open:
            return
        length = sum(map(len, parts))
        if length < PIECE_BYTES and not self._left:
            self._transport.write(framed(b"".join(parts)))
            return
        self._left.append(memoryview(header(length)))
        self._left.extend(map(memoryview, parts))
        self._write_pending()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keeps the transport, and makes it pause writing above PIECE_BYTES until its buffer is empty."""
        super().connection_made(transport)
        self._transport.set_write_buffer_limits(high=PIECE_BYTES, low=0)

    def pause_writing(self) -> None:
        """Holds further data back; asyncio calls it when the transport's buffer is full."""
        self._is_paused = True

    def resume_writing(self) -> None:
        """Continues writing the queued data; asyncio calls it when the transport's buffer has drained."""
        self._is_paused = False
        self._write_pending()

    def _write_pending(self) -> None:
        """Writes the queued data in pieces of up to PIECE_BYTES, until none is left or writing is paused."""
        while self._left and not self._is_paused:
            piece, capacity = [], PIECE_BYTES
            while self._left and capacity:
                part = self._left.popleft()
                if len(part) > capacity:
                    self._left.appendleft(part[capacity:])
                piece.append(part[:capacity])
                capacity -= len(piece[-1])
            self._transport.write(b"".join(piece))
