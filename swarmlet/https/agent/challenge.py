"""Answers what the router passes on to its agent: ACME's HTTP challenges (RFC 8555, 8.3), and hooks."""

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from swarmlet.https.agent.config import CHALLENGE_PATH, THUMBPRINT_HEADER
from swarmlet.https.agent.hooks import HookRelay
from swarmlet.https.router.traffic import HOOK_PATH
from swarmlet.transport.hooks import respond_to_hook

# The token is sent back, so it must never be markup.
_CHALLENGE = re.compile(re.escape(CHALLENGE_PATH) + r"([A-Za-z0-9_-]{1,256})")
_SHUTDOWN_SECONDS = 0.1


@asynccontextmanager
async def answering_challenges(
    listener: socket.socket, hooks: HookRelay | None = None
) -> AsyncIterator[None]:
    """Serves ACME challenges and hooks on the socket during the block, and then closes the socket."""

    async def respond(request: web.BaseRequest) -> web.Response:
        if hooks is not None and request.method == "POST" and request.path.startswith(HOOK_PATH):
            return await respond_to_hook(request, request.path.removeprefix(HOOK_PATH), hooks.call)
        return _challenge(request)

    runner = web.ServerRunner(web.Server(respond, access_log=None), shutdown_timeout=_SHUTDOWN_SECONDS)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()
        listener.close()


def _challenge(request: web.BaseRequest) -> web.Response:
    """Returns the key authorization for an ACME challenge, or 404 for any other request."""
    challenge, thumbprint = _CHALLENGE.fullmatch(request.path), request.headers.get(THUMBPRINT_HEADER)
    if challenge is None or not thumbprint or request.method not in ("GET", "HEAD"):
        return web.Response(status=404, text="404 page not found\n")
    return web.Response(text=f"{challenge[1]}.{thumbprint}")
