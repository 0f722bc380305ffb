"""Serves the API on listening sockets, and on connections that the caller passes in.

The HTTP library costs a process 15 MiB and a third of a second, so it is loaded only for the first
client; the socket listens from the start.
"""

import asyncio
import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import structlog

from swarmlet.util.task_set import cancel

if TYPE_CHECKING:
    from aiohttp import web

    from swarmlet.engineapi.daemon_interface import Node

HEAD_BYTES_MAX: Final = 1 << 20
"""For a request's first line and for each header, as in Docker: dockerode repeats a whole spec there."""
_STOP_SECONDS: Final = 0.2

log = structlog.get_logger(__name__)


class EngineAPI:
    """The Engine API's HTTP server. Call `start`, then `stop`, which closes the sockets. Not thread-safe."""

    def __init__(self, listeners: Sequence[socket.socket], node: Node) -> None:
        """Takes the sockets to serve. Without any, there are only the connections that `connect` makes."""
        self._listeners = listeners
        self._node = node
        self._runner: web.AppRunner | None = None
        self._runner_lock = asyncio.Lock()
        self._starting: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Listens on the sockets. The HTTP server starts only when the first client connects."""
        for listener in self._listeners:
            listener.setblocking(False)
            listener.listen(socket.SOMAXCONN)
            asyncio.get_running_loop().add_reader(listener, self._on_first_client)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Returns the client's end of a new connection."""
        runner = await self._ensure_runner()
        assert runner.server is not None
        ours, theirs = socket.socketpair()
        await asyncio.get_running_loop().connect_accepted_socket(runner.server, theirs)
        return await asyncio.open_unix_connection(sock=ours, limit=HEAD_BYTES_MAX)

    async def stop(self) -> None:
        if self._starting is None:
            self._stop_watching()
        await cancel(self._starting)
        if self._runner is not None:
            await self._runner.cleanup()
        for listener in self._listeners:
            listener.close()

    def _stop_watching(self) -> None:
        """Stops watching the listeners for the first client."""
        for listener in self._listeners:
            asyncio.get_running_loop().remove_reader(listener)

    def _on_first_client(self) -> None:
        """Starts the HTTP server in the background."""
        self._stop_watching()
        self._starting = asyncio.ensure_future(self._serve())

    async def _serve(self) -> None:
        try:
            runner = await self._ensure_runner()
            from aiohttp import web

            for listener in self._listeners:
                # Clients wait in this backlog while the daemon is restarted.
                await web.SockSite(runner, listener, backlog=socket.SOMAXCONN).start()
        except Exception:
            log.exception("Docker's clients cannot be served")

    async def _ensure_runner(self) -> web.AppRunner:
        """Returns the aiohttp runner, which it creates on first use."""
        async with self._runner_lock:
            if self._runner is None:
                runner = await asyncio.to_thread(_make_runner, self._node)
                await runner.setup()
                self._runner = runner
            return self._runner


def _make_runner(node: Node) -> web.AppRunner:
    from aiohttp import web

    from swarmlet.engineapi.application import make_application

    return web.AppRunner(
        make_application(node),
        access_log=None,
        # So that a client that follows a log and disconnects is noticed before the next line.
        handler_cancellation=True,
        # Compressed bodies are passed to the engine unchanged.
        auto_decompress=False,
        max_line_size=HEAD_BYTES_MAX,
        max_field_size=HEAD_BYTES_MAX,
        shutdown_timeout=_STOP_SECONDS,
    )
