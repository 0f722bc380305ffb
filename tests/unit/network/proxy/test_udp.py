"""Published UDP ports of the daemon, with real sockets."""

import asyncio
import contextlib
import socket
from typing import cast

import pytest

from swarmlet.network.proxy import udp
from swarmlet.network.proxy.backends import Backend, BackendPool, Route
from swarmlet.network.proxy.udp import Address, UdpForwarder
from tests.unit.network.servers import HOST, TIMEOUT_SECONDS


async def test_a_datagram_refused_by_one_task_is_answered_by_another_task() -> None:
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as task, socket.socket(type=socket.SOCK_DGRAM) as client:
        for each in (task, client):
            each.bind((HOST, 0))
            each.setblocking(False)
        with socket.socket(type=socket.SOCK_DGRAM) as gone:
            gone.bind((HOST, 0))
            begins_late = Backend("late", HOST, gone.getsockname()[1])
        pool = BackendPool()
        pool.update(Route(active=(begins_late, Backend("task", HOST, task.getsockname()[1]))))
        forwarder = UdpForwarder(pool, HOST, 0)

        async with asyncio.timeout(TIMEOUT_SECONDS):
            await loop.sock_sendto(client, b"question", (HOST, forwarder.port))
            question, sender = await loop.sock_recvfrom(task, 100)
            await loop.sock_sendto(task, b"answer to " + question, sender)
            assert await loop.sock_recv(client, 100) == b"answer to question"
        forwarder.close()


@pytest.mark.parametrize("listening", ["0.0.0.0", "::"])
async def test_a_reply_comes_from_the_address_that_the_client_sent_to(listening: str) -> None:
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as task, socket.socket(type=socket.SOCK_DGRAM) as client:
        for each in (task, client):
            each.bind((HOST, 0))
            each.setblocking(False)
        pool = BackendPool()
        pool.update(Route(active=(Backend("task", HOST, task.getsockname()[1]),)))
        forwarder = UdpForwarder(pool, listening, 0, dualstack=True)

        async with asyncio.timeout(TIMEOUT_SECONDS):
            for requested in ("127.0.0.2", "127.0.0.3"):
                await loop.sock_sendto(client, b"question", (requested, forwarder.port))
            for requested in ("127.0.0.2", "127.0.0.3"):
                _, sender = await loop.sock_recvfrom(task, 100)
                await loop.sock_sendto(task, b"answer", sender)
                assert await loop.sock_recvfrom(client, 100) == (b"answer", (requested, forwarder.port))
        forwarder.close()


async def test_a_new_client_is_served_regardless_of_the_number_of_earlier_clients(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(udp, "CLIENTS_MAX", 2)
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as task:
        task.bind((HOST, 0))
        task.setblocking(False)
        pool = BackendPool()
        pool.update(Route(active=(Backend("task", HOST, task.getsockname()[1]),)))
        forwarder = UdpForwarder(pool, HOST, 0)

        async def ask(client: socket.socket) -> Address:
            """Returns where the task sees the client."""
            client.setblocking(False)
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await loop.sock_sendto(client, b"question", (HOST, forwarder.port))
                _, sender = await loop.sock_recvfrom(task, 100)
                await loop.sock_sendto(task, b"answer", sender)
                assert await loop.sock_recv(client, 100) == b"answer"
            return cast(Address, sender)

        with contextlib.ExitStack() as held:
            busy, *others = (held.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(5))
            seen = [await ask(busy)]
            for other in others:
                await ask(other)
                seen.append(await ask(busy))

        assert len(set(seen)) == 1
        forwarder.close()


async def test_only_the_datagram_that_a_task_refuses_goes_to_another_task(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(udp, "REFUSAL_SECONDS", 0.2, raising=False)
    loop = asyncio.get_running_loop()
    with (
        socket.socket(type=socket.SOCK_DGRAM) as dies,
        socket.socket(type=socket.SOCK_DGRAM) as lives,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        for each in (dies, lives, client):
            each.bind((HOST, 0))
            each.setblocking(False)
        pool = BackendPool()
        backends = (
            Backend(name, HOST, of.getsockname()[1]) for name, of in (("dies", dies), ("lives", lives))
        )
        pool.update(Route(active=tuple(backends)))
        forwarder = UdpForwarder(pool, HOST, 0)

        async with asyncio.timeout(TIMEOUT_SECONDS):
            await loop.sock_sendto(client, b"first line", (HOST, forwarder.port))
            assert await loop.sock_recv(dies, 100) == b"first line"
            await asyncio.sleep(0.3)
            dies.close()
            await loop.sock_sendto(client, b"second line", (HOST, forwarder.port))
            assert await loop.sock_recv(lives, 100) == b"second line"
        forwarder.close()
