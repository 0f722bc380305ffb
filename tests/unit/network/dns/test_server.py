"""The resolver over real sockets, with a real server upstream."""

import asyncio
import errno
import random
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from dnslib import QTYPE, RCODE, RR, A, DNSRecord

from swarmlet.network.dns.metrics import Counts
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.server import QUERIES_MAX, TCP_CLIENTS_MAX, DnsServer
from swarmlet.network.dns.upstream import Nameserver, Upstream, nameservers_of
from tests.unit.network.dns_tables import BOTH, TABLE
from tests.unit.network.servers import eventually

HOST = "127.0.0.1"


@dataclass
class Elsewhere:
    """Somebody upstream, who knows every name; or who says nothing."""

    answers: bool = True
    wrong_id_first: bool = False
    asked: int = 0
    port: int = 0

    def answer(self, packet: bytes) -> bytes:
        query = DNSRecord.parse(packet)
        reply = query.reply()
        reply.add_answer(RR(query.q.qname, QTYPE.A, rdata=A("192.0.2.1"), ttl=60))
        return bytes(reply.pack())


def bound() -> tuple[socket.socket, socket.socket]:
    """A datagram and a stream socket with the same port, which nobody has for either."""
    while True:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.bind((HOST, 0))
        try:
            return udp, socket.create_server(udp.getsockname())
        except OSError as error:
            udp.close()
            if error.errno != errno.EADDRINUSE:
                raise


@asynccontextmanager
async def upstream_server(elsewhere: Elsewhere) -> AsyncIterator[Nameserver]:
    class Protocol(asyncio.DatagramProtocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = cast(asyncio.DatagramTransport, transport)

        def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
            elsewhere.asked += 1
            if not elsewhere.answers:
                return
            response = elsewhere.answer(data)
            if elsewhere.wrong_id_first:
                other = response[:-4] + bytes(4)
                self.transport.sendto(bytes([other[0] ^ 1]) + other[1:], addr)
                # With the right id, but no answers.
                self.transport.sendto(data, addr)
                self.transport.sendto(data[:2], addr)
            self.transport.sendto(response, addr)

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        packet = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        response = elsewhere.answer(packet)
        writer.write(len(response).to_bytes(2, "big") + response)
        writer.close()

    udp, tcp = bound()
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Protocol, sock=udp)
    server = await asyncio.start_server(on_connection, sock=tcp)
    try:
        yield Nameserver(HOST, tcp.getsockname()[1])
    finally:
        transport.close()
        server.close()


@asynccontextmanager
async def resolver(
    nameservers: Sequence[Nameserver] = (), *, try_seconds: float = 5.0, upstream: Upstream | None = None
) -> AsyncIterator[tuple[Counts, int]]:
    responder = Responder(random.Random(1))
    responder.use(TABLE)
    upstream = upstream or Upstream(rng=random.Random(2), try_seconds=try_seconds)
    server = DnsServer(responder, upstream, lambda: BOTH, lambda: nameservers)
    udp, tcp = bound()
    port = tcp.getsockname()[1]
    await server.serve(udp, tcp)
    try:
        yield responder.counts, port
    finally:
        await server.close()


async def over_udp(port: int, name: str, kind: str = "A") -> DNSRecord:
    response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    class Protocol(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
            if not response.done():
                response.set_result(data)

    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        Protocol, remote_addr=(HOST, port)
    )
    query = DNSRecord.question(name, kind)
    try:
        transport.sendto(query.pack())
        async with asyncio.timeout(30):
            reply = DNSRecord.parse(await response)
    finally:
        transport.close()
    assert reply.header.id == query.header.id
    return reply


async def over_tcp(port: int, *names: str) -> list[DNSRecord]:
    reader, writer = await asyncio.open_connection(HOST, port)
    responses = []
    try:
        for name in names:
            packet = bytes(DNSRecord.question(name).pack())
            writer.write(len(packet).to_bytes(2, "big") + packet)
            async with asyncio.timeout(30):
                length = int.from_bytes(await reader.readexactly(2), "big")
                responses.append(DNSRecord.parse(await reader.readexactly(length)))
    finally:
        writer.close()
    return responses


