"""The accept loop under bursts of connections and after errors."""

import asyncio
import socket
import ssl
from collections import Counter

import pytest

from swarmlet.transport.tls import Acceptor

CALLERS = 20


async def test_one_connection_is_accepted_per_event_loop_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    turn = 0
    taken: Counter[int] = Counter()
    all_taken = asyncio.Event()

    async def handshake(_: Acceptor, connection: socket.socket) -> None:
        connection.close()
        taken[turn] += 1
        if taken.total() == CALLERS:
            all_taken.set()

    monkeypatch.setattr(Acceptor, "_handshake", handshake)
    acceptor = Acceptor(asyncio.Protocol, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    port = await acceptor.start("127.0.0.1", 0)
    callers = [socket.create_connection(("127.0.0.1", port)) for _ in range(CALLERS)]
    async with asyncio.timeout(10):
        while not all_taken.is_set():
            turn += 1
            await asyncio.sleep(0)
    await acceptor.stop()
    for caller in callers:
        caller.close()

    assert max(taken.values()) == 1


async def test_a_port_that_is_taken_is_refused_and_nothing_stays_open() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        acceptor = Acceptor(asyncio.Protocol, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        with pytest.raises(OSError, match="in use"):
            await acceptor.start("127.0.0.1", port)
    assert await acceptor.start("127.0.0.1", port) == port
    await acceptor.stop()


async def test_accepting_continues_after_an_accept_error(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    take, failures = loop.sock_accept, [OSError("too many open files"), RuntimeError("a defect")]
    is_taken = asyncio.Event()

    async def take_later(listening: socket.socket) -> tuple[socket.socket, object]:
        if failures:
            raise failures.pop()
        return await take(listening)

    async def handshake(_: Acceptor, connection: socket.socket) -> None:
        connection.close()
        is_taken.set()

    monkeypatch.setattr(loop, "sock_accept", take_later)
    monkeypatch.setattr(Acceptor, "_handshake", handshake)
    acceptor = Acceptor(asyncio.Protocol, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    port = await acceptor.start("127.0.0.1", 0)
    with socket.create_connection(("127.0.0.1", port)):
        async with asyncio.timeout(10):
            await is_taken.wait()
    await acceptor.stop()
