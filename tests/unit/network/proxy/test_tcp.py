"""Which initial bytes of a connection may be replayed to another backend."""

import asyncio
import socket
from unittest.mock import AsyncMock

import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.network.proxy.backends import Backend, BackendPool
from swarmlet.network.proxy.tcp import REPLAY_BYTES_MAX, ClientConnection, is_replayable


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"OPTIONS"])
def test_a_complete_request_head_with_a_safe_method_is_replayable(method: bytes) -> None:
    assert is_replayable(method + b" /path?q HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b"POST / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"DELETE / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: 3\r\n\r\n",
        b"GET / HTTP/1.1\r\nTRANSFER-ENCODING : chunked\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\n",
        b"GET something else\r\n\r\n",
        b"GET / HTTP/1.1\r\nA: b\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET / HTTP/1.1\r\nA: b\rContent-Length: 3\r\n\r\n",
        b"GET / HTTP/1.1\r\nX: " + b"x" * REPLAY_BYTES_MAX + b"\r\n\r\n",
    ],
)
def test_anything_but_a_complete_head_of_a_safe_method_is_not_replayable(sent: bytes) -> None:
    assert not is_replayable(sent)


@given(st.binary(max_size=200))
def test_bytes_after_the_head_are_a_body_or_another_request(rest: bytes) -> None:
    head = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"

    assert is_replayable(head + rest) == (rest == b"")


@pytest.mark.parametrize(
    "new_loop", [uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"]
)
def test_the_socket_to_a_backend_that_leaves_during_the_connect_is_closed_only_once(new_loop):
    async def connect(server):
        connection = ClientConnection(BackendPool())
        sock = socket.create_connection(server.getsockname())
        connection._open = AsyncMock(return_value=sock)
        assert not await connection._try_backend(Backend("left", *server.getsockname()))
        return sock

    with socket.create_server(("127.0.0.1", 0)) as server:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            sock = runner.run(connect(server))

        # Otherwise the garbage collector would close whichever file has that number by then.
        assert sock.detach() == -1
        with server.accept()[0] as accepted:
            assert accepted.recv(1) == b""
