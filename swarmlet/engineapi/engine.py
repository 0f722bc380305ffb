"""The Docker Engine behind this API: the one that runs the node's tasks, and never another.

Requests use an API version that the engine supports. Errors are `Unavailable` in the words that
Docker's clients know, and `NoEngine` on a node without one.
"""

import asyncio
import contextlib
import json
from typing import Any, Final

import aiohttp
from aiohttp import web
from yarl import URL

from swarmlet.api.errors import SwarmletError
from swarmlet.engineapi.daemon_interface import node_of
from swarmlet.engineapi.versions import NEWEST, bare_path
from swarmlet.runtime.docker.api.connection import (
    ApiVersions,
    Connection,
    EngineRefused,
    Version,
    message_of,
    supported_versions,
    unavailable,
    written,
)
from swarmlet.util.task_set import cancel

RESPONSE_TIMEOUT_SECONDS: Final = 30.0
"""The timeout for requests that are only part of an answer."""
CACHE_SECONDS: Final = 5.0
"""How long the engine's versions are cached: replacing an engine takes longer."""
LEAST_RECOMMENDED: Final[Version] = (1, 44)
"""Some clients refuse servers with an older version."""
RECOMMEND_TIMEOUT_SECONDS: Final = 1.0
"""Clients wait two seconds for a ping, and their swarm commands work without an engine."""


class NoEngine(SwarmletError):
    http_status = 501


class Engine(Connection):
    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.builder = ""
        """The `Builder-Version` header of the engine's last ping response."""
        self._versions: asyncio.Task[ApiVersions] | None = None
        self._cached_until = 0.0

    async def supported_versions(self) -> ApiVersions:
        """The API versions that the engine supports. Raises Unavailable."""
        is_cached = asyncio.get_running_loop().time() < self._cached_until
        if self._versions is None or (self._versions.done() and not is_cached):
            # One request for all that wait: an engine that hangs takes its time for each.
            self._versions = asyncio.create_task(self._request_versions())
        return await asyncio.shield(self._versions)

    async def _request_versions(self) -> ApiVersions:
        versions = await supported_versions(self.url)
        async with self.request("GET", "/_ping", seconds_max=RESPONSE_TIMEOUT_SECONDS) as pong:
            self.builder = pong.headers.get("Builder-Version", "")
        self._cached_until = asyncio.get_running_loop().time() + CACHE_SECONDS
        return versions

    async def target(self, raw_path: str, version: Version | None) -> str:
        """The path, with its query, in the API version nearest to the client's that the engine supports."""
        path = bare_path(raw_path)
        if version is None:
            return path
        versions = await self.supported_versions()
        return f"/v{written(min(max(version, versions.oldest), versions.newest))}{path}"

    async def send_request(
        self,
        path: str,
        version: Version = NEWEST,
        method: str = "GET",
        body: object = None,
        **parameters: str,
    ) -> Any:
        """Sends a request to the engine, and returns its JSON. Raises EngineRefused with its message."""
        target = await self.target(str(URL.build(path=path, query=parameters)), version)
        data = json.dumps(body).encode() if body is not None else None
        headers = [("Content-Type", "application/json")] if body is not None else []
        async with self.request(
            method, target, headers=headers, data=data, seconds_max=RESPONSE_TIMEOUT_SECONDS
        ) as response:
            try:
                text = await response.read()
                if response.ok:
                    return json.loads(text) if text else None
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                raise unavailable(self.url, error, RESPONSE_TIMEOUT_SECONDS) from error
        raise EngineRefused(response.status, message_of(text) or str(response.reason))

    async def close(self) -> None:
        await cancel(self._versions)
        await super().close()


ENGINES = web.AppKey("engines", dict[str, Engine])


def engine_or_none(request: web.Request) -> Engine | None:
    """Returns the node's engine; None if it has none."""
    url = node_of(request).engine_url
    if not url:
        return None
    engines = request.app[ENGINES]
    if url not in engines:
        engines[url] = Engine(url)
    return engines[url]


def engine_of(request: web.Request, kind: str) -> Engine:
    """Returns the node's engine, for requests that only an engine can answer. Raises NoEngine."""
    engine = engine_or_none(request)
    if engine is None:
        raise NoEngine(
            f"/{kind} is not implemented on this node: it has no Docker Engine, its tasks run as programs"
        )
    return engine


async def newest(request: web.Request) -> Version:
    """The API version to recommend: the engine supports it too, so that clients find every feature.

    Older and newer ones up to NEWEST are accepted all the same.
    """
    engine = engine_or_none(request)
    if engine is None:
        return NEWEST
    with contextlib.suppress(SwarmletError, TimeoutError):
        async with asyncio.timeout(RECOMMEND_TIMEOUT_SECONDS):
            return min(max((await engine.supported_versions()).newest, LEAST_RECOMMENDED), NEWEST)
    return LEAST_RECOMMENDED


async def close_engines(application: web.Application) -> None:
    for engine in application[ENGINES].values():
        await engine.close()
