"""Answers ACME's HTTP challenges (RFC 8555, 8.3), which the router passes on with the thumbprint."""

from __future__ import annotations

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from swarmlet.agent.router.config import CHALLENGE_PATH, THUMBPRINT_HEADER

# The token is sent back, so it must never be markup.
_CHALLENGE = re.compile(re.escape(CHALLENGE_PATH) + r"([A-Za-z0-9_-]{1,256})")
_SHUTDOWN_SECONDS = 0.1


@asynccontextmanager
async def answering_challenges(listener: socket.socket) -> AsyncIterator[None]:
    """Serves on the socket, and closes it."""
    runner = web.ServerRunner(web.Server(_respond, access_log=None), shutdown_timeout=_SHUTDOWN_SECONDS)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()
        listener.close()


async def _respond(request: web.BaseRequest) -> web.Response:
    challenge, thumbprint = _CHALLENGE.fullmatch(request.path), request.headers.get(THUMBPRINT_HEADER)
    if challenge is None or not thumbprint or request.method not in ("GET", "HEAD"):
        return web.Response(status=404, text="404 page not found\n")
    return web.Response(text=f"{challenge[1]}.{thumbprint}")
