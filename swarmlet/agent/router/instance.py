"""One running router, as its agent reaches it: on the loopback interface of the container's own namespace.

No firewall of the host is in the way there, and no other container can get there.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from swarmlet.agent.router.challenge import answering_challenges
from swarmlet.agent.router.config import MARKER_STATUS
from swarmlet.api.routes.router import AGENT_PORT, CHALLENGE_PORT
from swarmlet.network.netlink.namespaces import Namespace

_PROBE_SECONDS = 2.0
_ESTABLISHED = "01"
"""As /proc/net/tcp shows it."""


class Instance:
    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace

    async def has_marker(self, marker: str) -> bool:
        """Whether the router serves with the configuration that has this marker."""
        loop = asyncio.get_running_loop()
        try:
            with await self._namespace.run(socket.socket) as connection:
                connection.setblocking(False)
                async with asyncio.timeout(_PROBE_SECONDS):
                    await loop.sock_connect(connection, ("127.0.0.1", AGENT_PORT))
                    await loop.sock_sendall(connection, f"GET {marker} HTTP/1.0\r\n\r\n".encode())
                    response = await loop.sock_recv(connection, 1024)
        except OSError:
            return False
        return response.split()[1:2] == [b"%d" % MARKER_STATUS]

    async def peers(self) -> set[str]:
        """The IPv4 addresses that the router has a connection with."""
        return await self._namespace.run(_peers)


@asynccontextmanager
async def entered(pid: int) -> AsyncIterator[Instance]:
    """The router with this process; meanwhile its challenges are answered. Raises NotFound or OSError."""
    with closing(await asyncio.to_thread(Namespace, Path(f"/proc/{pid}/ns/net"))) as namespace:
        listener = await namespace.run(lambda: socket.create_server(("127.0.0.1", CHALLENGE_PORT)))
        async with answering_challenges(listener):
            yield Instance(namespace)


def _peers() -> set[str]:
    rows = (line.split(maxsplit=4) for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:])
    remote = {row[2].partition(":")[0] for row in rows if row[3] == _ESTABLISHED}
    return {socket.inet_ntoa(int(address, 16).to_bytes(4, sys.byteorder)) for address in remote}
