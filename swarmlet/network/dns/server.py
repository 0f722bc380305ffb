"""The sockets of one container's resolver: UDP and TCP on one address.

Work is bounded for each container, so that none can take another's share: forwarded queries and TCP clients
are limited in number, and idle clients are cut off.
"""

import asyncio
import socket
from collections.abc import Callable, Mapping, Sequence

import structlog

from swarmlet.network.dns.responder import TCP_BYTES_MAX, ForwardQuery, Responder
from swarmlet.network.dns.upstream import Nameserver, Upstream
from swarmlet.network.virtual_services import Address
from swarmlet.util.task_set import TaskSet

QUERIES_MAX = 256
"""Forwarded queries that await their response. Further ones get SERVFAIL."""
TCP_CLIENTS_MAX = QUERIES_MAX
TCP_IDLE_SECONDS = 10.0

log = structlog.get_logger(__name__)


class DnsServer:
    """One container's DNS server, over UDP and TCP. Call `serve`, then `close`."""

    def __init__(
        self,
        responder: Responder,
        upstream: Upstream,
        addresses: Callable[[], Mapping[str, Address]],
        nameservers: Callable[[], Sequence[Nameserver]],
    ) -> None:
        """Prepares the server. `addresses` returns the container's own addresses by network id.

        `nameservers`: for all other names. Without any, these are answered with SERVFAIL.
        """
        self._responder = responder
        self._upstream = upstream
        self._addresses = addresses
        self._nameservers = nameservers
        self._counts = responder.counts
        self._udp: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._requests = TaskSet()
        self._tcp_clients = 0
        self._forwarding = asyncio.Semaphore(QUERIES_MAX)
        self.may_answer = asyncio.Event()
        """While it is cleared, queries wait in the sockets."""
        self.may_answer.set()

    async def serve(self, udp: socket.socket, tcp: socket.socket) -> None:
        """Serves on sockets that are bound already. They may belong to another network namespace."""
        self._udp = udp
        udp.setblocking(False)
        asyncio.get_running_loop().add_reader(udp, self._on_datagram, udp)
        self._tcp = await asyncio.start_server(self._on_connection, sock=tcp)

    async def close(self) -> None:
        """Stops serving. May be called repeatedly, or without `serve`."""
        if self._udp is not None:
            asyncio.get_running_loop().remove_reader(self._udp)
            self._udp.close()
            self._udp = None
        if self._tcp is not None:
            self._tcp.close()
        await self._requests.cancel()

    def _respond(self, packet: bytes, *, over_tcp: bool) -> bytes | ForwardQuery | None:
        """Returns the responder's result for the packet, and counts answered and dropped queries."""
        response = self._responder.respond(packet, self._addresses(), over_tcp=over_tcp)
        if response is None:
            self._counts.dropped += 1
        elif not isinstance(response, ForwardQuery):
            self._counts.answered += 1
        return response

    async def _forward(self, packet: bytes, query: ForwardQuery, *, over_tcp: bool) -> bytes:
        """Forwards the query upstream. Returns the response, truncated if too large, or else SERVFAIL."""
        response = None
        if not self._forwarding.locked():
            async with self._forwarding:
                response = await self._upstream.send_request(packet, self._nameservers(), over_tcp=over_tcp)
        if response is None:
            self._counts.failed += 1
            return query.failed()
        self._counts.forwarded += 1
        return response if len(response) <= query.bytes_max else query.truncated()

    def _on_datagram(self, udp: socket.socket) -> None:
        """Reads one UDP query, and responds at once or forwards it in the background."""
        if not self.may_answer.is_set():
            asyncio.get_running_loop().remove_reader(udp)
            self._requests.spawn(self._resume_reading(udp))
            return
        try:
            packet, address = udp.recvfrom(TCP_BYTES_MAX)
        except OSError:
            return
        response = self._respond(packet, over_tcp=False)
        if isinstance(response, ForwardQuery):
            self._requests.spawn(self._forward_datagram(udp, packet, address, response))
        elif response is not None:
            _send(udp, response, address)

    async def _resume_reading(self, udp: socket.socket) -> None:
        await self.may_answer.wait()
        asyncio.get_running_loop().add_reader(udp, self._on_datagram, udp)

    async def _forward_datagram(
        self, udp: socket.socket, packet: bytes, address: tuple[str, int], query: ForwardQuery
    ) -> None:
        _send(udp, await self._forward(packet, query, over_tcp=False), address)

    async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._tcp_clients >= TCP_CLIENTS_MAX:
            self._counts.dropped += 1
            writer.close()
            return
        task = asyncio.current_task()
        assert task is not None
        self._requests.tasks.add(task)
        self._tcp_clients += 1
        try:
            await self._serve(reader, writer)
        except (OSError, EOFError) as error:
            log.debug("a resolver's connection ended", error=repr(error))
        finally:
            self._tcp_clients -= 1
            self._requests.tasks.discard(task)
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves a TCP connection, on which a client may send several queries (RFC 7766)."""
        while True:
            async with asyncio.timeout(TCP_IDLE_SECONDS):
                length = int.from_bytes(await reader.readexactly(2), "big")
                packet = await reader.readexactly(length)
            await self.may_answer.wait()
            response = self._respond(packet, over_tcp=True)
            if isinstance(response, ForwardQuery):
                response = await self._forward(packet, response, over_tcp=True)
            if response is None:
                return
            writer.write(len(response).to_bytes(2, "big") + response)
            async with asyncio.timeout(TCP_IDLE_SECONDS):
                await writer.drain()


def _send(udp: socket.socket, response: bytes, address: tuple[str, int]) -> None:
    try:
        udp.sendto(response, address)
    except OSError as error:
        log.debug("an answer is lost", error=str(error))
