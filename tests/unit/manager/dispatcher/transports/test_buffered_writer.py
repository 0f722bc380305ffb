"""Messages of any size go out piece by piece, as they are read."""

import asyncio

from swarmlet.manager.dispatcher.transports.buffered_writer import PIECE_BYTES, MessageConnection
from swarmlet.transport.framing import Frames


class _Transport(asyncio.Transport):
    """Takes one piece, then no more until it is read."""

    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[bytes] = []
        self.writer = MessageConnection()
        self.writer.connection_made(self)

    def is_closing(self) -> bool:
        return False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.limits = high, low

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.pieces.append(bytes(data))
        self.writer.pause_writing()

    def is_read(self) -> None:
        self.writer.resume_writing()


def test_a_large_message_is_written_as_the_peer_reads_and_later_messages_follow() -> None:
    transport = _Transport()
    shared = b"x" * (3 * PIECE_BYTES)

    transport.writer.send(b"own", shared, b"end")
    transport.writer.send(b"later")

    assert len(transport.pieces) == 1
    while transport.writer.is_full:
        transport.is_read()
    assert max(map(len, transport.pieces)) == PIECE_BYTES
    assert list(Frames().feed(b"".join(transport.pieces))) == [b"own" + shared + b"end", b"later"]


def test_a_small_message_is_written_immediately() -> None:
    transport = _Transport()

    transport.writer.send(b"a", b"b")

    assert list(Frames().feed(transport.pieces[0])) == [b"ab"]
