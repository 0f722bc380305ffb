"""The local socket: whatever a program that may open it writes there instead of ttRPC.

A real server with one method of each kind. What it answers must be ttRPC, every call that
was begun must end with its connection, and the next caller must be served.

The input: pieces, each what the connection gives at once.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import grpc

from swarmlet.api import pb
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc.blocking import CallFailed
from swarmlet.transport.ttrpc.frames import Splitter
from swarmlet.transport.ttrpc.server import UPLOAD_BYTES_MAX, Server
from tests.fuzz.mutate import mutate_bytes, mutate_encoded, mutate_pieces, pack, unpack
from tests.fuzz.target import require
from tests.sim.harness.world.clock import run_virtually

HEADER_BYTES = 10
ENDLESS = 50


class _Wire(asyncio.Transport):
    """Keeps what was written; reading is paused as a socket's would be."""

    def __init__(self) -> None:
        super().__init__()
        self.written = b""
        self.is_paused = False
        self._is_closing = False

    def write(self, data: Any) -> None:
        self.written += bytes(data)

    def close(self) -> None:
        self._is_closing = True

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False


class _Methods:
    async def echo(self, request: bytes, context: Any) -> bytes:
        return request

    async def sleep(self, request: bytes, context: Any) -> bytes:
        await asyncio.Event().wait()
        return b""

    async def stream(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        for _ in range(ENDLESS):
            yield request

    async def upload(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return str(sum([len(request) async for request in requests])).encode()


def _server() -> Server:
    def same(payload: bytes) -> bytes:
        return payload

    methods = _Methods()
    server = Server()
    server.add_registered_method_handlers(
        "fuzz.Service",
        {
            "Echo": grpc.unary_unary_rpc_method_handler(methods.echo, same, same),
            "Sleep": grpc.unary_unary_rpc_method_handler(methods.sleep, same, same),
            "Stream": grpc.unary_stream_rpc_method_handler(methods.stream, same, same),
            "Upload": grpc.stream_unary_rpc_method_handler(methods.upload, same, same),
        },
    )
    return server


class LocalSocket:
    about = "bytes on the daemon's local socket that need not be ttRPC"

    def seeds(self) -> list[bytes]:
        begin = [_request(n, "Echo", b"x" * n) for n in (1, 3)]
        upload = [
            _request(1, "Upload", is_streaming=True),
            frames.encode(1, frames.DATA, b"abc"),
            frames.encode(1, frames.DATA, b"", frames.REMOTE_CLOSED | frames.NO_DATA),
        ]
        return [
            pack(begin),
            pack([_request(1, "Sleep", timeout=0.5), _request(3, "Stream", b"y")]),
            pack(upload),
            pack([_request(1, "Missing"), _request(1, "Echo")]),
        ]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_pieces(data, rng, _mutate_piece)

    def check(self, data: bytes) -> None:
        run_virtually(lambda: _story(unpack(data)))

    def close(self) -> None:
        pass


async def _story(pieces: list[bytes]) -> None:
    server = _server()
    wire, connection = _connect(server)
    for piece in pieces:
        if wire.is_closing():
            break
        if not wire.is_paused:
            connection.data_received(piece)
        await asyncio.sleep(0.1)
    await asyncio.sleep(2)
    list(Splitter().feed(wire.written))
    connection.connection_lost(None)
    await asyncio.sleep(0)
    await _serves_the_next(server)
    await server.stop()
    others = asyncio.all_tasks() - {asyncio.current_task()}
    require(not others, f"calls that outlive their connection: {others}")


async def _serves_the_next(server: Server) -> None:
    wire, connection = _connect(server)
    connection.data_received(_request(1, "Echo", b"still here"))
    await asyncio.sleep(0.1)
    responses = list(Splitter().feed(wire.written))
    require(
        [CallFailed.payload_of(a) for a in responses] == [b"still here"], f"the next caller got {responses}"
    )
    connection.connection_lost(None)


def _connect(server: Server) -> tuple[_Wire, asyncio.Protocol]:
    wire, connection = _Wire(), server.accept()
    assert isinstance(connection, asyncio.Protocol)
    connection.connection_made(wire)
    return wire, connection


def _request(
    stream_id: int,
    method: str,
    payload: bytes = b"",
    *,
    timeout: float | None = 1.0,
    is_streaming: bool = False,
) -> bytes:
    return frames.request_frame(
        stream_id,
        f"/fuzz.Service/{method}",
        payload,
        timeout=timeout,
        metadata=(("key", "value"),),
        is_streaming=is_streaming,
    )


def _mutate_piece(piece: bytes, rng: random.Random) -> bytes:
    if len(piece) < HEADER_BYTES or rng.random() < 0.3:
        return mutate_bytes(piece, rng)
    if rng.random() < 0.01:
        return frames.encode(1, frames.DATA, bytes(rng.randrange(2 * UPLOAD_BYTES_MAX)))
    kind = rng.choice([frames.REQUEST, frames.RESPONSE, frames.DATA, piece[8]])
    flags = rng.choice([0, frames.REMOTE_CLOSED, frames.REMOTE_OPEN, frames.NO_DATA, piece[9]])
    content = mutate_encoded(piece[HEADER_BYTES:], pb.CallRequest, rng)
    return frames.encode(rng.choice([1, 1, 3, 2, 0]), kind, content, flags)