async def test_names_are_answered_over_udp_and_tcp() -> None:
    async with resolver() as (counts, port):
        first = await over_udp(port, "web")
        second, third = await over_tcp(port, "tasks.web", "web")

    assert [str(r.rdata) for r in first.rr] == ["10.0.1.2"]
    assert len(second.rr) == 2
    assert [str(r.rdata) for r in third.rr] == ["10.0.1.2"]
    assert (counts.answered, counts.forwarded) == (3, 0)


async def test_other_names_are_forwarded_upstream() -> None:
    async with upstream_server(Elsewhere()) as nameserver, resolver([nameserver]) as (counts, port):
        first = await over_udp(port, "example.com")
        (second,) = await over_tcp(port, "example.com")

    assert [str(r.rdata) for r in first.rr] == ["192.0.2.1"]
    assert [str(r.rdata) for r in second.rr] == ["192.0.2.1"]
    assert counts.forwarded == 2


async def test_cluster_names_are_never_forwarded_upstream() -> None:
    elsewhere = Elsewhere()
    async with upstream_server(elsewhere) as nameserver, resolver([nameserver]) as (_, port):
        await over_udp(port, "web", "AAAA")
        await over_udp(port, "web", "SRV")

    assert elsewhere.asked == 0


async def test_the_next_nameserver_is_queried_when_one_times_out() -> None:
    async with (
        upstream_server(Elsewhere(answers=False)) as silent,
        upstream_server(Elsewhere()) as speaking,
        resolver([silent, speaking], try_seconds=0.2) as (_, port),
    ):
        response = await over_udp(port, "example.com")

    assert [str(r.rdata) for r in response.rr] == ["192.0.2.1"]


async def test_a_query_gets_servfail_if_no_upstream_server_responds() -> None:
    async with (
        upstream_server(Elsewhere(answers=False)) as silent,
        resolver([silent], try_seconds=0.1) as (_, port),
    ):
        assert (await over_udp(port, "example.com")).header.rcode == RCODE.SERVFAIL
    async with resolver() as (_, port):
        assert (await over_udp(port, "example.com")).header.rcode == RCODE.SERVFAIL


async def test_an_upstream_response_with_the_wrong_id_is_ignored() -> None:
    async with (
        upstream_server(Elsewhere(wrong_id_first=True)) as nameserver,
        resolver([nameserver]) as (_, port),
    ):
        response = await over_udp(port, "example.com")

    assert [str(r.rdata) for r in response.rr] == ["192.0.2.1"]


async def test_a_flood_of_unknown_names_is_bounded_and_does_not_starve_other_containers() -> None:
    silent, upstream = Elsewhere(answers=False), Upstream(rng=random.Random(1), try_seconds=60)
    async with (
        upstream_server(silent) as down,
        upstream_server(Elsewhere()) as up,
        resolver([down], upstream=upstream) as (_, flooded),
        resolver([up], upstream=upstream) as (_, other),
    ):
        with socket.socket(type=socket.SOCK_DGRAM) as crawler:
            for count in range(1, QUERIES_MAX + 1):
                crawler.sendto(DNSRecord.question("example.com").pack(), (HOST, flooded))
                await eventually(lambda count=count: silent.asked == count)

            assert (await over_udp(flooded, "example.com")).header.rcode == RCODE.SERVFAIL
            assert len((await over_udp(other, "example.com")).rr) == 1

    assert silent.asked == QUERIES_MAX


async def test_one_client_cannot_hold_every_connection() -> None:
    async with resolver() as (counts, port):
        held = [await asyncio.open_connection(HOST, port) for _ in range(TCP_CLIENTS_MAX + 1)]

        async with asyncio.timeout(30):
            assert await held[-1][0].read() == b""
        for _, writer in held:
            writer.close()

    assert counts.dropped == 1


def test_nameservers_are_parsed_as_by_the_c_library(tmp_path: Path) -> None:
    path = tmp_path / "resolv.conf"
    path.write_text(
        "# none\nsearch x\nnameserver 10.0.0.1\nnameserver\nnameserver fd00::1\noptions ndots:0\n"
    )

    assert nameservers_of(path) == [Nameserver("10.0.0.1"), Nameserver("fd00::1")]
    assert nameservers_of(tmp_path / "missing") == []


async def test_a_connection_is_closed_once_its_client_has_no_more_queries() -> None:
    async with resolver() as (_, port):
        reader, writer = await asyncio.open_connection(HOST, port)
        writer.write_eof()

        assert await asyncio.wait_for(reader.read(), 10) == b""
        writer.close()
