"""Retries of idempotent requests to the engine. An error of a request says nothing about a container."""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from swarmlet.runtime.docker.api.connection import EngineClosed, EngineRefused, EngineUnavailable
from swarmlet.util.backoff import Backoff

RETRY_SECONDS = 0.2
RETRY_SECONDS_MAX = 5.0
SERVER_ERROR_DELAYS_SECONDS = (0.2, 1.0)

_log = structlog.get_logger(__name__)


async def until_answered[T](request: Callable[[], Awaitable[T]]) -> T:
    """Returns the request's result, however long the engine is unavailable. Raises EngineRefused."""
    backoff = Backoff(RETRY_SECONDS, RETRY_SECONDS_MAX)
    while True:
        try:
            return await retry_server_errors(request)
        except EngineClosed:
            raise
        except EngineUnavailable as error:
            _log.info("no response from the engine, trying again", error=str(error), may_repeat=True)
        await asyncio.sleep(backoff.next_seconds())


async def retry_server_errors[T](request: Callable[[], Awaitable[T]]) -> T:
    """Returns the request's result. A status of 5xx is raised only if it persists over some attempts."""
    for seconds in SERVER_ERROR_DELAYS_SECONDS:
        try:
            return await request()
        except EngineRefused as error:
            if error.status < 500:
                raise
        await asyncio.sleep(seconds)
    return await request()
