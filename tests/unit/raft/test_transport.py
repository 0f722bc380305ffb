"""The transport between managers: ordered delivery at most once, reconnects, and bounded queues."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import uvloop

from swarmlet.api import pb
from swarmlet.api.wire import MESSAGE_BYTES_MAX
from swarmlet.raft import transport as transport_module
from swarmlet.raft.transport import LET_IN, Connect, PeerStreams, StreamTransport
from swarmlet.transport.framing import framed, header
from tests.unit.raft.managers import Relay, address_of, connector, eventually, listen


class Events:
    """What the node behind a transport is told."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, str]] = []
        self.terms: list[int] = []
        self.room: asyncio.Future[None] | None = None

    def on_message(self, peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        self.seen.append(("message", peer))
        self.terms.append(message.term)
        return self.room

    def on_connected(self, peer: str) -> None:
        self.seen.append(("connected", peer))

    def on_attempt(self, peer: str, refusal: pb.PeerRefusal | None) -> None:
        pass

    def on_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        self.seen.append(("disconnected", peer))

    def count(self, kind: str) -> int:
        return sum(1 for k, _ in self.seen if k == kind)


@asynccontextmanager
async def listening(events: Events, relay: Relay) -> AsyncIterator[None]:
    streams = PeerStreams(events.on_message)
    server = await listen(streams)
    relay.target = address_of(server)
    try:
        yield
    finally:
        server.close()
        streams.close()


@asynccontextmanager
async def calling(events: Events, connect: Connect | None = None) -> AsyncIterator[StreamTransport]:
    transport = StreamTransport(connect or connector("a"), rng=random.Random(1))
    transport.attach(events)
    try:
        yield transport
    finally:
        await transport.close()


@asynccontextmanager
async def relayed() -> AsyncIterator[Relay]:
    relay = Relay()
    await relay.start()
    try:
        yield relay
    finally:
        await relay.stop()


def message(term: int, size: int = 0) -> pb.RaftMessage:
    return pb.RaftMessage(term=term, snapshot_chunk=pb.SnapshotChunk(data=bytes(size)))


async def test_messages_arrive_in_order_and_once() -> None:
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a) as transport:
        transport.set_peers({"b": relay.address})
        await eventually(lambda: a.count("connected") == 1)

        for term in range(500):
            transport.send("b", message(term))

        await eventually(lambda: len(b.terms) == 500)
        assert b.terms == list(range(500))
        assert {peer for _, peer in b.seen} == {"a"}, "the caller is who its connection says"


@pytest.mark.integration
async def test_reading_pauses_while_the_receivers_inbox_is_full() -> None:
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a) as transport:
        transport.set_peers({"b": relay.address})
        await eventually(lambda: a.count("connected") == 1)
        b.room = asyncio.get_running_loop().create_future()

        # Less than the sender gives the connection up for.
        for term in range(50):
            transport.send("b", message(term, 1 << 20))
        await eventually(lambda: len(b.terms) > 0)
        await asyncio.sleep(0.2)
        waiting = len(b.terms)
        room, b.room = b.room, None
        room.set_result(None)

        assert waiting < 25
        await eventually(lambda: b.terms == list(range(50)))


@pytest.mark.integration
async def test_a_peer_that_is_not_listening_is_never_reported_as_connected() -> None:
    a = Events()
    async with relayed() as relay, calling(a) as transport:
        relay.target = "127.0.0.1:1"
        transport.set_peers({"b": relay.address, "c": "127.0.0.1:1"})

        await asyncio.sleep(1.0)

        assert a.seen == []


async def test_a_peer_that_refuses_the_caller_is_never_connected() -> None:
    calls = 0

    def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal calls
        calls += 1
        writer.close()

    a = Events()
    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    try:
        async with calling(a) as transport:
            transport.set_peers({"b": address_of(server)})
            await eventually(lambda: calls >= 3)

            assert a.seen == []
    finally:
        server.close()


