"""A streaming reverse proxy to the node's Docker Engine.

Data is read from one side only as fast as the other takes it, and a client that disconnects ends
its request. Connections that stop being HTTP (`docker exec`, `attach`, BuildKit's sessions) then
carry bytes both ways, even after one side has closed its direction.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp
from aiohttp import hdrs, web
from aiohttp.web_protocol import RequestHandler

from swarmlet.engineapi.engine import Engine, engine_of, engine_or_none
from swarmlet.engineapi.responses import ClosedResponse, refusal
from swarmlet.engineapi.versions import bare_path, requested_version
from swarmlet.util.task_set import cancel

HIJACK_BUFFER_BYTES: Final = 64 * 1024
_HOP_BY_HOP_HEADERS: Final = frozenset(
    name.lower()
    for name in (
        *(hdrs.HOST, hdrs.CONNECTION, hdrs.KEEP_ALIVE, hdrs.TE, hdrs.TRAILER, hdrs.TRANSFER_ENCODING),
        *(hdrs.UPGRADE, hdrs.EXPECT, hdrs.PROXY_AUTHENTICATE, hdrs.PROXY_AUTHORIZATION),
    )
)
_SWARM_RESOURCES: Final = frozenset(("configs", "nodes", "secrets", "services", "swarm", "tasks"))
_ENGINE_RESOURCES: Final = frozenset(
    "auth build commit containers exec grpc images networks plugins session system volumes".split()  # noqa: SIM905
)
_HIJACKING = re.compile(r"/(containers/[^/]+/attach|exec/[^/]+/start)")
"""The paths whose connections are hijacked even if the client does not ask for an upgrade."""


async def send_to_engine(request: web.Request) -> web.StreamResponse:
    """Forwards a request that no other handler matches to the engine. A node without one refuses it."""
    kind = request.match_info["path"].strip("/").partition("/")[0]
    if kind in _SWARM_RESOURCES or (kind not in _ENGINE_RESOURCES and engine_or_none(request) is None):
        return refusal(404, "page not found")
    return await pass_on(request, engine_of(request, kind))


async def pass_on(
    request: web.Request,
    engine: Engine,
    body: bytes | None = None,
    path: str = "",
    edit: Callable[[bytes], Awaitable[bytes]] | None = None,
) -> web.StreamResponse:
    """Passes the request to the engine and the answer back; `body` and `path` replace the client's if given.

    `edit` changes the whole answer, so it is not for streams.
    """
    target = await engine.target(path or request.rel_url.raw_path_qs, requested_version(request))
    if hdrs.UPGRADE in request.headers or (
        request.method == "POST" and _HIJACKING.fullmatch(bare_path(request.path))
    ):
        return await _hijack(request, engine, target)
    headers = [(name, value) for name, value in request.headers.items() if _is_end_to_end_header(name)]
    if body is not None:
        headers = [(name, value) for name, value in headers if name.lower() != "content-length"]
    data = body if body is not None else request.content if request.body_exists else None
    async with engine.request(request.method, target, headers=headers, data=data) as upstream:
        response = web.StreamResponse(status=upstream.status, reason=upstream.reason)
        for name, value in upstream.headers.items():
            if _is_end_to_end_header(name):
                response.headers.add(name, value)
        try:
            if edit is not None and upstream.ok:
                edited = await edit(await upstream.read())
                response.content_length = len(edited)
                await response.prepare(request)
                await response.write(edited)
            else:
                await response.prepare(request)
                async for chunk in upstream.content.iter_any():
                    await response.write(chunk)
        except aiohttp.ClientError:
            # Half an answer: the client must not take it for a whole one.
            if request.transport is not None:
                request.transport.abort()
            return ClosedResponse()
        await response.write_eof()
    return response


def _is_end_to_end_header(name: str) -> bool:
    return name.lower() not in _HOP_BY_HOP_HEADERS


async def _hijack(request: web.Request, engine: Engine, target: str) -> web.StreamResponse:
    """Forwards the request to the engine, then copies raw bytes both ways until the engine closes."""
    body = await request.read()
    engine_reader, engine_writer = await engine.upgrade(
        request.method, target, _upgrade_headers(request), body
    )
    try:
        client_reader, client_writer = _take_over(request)
        to_engine = asyncio.ensure_future(_copy_stream(client_reader, engine_writer))
        try:
            await _copy_stream(engine_reader, client_writer)
        finally:
            await cancel(to_engine)
            client_writer.close()
    finally:
        engine_writer.close()
    return ClosedResponse()


def _upgrade_headers(request: web.Request) -> list[tuple[str, str]]:
    upgrade = request.headers.get(hdrs.UPGRADE)
    # The end of the connection ends every answer, since its length is not parsed here.
    connection_headers = (
        [("Connection", "Upgrade, close"), ("Upgrade", upgrade)] if upgrade else [("Connection", "close")]
    )
    return connection_headers + [
        (name, value)
        for name, value in request.headers.items()
        if _is_end_to_end_header(name) and name.lower() != "content-length"
    ]


class _Hijacked(asyncio.StreamReaderProtocol):
    """The protocol of a hijacked connection. It notifies the former HTTP handler of the connection's end."""

    def __init__(self, reader: asyncio.StreamReader, previous_handler: RequestHandler) -> None:
        super().__init__(reader)
        self._previous_handler = previous_handler

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._previous_handler.connection_lost(exc)


def _take_over(request: web.Request) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Detaches the request's connection from the HTTP server, and returns it as raw streams."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError
    reader = asyncio.StreamReader(limit=HIJACK_BUFFER_BYTES)
    protocol = _Hijacked(reader, request.protocol)
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    return reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies until the end of the input, which it passes on, or until either connection is lost."""
    try:
        while data := await reader.read(HIJACK_BUFFER_BYTES):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
    except OSError:
        return
