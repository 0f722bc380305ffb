"""Forwards queries for names outside of the cluster's networks to the node's own resolvers.

Every query has its own socket and a random id, so that an answer cannot be forged without seeing the query.
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
from dnslib import RCODE

from swarmlet.transport.addresses import join_address
from swarmlet.util.enginesettings import EngineSettings

TRY_SECONDS = 2.0
"""How long to wait for one server before asking the next one."""
PORT = 53
RESOLV_CONF = Path("/etc/resolv.conf")
NAMESERVERS_MAX = 3
"""The C library's limit for resolv.conf."""

_UDP_BYTES_MAX = 65535
_FLAGS = 3
"""The byte of a packet whose lower half is the response code."""
_REFUSALS = (RCODE.SERVFAIL, RCODE.NOTIMP, RCODE.REFUSED)

type Opener = Callable[[socket.SocketKind], Awaitable[socket.socket]]
"""Makes a non-blocking socket to ask from."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Nameserver:
    host: str
    port: int = PORT

    def __str__(self) -> str:
        return join_address(self.host, self.port)


class Upstream:
    """Asks name servers in turn. Any number of queries may share it, on one event loop."""

    def __init__(
        self, *, rng: random.Random, try_seconds: float = TRY_SECONDS, open_socket: Opener | None = None
    ) -> None:
        """Configures the forwarder.

        `rng`: for the ids that answers must carry; random.SystemRandom() outside of simulations.

        `open_socket`: to ask IPv4 servers from another namespace than this process's own.
        """
        self._open_socket = open_socket
        self._rng = rng
        self._try_seconds = try_seconds

    def elsewhere(self, open_socket: Opener, *, try_seconds: float) -> Upstream:
        """Returns a new forwarder that gets its sockets from `open_socket`, and has another timeout."""
        return Upstream(rng=self._rng, try_seconds=try_seconds, open_socket=open_socket)

    async def send_request(
        self, query: bytes, servers: Sequence[Nameserver], *, over_tcp: bool
    ) -> bytes | None:
        """Queries the servers in order. Returns the first response; None without one.

        As in the C library, the next server is asked after a refusal or failure, which is returned only if no
        server has a better answer.
        """
        refusal = None
        for server in servers:
            requested = self._rng.getrandbits(16).to_bytes(2, "big") + query[2:]
            try:
                async with asyncio.timeout(self._try_seconds):
                    response = await self._exchange(requested, server, over_tcp=over_tcp)
            except (OSError, EOFError) as error:
                log.debug("a nameserver did not answer", nameserver=str(server), error=repr(error))
                continue
            response = query[:2] + response[2:]
            if len(response) <= _FLAGS or response[_FLAGS] & 0x0F not in _REFUSALS:
                return response
            refusal = refusal or response
        return refusal

    async def _exchange(self, query: bytes, server: Nameserver, *, over_tcp: bool) -> bytes:
        """Sends the query to one server, and returns the matching response."""
        loop = asyncio.get_running_loop()
        kind = socket.SOCK_STREAM if over_tcp else socket.SOCK_DGRAM
        if self._open_socket is not None:
            sock = await self._open_socket(kind)
        else:
            family = socket.AF_INET6 if ":" in server.host else socket.AF_INET
            sock = socket.socket(family, kind | socket.SOCK_NONBLOCK)
        with sock:
            await loop.sock_connect(sock, (server.host, server.port))
            if over_tcp:
                return await _exchange_over_tcp(query, sock)
            sock.send(query)
            while True:
                response = await loop.sock_recv(sock, _UDP_BYTES_MAX)
                # It is from the asked address, but may belong to another query.
                if response[:2] == query[:2] and len(response) > 2 and response[2] & 0x80:
                    return response


async def _exchange_over_tcp(query: bytes, connected: socket.socket) -> bytes:
    reader, writer = await asyncio.open_connection(sock=connected)
    try:
        writer.write(len(query).to_bytes(2, "big") + query)
        length = int.from_bytes(await reader.readexactly(2), "big")
        response = await reader.readexactly(length)
    finally:
        writer.close()
    if response[:2] != query[:2]:
        raise EOFError("an answer to another question")
    return response


def node_nameservers() -> list[Nameserver]:
    """Returns the upstream servers: the engine's `dns` setting, or else the host's. Blocking."""
    configured = EngineSettings().nameservers()[:NAMESERVERS_MAX]
    return [Nameserver(address) for address in configured] or nameservers_of(RESOLV_CONF)


def nameservers_of(path: Path) -> list[Nameserver]:
    """The servers that a resolv.conf names; none if the file does not exist or cannot be read."""
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        return []
    entries = (line.split() for line in lines)
    return [Nameserver(words[1]) for words in entries if len(words) > 1 and words[0] == "nameserver"][
        :NAMESERVERS_MAX
    ]