@pytest.mark.integration
async def test_a_peer_that_speaks_another_protocol_loses_the_connection() -> None:
    def chat(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(LET_IN + b"and then some")

    a = Events()
    server = await asyncio.start_server(chat, "127.0.0.1", 0)
    try:
        async with calling(a) as transport:
            transport.set_peers({"b": address_of(server)})
            await asyncio.sleep(0.5)

            assert a.seen == []
    finally:
        server.close()


async def test_a_message_sent_without_a_connection_is_lost() -> None:
    a, b = Events(), Events()
    async with relayed() as relay, calling(a) as transport:
        relay.target = "127.0.0.1:1"
        transport.set_peers({"b": relay.address})
        transport.send("b", message(1))

        async with listening(b, relay):
            await eventually(lambda: a.count("connected") == 1)
            transport.send("b", message(2))
            await eventually(lambda: bool(b.terms))

            assert b.terms == [2]


async def test_messages_for_a_broken_connection_are_not_resent_after_a_reconnect() -> None:
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a) as transport:
        transport.set_peers({"b": relay.address})
        await eventually(lambda: a.count("connected") == 1)
        transport.send("b", message(1))
        await eventually(lambda: b.terms == [1])

        relay.is_cut = True
        relay.break_connections()
        for term in range(2, 50):
            transport.send("b", message(term))
        await eventually(lambda: a.count("disconnected") == 1)
        transport.send("b", message(50))
        relay.is_cut = False
        await eventually(lambda: a.count("connected") == 2)
        transport.send("b", message(51))

        await eventually(lambda: b.terms[-1] == 51)
        assert b.terms == [1, 51]
        assert [k for k, _ in a.seen] == ["connected", "disconnected", "connected"]


def test_data_on_an_old_connection_is_dropped_once_the_peer_reconnects() -> None:
    b = Events()
    streams = PeerStreams(b.on_message)
    first, first_end = _accepted(streams)
    second_data = _frames(2), _frames(4)
    first.data_received(_frames(1))
    second, _ = _accepted(streams)
    second.data_received(second_data[0])

    first.data_received(_frames(3))
    second.data_received(second_data[1])
    first.connection_lost(None)
    second.data_received(_frames(5))

    assert b.terms == [1, 2, 4, 5]
    assert first_end.is_aborted


class _End(asyncio.Transport):
    """What a stream writes to, without a network."""

    def __init__(self) -> None:
        super().__init__()
        self.written = b""
        self.is_aborted = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written += bytes(data)

    def is_closing(self) -> bool:
        return self.is_aborted

    def abort(self) -> None:
        self.is_aborted = True


def _accepted(streams: PeerStreams, peer: str = "a") -> tuple[asyncio.Protocol, _End]:
    stream, end = streams.accept(peer), _End()
    stream.connection_made(end)
    return stream, end


def _frames(*terms: int) -> bytes:
    return b"".join(framed(message(term).SerializeToString()) for term in terms)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 7, 1000])
def test_messages_are_decoded_the_same_however_the_bytes_are_split(size: int) -> None:
    b = Events()
    stream, end = _accepted(PeerStreams(b.on_message))
    data = _frames(*range(1, 40))

    for start in range(0, len(data), size):
        stream.data_received(data[start : start + size])

    assert b.terms == list(range(1, 40))
    assert end.written == LET_IN
    assert not end.is_aborted


def test_an_oversized_frame_aborts_the_stream_at_its_header() -> None:
    b = Events()
    stream, end = _accepted(PeerStreams(b.on_message))

    stream.data_received(_frames(1))
    stream.data_received(header(MESSAGE_BYTES_MAX + 1))
    stream.data_received(_frames(2))

    assert end.is_aborted
    assert b.terms == [1]


def test_an_undecodable_frame_ends_the_stream() -> None:
    b = Events()
    stream, end = _accepted(PeerStreams(b.on_message))

    stream.data_received(_frames(1) + framed(b"\xff\xff\xff") + _frames(2))

    assert end.is_aborted
    assert b.terms == [1]


def test_streams_of_removed_peers_end_at_once_and_others_continue() -> None:
    b = Events()
    streams = PeerStreams(b.on_message)
    removed, removed_end = _accepted(streams, "a")
    other, other_end = _accepted(streams, "c")

    streams.end_of({"a"}.__contains__)
    removed.data_received(_frames(1))
    other.data_received(_frames(2))

    assert removed_end.is_aborted
    assert not other_end.is_aborted
    assert b.terms == [2]


