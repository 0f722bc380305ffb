"""HTTP with one small request per connection, on aiohttp: for joining nodes and the engine's network driver.

Importing aiohttp takes a third of a second and 11 MiB. Code that every daemon runs imports this module
only when it is needed, in a thread.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping

import aiohttp
from aiohttp import web

from swarmlet.util.task_set import TaskSet

BODY_BYTES_MAX = 64 * 1024

type Response = tuple[int, Mapping[str, str], bytes]
"""Status, headers and body."""
type Handler = Callable[[web.BaseRequest, bytes], Awaitable[Response]]
"""Is given the request and its body."""

# aiohttp logs every malformed request with its bytes. Anybody can send those, and they may hold a token.
_SILENT = logging.Logger(__name__, logging.CRITICAL + 1)


class HttpServer:
    """Serves the request on each connection that gets a `protocol`, until `stop`. One event loop."""

    def __init__(
        self, handler: Handler, *, timeout_seconds: float, body_bytes_max: int = BODY_BYTES_MAX
    ) -> None:
        """Every connection is closed after `timeout_seconds`, however far its request has come."""
        self._handler = handler
        self._timeout_seconds = timeout_seconds
        self._body_bytes_max = body_bytes_max
        self._server = web.Server(self._handle)
        self._handling = TaskSet()

    def protocol(self) -> asyncio.Protocol:
        """Returns the asyncio protocol for one new connection."""
        return _Connection(self._server, self._timeout_seconds)

    async def stop(self, *, grace_seconds: float = 0.0) -> None:
        """Ends open requests. The caller closes the listening socket."""
        if self._handling.tasks:
            await asyncio.wait(self._handling.tasks, timeout=grace_seconds)
        await self._handling.cancel()
        for connection in self._server.connections:
            connection.force_close()

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        status, headers, body = await self._handling.spawn(self._respond(request))
        response = web.Response(status=status, headers=headers, body=body)
        response.force_close()
        return response

    async def _respond(self, request: web.BaseRequest) -> Response:
        """Reads the body and calls the handler. An incomplete or oversized body gets status 400."""
        try:
            body = await _read(request.content, self._body_bytes_max)
        except aiohttp.http.HttpProcessingError, web.RequestPayloadError, OSError:
            return 400, {}, b"the request is not complete"
        if body is None:
            return 400, {}, f"the request is larger than {self._body_bytes_max} bytes".encode()
        return await self._handler(request, body)


class _Connection(web.RequestHandler):
    """A connection with a deadline: aiohttp has none for a client that sends its request slowly."""

    def __init__(self, server: web.Server, timeout_seconds: float) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(
            server, loop=loop, logger=_SILENT, access_log=_SILENT, auto_decompress=False, max_field_size=1024
        )
        self._deadline = loop.call_later(timeout_seconds, self.force_close)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._deadline.cancel()
        super().connection_lost(exc)


async def fetch(
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    context: ssl.SSLContext,
    server_name: str,
) -> Response:
    """Makes one HTTPS request, without proxies and redirects. The caller limits the time.

    Raises OSError: ssl.SSLCertVerificationError if the server is not `server_name`.
    """
    try:
        async with (
            aiohttp.ClientSession(auto_decompress=False) as session,
            session.request(
                method,
                url,
                headers=headers,
                data=body or None,
                ssl=context,
                server_hostname=server_name,
                allow_redirects=False,
            ) as response,
        ):
            received = await _read(response.content, BODY_BYTES_MAX)
    except aiohttp.ClientConnectorCertificateError as error:
        raise error.certificate_error from None
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:
        # Without its text, in which a server may repeat the request's secrets.
        raise OSError(f"no valid response: {type(error).__name__}") from None
    if received is None:
        raise OSError(f"the response is larger than {BODY_BYTES_MAX} bytes")
    return response.status, response.headers, received


async def _read(content: aiohttp.StreamReader, bytes_max: int) -> bytes | None:
    """Reads the body; None if it is too large."""
    try:
        await content.readexactly(bytes_max + 1)
    except asyncio.IncompleteReadError as whole:
        return whole.partial
    return None
