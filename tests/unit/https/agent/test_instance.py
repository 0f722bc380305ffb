"""How the agent asks a router, here a server on the test's own loopback interface."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest

from swarmlet.https.agent import instance
from swarmlet.https.agent.config import MARKER_STATUS
from swarmlet.https.agent.instance import Instance

RESPONSES = {b"/current": b"%d Teapot\r\n\r\n" % MARKER_STATUS, b"/metrics": b"200 OK\r\nA: b\r\n\r\nup 1\n"}


class OwnNamespace:
    async def run(self, work):
        return work()


@pytest.fixture
def router(monkeypatch):
    @asynccontextmanager
    async def serving(*, is_hung=False):
        async def respond(reader, writer):
            _, path, _ = (await reader.readuntil(b"\r\n\r\n")).split()
            if is_hung:
                await reader.read()
            else:
                writer.write(b"HTTP/1.0 " + RESPONSES.get(path, b"404 Not Found\r\n\r\n"))
            writer.close()

        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            monkeypatch.setattr(instance, "AGENT_PORT", server.sockets[0].getsockname()[1])
            yield Instance(OwnNamespace())

    return serving


async def test_has_marker_is_true_only_for_the_loaded_configuration(router):
    async with router() as asked:
        assert [await asked.has_marker(path) for path in ("/current", "/former")] == [True, False]

    assert not await asked.has_marker("/current")


async def test_metrics_are_the_body_of_the_response_unless_it_is_too_large(router, monkeypatch):
    async with router() as asked:
        assert await asked.metrics() == "up 1\n"

        monkeypatch.setattr(instance, "_RESPONSE_BYTES_MAX", 10)
        assert await asked.metrics() is None


async def test_reading_metrics_from_a_hung_router_times_out_and_returns_none(router, monkeypatch):
    monkeypatch.setattr(instance, "_PROBE_SECONDS", 0.01)

    async with router(is_hung=True) as asked:
        assert await asked.metrics() is None


async def test_an_address_is_a_peer_only_while_a_connection_to_it_is_open():
    asked, address = Instance(OwnNamespace()), "127.83.0.9"

    with socket.create_server((address, 0)) as server:
        with socket.create_connection(server.getsockname()):
            assert address in await asked.peers()

        assert address not in await asked.peers()