async def test_a_peer_that_does_not_read_is_disconnected_at_the_queue_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport_module, "QUEUE_BYTES_MAX", 1 << 20)
    a = Events()
    connected = asyncio.Event()

    async def stall(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(LET_IN)
        connected.set()

    server = await asyncio.start_server(stall, "127.0.0.1", 0, limit=1024)
    try:
        async with calling(a) as transport:
            transport.set_peers({"b": address_of(server)})
            await eventually(lambda: a.count("connected") == 1)

            sent = 0
            while a.count("disconnected") == 0 and sent < 64:
                transport.send("b", message(1, size=1 << 19))
                sent += 1
                await asyncio.sleep(0)

            assert a.count("disconnected") == 1
    finally:
        server.close()


async def test_a_queue_that_overflows_breaks_the_connection_and_a_new_one_follows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport_module, "QUEUE_BYTES_MAX", 1000)
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a) as transport:
        transport.set_peers({"b": relay.address})
        await eventually(lambda: a.count("connected") == 1)

        for term in range(1, 31):
            transport.send("b", message(term, size=0 if term < 20 else 2000))

        await eventually(lambda: a.count("connected") == 2)
        transport.send("b", message(99))
        await eventually(lambda: bool(b.terms) and b.terms[-1] == 99)
        assert b.terms[:-1] == list(range(1, len(b.terms))), "no gap within a connection"


def test_nothing_is_written_to_a_connection_that_has_just_ended() -> None:
    """On the daemon's event loop, whose plain connections fail whoever does."""

    async def send_to_the_end() -> None:
        a, b = Events(), Events()
        async with relayed() as relay, listening(b, relay), calling(a) as transport:
            transport.set_peers({"b": relay.address})
            await eventually(lambda: a.count("connected") == 1)
            call = transport._links["b"]._call
            assert call is not None
            call.abort()
            while a.count("disconnected") == 0:
                transport.send("b", message(1))
                await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(send_to_the_end())


async def test_a_connection_sends_nothing_after_a_dropped_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_module, "QUEUE_BYTES_MAX", 1000)
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a) as transport:
        transport.set_peers({"b": relay.address})
        await eventually(lambda: a.count("connected") == 1)

        transport.send("b", message(1))
        transport.send("b", message(2, size=2000))
        transport.send("b", message(3))

        await eventually(lambda: a.count("connected") == 2)
        assert 3 not in b.terms


async def test_connecting_is_retried_after_an_unexpected_exception() -> None:
    attempts = 0
    real = connector("a")

    async def connect(peer: str, address: str, protocol: Callable[[], asyncio.Protocol]) -> None:
        nonlocal attempts
        attempts += 1
        if attempts < 3:
            raise ValueError("the certificate is being replaced")
        await real(peer, address, protocol)

    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay), calling(a, connect) as transport:
        transport.set_peers({"b": relay.address})

        await eventually(lambda: a.count("connected") == 1)


async def test_a_changed_address_makes_a_new_connection() -> None:
    a, b, c = Events(), Events(), Events()
    async with relayed() as old, relayed() as new, listening(b, old), listening(c, new):
        async with calling(a) as transport:
            transport.set_peers({"b": old.address})
            await eventually(lambda: a.count("connected") == 1)

            transport.set_peers({"b": new.address})
            await eventually(lambda: a.count("connected") == 2)
            transport.send("b", message(7))

            await eventually(lambda: c.terms == [7])
            assert b.terms == []


async def test_closing_leaves_no_task_behind() -> None:
    a, b = Events(), Events()
    async with relayed() as relay, listening(b, relay):
        before = asyncio.all_tasks()
        async with calling(a) as transport:
            transport.set_peers({"b": relay.address, "c": "127.0.0.1:1"})
            await eventually(lambda: a.count("connected") == 1)
            transport.set_peers({})

        left = {t for t in asyncio.all_tasks() - before if "raft-link" in t.get_name()}
        assert left == set()
    assert a.seen[-1] == ("disconnected", "b")
