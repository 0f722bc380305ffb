"""Messages on a connection without gRPC: each is preceded by its length."""

import struct
from collections.abc import Iterator

from swarmlet.api.wire import MESSAGE_BYTES_MAX

_LENGTH = struct.Struct(">I")


def header(length: int) -> bytes:
    """The prefix of a message of `length` bytes."""
    return _LENGTH.pack(length)


def framed(message: bytes) -> bytes:
    return header(len(message)) + message


class BrokenFrame(ValueError):
    """The other side does not keep to the protocol; the connection cannot be used any more."""


class Frames:
    """Reassembles the length-prefixed messages of one connection from chunks of bytes."""

    def __init__(self, header: struct.Struct = _LENGTH, *, bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        """`header` is what precedes each message; its first field is the message's length."""
        self._header = header
        self._bytes_max = bytes_max
        self._rest = bytearray()
        self._needed_bytes = 0
        """The buffer size that completes the next message. It avoids a copy for every chunk."""

    def feed(self, data: bytes) -> Iterator[bytes]:
        """The messages that `data` completes. Raises BrokenFrame for one that is too large."""
        return (message for _, message in self.with_headers(data))

    def with_headers(self, data: bytes) -> Iterator[tuple[tuple[int, ...], bytes]]:
        """Like `feed`, but yields each message with the fields of its header."""
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed_bytes:
                return
            data = bytes(self._rest)
        position, size = 0, self._header.size
        self._needed_bytes = size
        while len(data) - position >= size:
            fields = self._header.unpack_from(data, position)
            if fields[0] > self._bytes_max:
                raise BrokenFrame(f"a message of {fields[0]} bytes; the limit is {self._bytes_max}")
            end = position + size + fields[0]
            if end > len(data):
                self._needed_bytes = end - position
                break
            yield fields, data[position + size : end]
            position = end
        self._rest = bytearray(data[position:])
