"""Forwarding DNS queries upstream from sockets that the caller supplies."""

import asyncio
import random
import socket
from typing import cast

import pytest

from swarmlet.network.dns.upstream import Nameserver, Upstream

QUERY = b"\x12\x34\x01\x00" + bytes(8)


async def _from_another_address(kind: socket.SocketKind) -> socket.socket:
    made = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    made.bind(("127.0.0.9", 0))
    return made


class _Echo(asyncio.DatagramProtocol):
    def __init__(self, seen: list[str]) -> None:
        self._seen = seen

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Not of that class in every event loop, but always with its methods.
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._seen.append(addr[0])
        self._transport.sendto(_answer(data), addr)


def _answer(query: bytes) -> bytes:
    return query[:2] + bytes([query[2] | 0x80]) + query[3:]


@pytest.mark.parametrize("over_tcp", [False, True])
async def test_queries_are_sent_from_the_supplied_sockets(over_tcp: bool) -> None:
    seen: list[str] = []

    async def response(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append(writer.get_extra_info("peername")[0])
        length = await reader.readexactly(2)
        writer.write(length + _answer(await reader.readexactly(int.from_bytes(length, "big"))))
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(response, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _Echo(seen), local_addr=("127.0.0.1", port)
    )
    upstream = Upstream(rng=random.Random(1)).elsewhere(_from_another_address, try_seconds=10)

    answered = await upstream.send_request(QUERY, [Nameserver("127.0.0.1", port)], over_tcp=over_tcp)

    transport.close()
    server.close()
    assert answered == _answer(QUERY)
    assert seen == ["127.0.0.9"]


class _Refusing(_Echo):
    def __init__(self, seen, code):
        super().__init__(seen)
        self._code = code

    def datagram_received(self, data, addr):
        self._seen.append(self._code)
        self._transport.sendto(data[:2] + bytes([data[2] | 0x80, self._code]) + data[4:], addr)


@pytest.mark.parametrize("refusal", [2, 5], ids=["SERVFAIL", "REFUSED"])
async def test_the_next_server_is_asked_after_a_refusal(refusal):
    loop, seen, servers = asyncio.get_running_loop(), [], []
    # A name that does not exist is an answer.
    for code in (refusal, 3, 0):
        transport, _ = await loop.create_datagram_endpoint(
            lambda code=code: _Refusing(seen, code), local_addr=("127.0.0.1", 0)
        )
        servers.append((transport, Nameserver("127.0.0.1", transport.get_extra_info("sockname")[1])))
    upstream = Upstream(rng=random.Random(1), try_seconds=10)

    answered = await upstream.send_request(QUERY, [server for _, server in servers], over_tcp=False)
    refused = await upstream.send_request(QUERY, [servers[0][1]], over_tcp=False)

    for transport, _ in servers:
        transport.close()
    assert seen == [refusal, 3, refusal]
    assert (answered[3], refused[3]) == (3, refusal)
