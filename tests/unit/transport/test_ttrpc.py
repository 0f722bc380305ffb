"""ttRPC: callers against the server, over a real socket."""

import asyncio
import itertools
import queue
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.lab.client import _ThreadedChannel as Channel
from swarmlet.transport.framing import BrokenFrame
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc import server as server_module
from swarmlet.transport.ttrpc.blocking import BlockingChannel, CallFailed, StatusCode
from swarmlet.transport.ttrpc.frames import Frame, Splitter
from swarmlet.transport.ttrpc.server import Server

TIMEOUT_SECONDS = 20


class Methods:
    """What the tests' server does; `ended` is set when a call that never ends by itself is cancelled."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.ended = asyncio.Event()

    async def echo(self, request: bytes, context: Any) -> bytes:
        return request

    async def terms(self, request: bytes, context: Any) -> bytes:
        return f"{dict(context.invocation_metadata())} {context.time_remaining():.0f}".encode()

    async def refuse(self, request: bytes, context: Any) -> bytes:
        context.set_trailing_metadata((("why", "because"),))
        await context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
        return b""

    async def fail(self, request: bytes, context: Any) -> bytes:
        raise RuntimeError("a secret of the inside")

    async def hang(self, request: bytes, context: Any) -> bytes:
        self.began.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.set()
        return b""

    async def count(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        try:
            for number in range(int(request)):
                yield str(number).encode().ljust(1000)
            self.began.set()
        finally:
            self.ended.set()

    async def total(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return str(sum([len(request) async for request in requests])).encode()

    async def answers(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        try:
            async for request in requests:
                yield request.upper()
        finally:
            self.ended.set()

    async def ignore(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        try:
            yield b"go on"
            await asyncio.Event().wait()
        finally:
            self.ended.set()


def handlers(methods: Methods) -> dict[str, Any]:
    unary, streamed = grpc.unary_unary_rpc_method_handler, grpc.unary_stream_rpc_method_handler
    return {
        "Echo": unary(methods.echo, _same, _same),
        "Terms": unary(methods.terms, _same, _same),
        "Refuse": unary(methods.refuse, _same, _same),
        "Fail": unary(methods.fail, _same, _same),
        "Hang": unary(methods.hang, _same, _same),
        "Count": streamed(methods.count, _same, _same),
        "Answers": grpc.stream_stream_rpc_method_handler(methods.answers, _same, _same),
        "Ignore": grpc.stream_stream_rpc_method_handler(methods.ignore, _same, _same),
        "Total": grpc.stream_unary_rpc_method_handler(methods.total, _same, _same),
    }


def _same(payload: bytes) -> bytes:
    return payload


@asynccontextmanager
async def serving(socket: Path) -> AsyncGenerator[Methods]:
    methods, server = Methods(), Server()
    server.add_registered_method_handlers("test.Service", handlers(methods))
    await server.listen(socket)
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            yield methods
    finally:
        await server.stop()
        socket.unlink(missing_ok=True)


@asynccontextmanager
async def a_channel(socket: Path) -> AsyncGenerator[Channel]:
    channel = Channel(socket)
    try:
        yield channel
    finally:
        channel.close()


def method(channel: Channel, name: str) -> Any:
    return channel.unary_unary(f"/test.Service/{name}", _same, _same)


def counting(channel: Channel) -> Any:
    return channel.unary_stream("/test.Service/Count", _same, _same)


async def test_concurrent_calls_each_get_their_own_response(tmp_path: Path) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        echo = method(channel, "Echo")

        for _ in range(3):
            responses = await asyncio.gather(*(echo(str(n).encode(), timeout=10) for n in range(60)))

            assert responses == [str(n).encode() for n in range(60)]


async def test_a_connection_can_carry_many_calls_at_once(tmp_path: Path) -> None:
    path, numbers = "/test.Service/Echo", range(1, 6001, 2)
    responses: dict[int, bytes] = {}
    async with serving(tmp_path / "s"):
        reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
        for n in numbers:
            writer.write(frames.request_frame(n, path, str(n).encode(), timeout=10, metadata=()))
        splitter = Splitter()
        while len(responses) < len(numbers):
            for frame in splitter.feed(await reader.read(1 << 16)):
                responses[frame.stream_id] = CallFailed.payload_of(frame)
        writer.close()

    assert responses == {n: str(n).encode() for n in numbers}


async def test_a_handler_sees_the_callers_metadata_and_deadline(tmp_path: Path) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        response = await method(channel, "Terms")(b"", timeout=100.2, metadata=(("stale", "1"),))

    assert response == b"{'stale': '1'} 100"


async def test_an_error_response_has_its_code_message_and_trailers(tmp_path: Path) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        with pytest.raises(CallFailed) as refusal:
            await method(channel, "Refuse")(b"")

    assert refusal.value.code() is StatusCode.NOT_FOUND
    assert refusal.value.details() == "no such thing"
    assert refusal.value.trailing_metadata() == (("why", "because"),)


@pytest.mark.parametrize(
    ("name", "code"), [("Fail", StatusCode.UNKNOWN), ("Missing", StatusCode.UNIMPLEMENTED)]
)
async def test_an_unexpected_error_fails_the_call_without_leaking_details(
    tmp_path: Path, name: str, code: StatusCode
) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        with pytest.raises(CallFailed) as failure:
            await method(channel, name)(b"")

        assert await method(channel, "Echo")(b"on") == b"on"

    assert failure.value.code() is code
    assert "secret" not in failure.value.details()


async def test_a_call_ends_with_its_deadline_on_both_sides(tmp_path: Path) -> None:
    async with serving(tmp_path / "s") as methods, a_channel(tmp_path / "s") as channel:
        with pytest.raises(CallFailed) as failure:
            await method(channel, "Hang")(b"", timeout=0.05)
        await methods.ended.wait()

    assert failure.value.code() is StatusCode.DEADLINE_EXCEEDED


async def test_a_handler_is_cancelled_when_its_caller_disconnects(tmp_path: Path) -> None:
    async with serving(tmp_path / "s") as methods:
        async with a_channel(tmp_path / "s") as channel:
            call = asyncio.create_task(method(channel, "Hang")(b""))
            await methods.began.wait()

        with pytest.raises(CallFailed) as failure:
            await call
        await methods.ended.wait()

    assert failure.value.code() is StatusCode.UNAVAILABLE


async def test_calls_fail_when_the_server_stops_and_the_channel_reconnects_after_a_restart(
    tmp_path: Path,
) -> None:
    async with a_channel(tmp_path / "s") as channel:
        async with serving(tmp_path / "s") as methods:
            call = asyncio.create_task(method(channel, "Hang")(b""))
            await methods.began.wait()
        with pytest.raises(CallFailed):
            await call
        with pytest.raises(CallFailed) as failure:
            await method(channel, "Echo")(b"", timeout=5)
        waiting = asyncio.create_task(method(channel, "Echo")(b"hi", timeout=10, wait_for_ready=True))
        async with serving(tmp_path / "s"):
            assert await waiting == b"hi"

    assert "failed to connect" in failure.value.details()


async def test_a_stream_applies_backpressure_and_ends_when_its_reader_closes(tmp_path: Path) -> None:
    async with serving(tmp_path / "s") as methods, a_channel(tmp_path / "s") as channel:
        async with aclosing(counting(channel)(b"1000000")) as responses:
            assert [int(await anext(responses)) for _ in range(3)] == [0, 1, 2]
            assert await method(channel, "Echo")(b"meanwhile") == b"meanwhile"
            assert not methods.began.is_set()
        await methods.ended.wait()

        assert not methods.began.is_set()


@pytest.mark.integration
async def test_a_stream_delivers_all_messages_in_order(tmp_path: Path) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        responses = [int(response) async for response in counting(channel)(b"5000")]

    assert responses == list(range(5000))


async def test_the_blocking_channel_supports_calls_errors_deadlines_and_streams(tmp_path: Path) -> None:
    channel = BlockingChannel(tmp_path / "s")

    def ask() -> None:
        unary = [channel.unary_unary(f"/test.Service/{n}", _same, _same) for n in ("Echo", "Refuse", "Hang")]
        assert unary[0](b"x", timeout=5) == b"x"
        with pytest.raises(CallFailed, match="no such thing") as refusal:
            unary[1](b"")
        assert refusal.value.code() is StatusCode.NOT_FOUND
        assert refusal.value.trailing_metadata() == (("why", "because"),)
        with pytest.raises(CallFailed, match="Deadline"):
            unary[2](b"", timeout=0.05)
        count = channel.unary_stream("/test.Service/Count", _same, _same)
        assert [int(n) for n in count(b"300")] == list(range(300))
        total = channel.stream_unary("/test.Service/Total", _same, _same)
        assert total((b"x" * 100_000 for _ in range(100)), timeout=10) == b"10000000"

    async with serving(tmp_path / "s"):
        await asyncio.to_thread(ask)
    with pytest.raises(CallFailed, match="failed to connect"):
        ask()


async def test_a_blocking_upload_ends_when_it_is_refused(tmp_path: Path) -> None:
    upload = BlockingChannel(tmp_path / "s").stream_unary("/test.Service/Missing", _same, _same)

    async with serving(tmp_path / "s"):
        with pytest.raises(CallFailed) as refusal:
            await asyncio.to_thread(upload, iter(lambda: b"x" * 1000, None), timeout=5)

    assert refusal.value.code() is StatusCode.UNIMPLEMENTED


async def test_another_thread_can_end_a_blocking_stream(tmp_path: Path) -> None:
    count = BlockingChannel(tmp_path / "s").unary_stream("/test.Service/Count", _same, _same)
    has_begun = threading.Event()

    def read(call: Any) -> str:
        try:
            for _ in call:
                has_begun.set()
        except CallFailed as failure:
            return failure.details()
        return ""

    async with serving(tmp_path / "s") as methods:
        call = await asyncio.to_thread(count, b"1000000")
        reading = asyncio.create_task(asyncio.to_thread(read, call))
        await asyncio.to_thread(has_begun.wait, TIMEOUT_SECONDS)
        call.cancel()

        assert "lost" in await reading
        await methods.ended.wait()


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        frames.encode(1, frames.REQUEST, b"\xff\xff\xff"),
        frames.encode(1, 9, b""),
        b"\xff" * 4096,
    ],
)
async def test_garbage_ends_its_own_connection_only(tmp_path: Path, garbage: bytes) -> None:
    async with serving(tmp_path / "s"), a_channel(tmp_path / "s") as channel:
        reader, writer = await asyncio.open_unix_connection(str(tmp_path / "s"))
        writer.write(garbage)

        assert await reader.read() == b""
        writer.close()
        assert await method(channel, "Echo")(b"on") == b"on"


async def test_only_its_owner_may_open_the_socket(tmp_path: Path) -> None:
    async with serving(tmp_path / "s"):
        assert (tmp_path / "s").stat().st_mode & 0o777 == 0o600


@pytest.mark.integration
@given(st.lists(st.tuples(st.integers(1, 2**31), st.binary(max_size=300))), st.data())
def test_frames_are_reassembled_however_the_stream_is_split(
    contents: list[tuple[int, bytes]], data: st.DataObject
) -> None:
    wire = b"".join(frames.encode(stream_id, frames.DATA, content) for stream_id, content in contents)
    splitter = Splitter()
    taken: list[Frame] = []
    while wire:
        size = data.draw(st.integers(1, len(wire)))
        taken += splitter.feed(wire[:size])
        wire = wire[size:]

    assert taken == [Frame(stream_id, frames.DATA, 0, content) for stream_id, content in contents]


@pytest.mark.integration
@pytest.mark.timeout(20)
def test_a_large_frame_is_reassembled_in_linear_time() -> None:
    """In as many pieces as a socket gives, it took over a minute when each piece cost a copy of all."""
    content = bytes(frames.FRAME_BYTES_MAX)
    wire = frames.encode(1, frames.DATA, content)
    splitter = Splitter()

    taken = [
        frame for at in range(0, len(wire), 1 << 16) for frame in splitter.feed(wire[at : at + (1 << 16)])
    ]

    assert taken == [Frame(1, frames.DATA, 0, content)]


def test_a_frame_that_is_too_large_is_refused_by_its_header() -> None:
    header = frames.encode(1, frames.DATA, b"")
    too_large = (frames.FRAME_BYTES_MAX + 1).to_bytes(4, "big") + header[4:]

    with pytest.raises(BrokenFrame, match="limit"):
        list(Splitter().feed(too_large))


async def test_a_bidirectional_stream_runs_until_the_client_cancels(tmp_path: Path) -> None:
    sending: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def talk() -> list[bytes]:
        converse: Any = BlockingChannel(tmp_path / "s").stream_stream("/test.Service/Answers", _same, _same)
        heard = []
        call = converse(iter(sending.get, b""))
        for response in call:
            heard.append(response)
            if len(heard) == 2:
                call.cancel()
                return heard
            sending.put(b"second")
        return heard

    async with serving(tmp_path / "s") as methods:
        sending.put(b"first")
        assert await asyncio.to_thread(talk) == [b"FIRST", b"SECOND"]
        await methods.ended.wait()
    sending.put(b"")


async def test_a_client_disconnect_is_noticed_even_if_the_handler_does_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "PROBE_SECONDS", 0.05)
    sent = threading.Event()

    def too_much() -> Iterator[bytes]:
        for number in itertools.count():
            if number > 2 * server_module.UPLOAD_BYTES_MAX // 100_000:
                sent.set()
            yield bytes(100_000)

    def talk() -> None:
        converse: Any = BlockingChannel(tmp_path / "s").stream_stream("/test.Service/Ignore", _same, _same)
        call = converse(too_much())
        responses = iter(call)
        assert next(responses) == b"go on"
        # More than is read ahead and fits on the way never goes out.
        assert not sent.wait(0.3)
        call.cancel()

    async with serving(tmp_path / "s") as methods:
        await asyncio.to_thread(talk)
        await methods.ended.wait()


async def test_a_bidirectional_stream_ends_when_both_sides_have_finished(tmp_path: Path) -> None:
    def talk() -> list[bytes]:
        converse: Any = BlockingChannel(tmp_path / "s").stream_stream("/test.Service/Answers", _same, _same)
        return list(converse(iter([b"a", b"b"])))

    async with serving(tmp_path / "s"):
        assert await asyncio.to_thread(talk) == [b"A", b"B"]


def test_the_cli_knows_every_grpc_status_code_by_name() -> None:
    assert {code.name: code.value for code in StatusCode} == {
        code.name: code.value[0] for code in grpc.StatusCode
    }


async def test_a_response_beyond_the_limit_fails_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(server_module, "MESSAGE_BYTES_MAX", 1 << 20)
    echo = BlockingChannel(tmp_path / "s").unary_unary("/test.Service/Echo", _same, _same)

    async with serving(tmp_path / "s"):
        with pytest.raises(CallFailed) as failure:
            await asyncio.to_thread(echo, bytes(2 << 20))

    assert failure.value.code().name == "RESOURCE_EXHAUSTED"
    assert "has 2 MiB, and the limit is 1 MiB" in failure.value.details()
