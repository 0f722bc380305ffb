"""One running router, as its agent reaches it: on the loopback interface of the container's own namespace.

No firewall of the host is in the way there, and no other container can get there.
"""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from swarmlet.https.agent.challenge import answering_challenges
from swarmlet.https.agent.config import MARKER_STATUS
from swarmlet.https.agent.hooks import HookRelay
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.rules.routes.router import AGENT_PORT, CHALLENGE_PORT

_PROBE_SECONDS = 2.0
_RESPONSE_BYTES_MAX = 64 << 20
_ESTABLISHED = "01"
"""As /proc/net/tcp shows it."""


class Instance:
    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace

    async def has_marker(self, marker: str) -> bool:
        """Whether Traefik has loaded the configuration that contains this marker."""
        return await self._get(marker, MARKER_STATUS) is not None

    async def metrics(self) -> str | None:
        """Returns Traefik's metrics in Prometheus' format; None if it does not answer."""
        body = await self._get("/metrics", 200)
        return None if body is None else body.decode(errors="replace")

    async def peers(self) -> set[str]:
        """The IPv4 addresses that the router has a connection with."""
        return await self._namespace.run(_peers)

    async def _get(self, path: str, status: int) -> bytes | None:
        """Returns the body of the response, if it has this status."""
        loop, response = asyncio.get_running_loop(), bytearray()
        try:
            with await self._namespace.run(socket.socket) as connection:
                connection.setblocking(False)
                async with asyncio.timeout(_PROBE_SECONDS):
                    await loop.sock_connect(connection, ("127.0.0.1", AGENT_PORT))
                    await loop.sock_sendall(connection, f"GET {path} HTTP/1.0\r\n\r\n".encode())
                    while data := await loop.sock_recv(connection, 1 << 16):
                        response += data
                        if len(response) > _RESPONSE_BYTES_MAX:
                            return None
        except OSError:
            return None
        head, _, body = bytes(response).partition(b"\r\n\r\n")
        return body if head.split()[1:2] == [b"%d" % status] else None


@asynccontextmanager
async def entered(path: Path, hooks: HookRelay | None) -> AsyncIterator[Instance]:
    """Yields a client for the Traefik process in the network namespace at `path`.

    During the block, serves ACME challenges and webhook calls in that namespace. Raises NotFound or OSError.
    """
    with closing(await asyncio.to_thread(Namespace, path)) as namespace:
        listener = await namespace.run(lambda: socket.create_server(("127.0.0.1", CHALLENGE_PORT)))
        async with answering_challenges(listener, hooks):
            yield Instance(namespace)


def _peers() -> set[str]:
    """Returns the remote IPv4 addresses of the established TCP connections in this thread's namespace."""
    rows = (line.split(maxsplit=4) for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:])
    remote = {row[2].partition(":")[0] for row in rows if row[3] == _ESTABLISHED}
    return {socket.inet_ntoa(int(address, 16).to_bytes(4, sys.byteorder)) for address in remote}
