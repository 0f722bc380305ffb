"""The base of asyncio protocols that write to their connection."""

import asyncio
from typing import cast


class _NullTransport(asyncio.Transport):
    """The placeholder before a connection is made. It behaves like a closed transport."""

    def is_closing(self) -> bool:
        return True

    def close(self) -> None:
        return

    abort = pause_reading = resume_reading = close


class Connection(asyncio.Protocol):
    _transport: asyncio.Transport = _NullTransport()

    @property
    def is_open(self) -> bool:
        return not self._transport.is_closing()

    def abort(self) -> None:
        self._transport.abort()

    def write(self, data: bytes) -> None:
        """Writes the data, unless the connection has ended: not every transport tolerates that."""
        if self.is_open:
            self._transport.write(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
