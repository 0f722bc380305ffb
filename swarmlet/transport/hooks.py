"""The HTTP side of a service's hook, which the dashboard and the routers' agents both serve."""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from aiohttp import web

from swarmlet.api.errors import ResourceExhausted, SwarmletError

BODY_BYTES_MAX: Final = 64 << 10
"""A longer body is not looked at."""
BODY_TIMEOUT_SECONDS: Final = 5.0

type CallHook = Callable[[bytes, bool], Awaitable[None]]
"""Takes a hook's digest, and whether to check the image. Raises NotFound and other SwarmletErrors."""


async def respond_to_hook(request: web.BaseRequest, secret: str, call: CallHook) -> web.Response:
    """Handles a webhook request: passes the secret's digest to `call`, and returns the JSON response."""
    is_push = not await _is_other_event(request)
    try:
        await call(hashlib.sha256(secret.encode(errors="replace")).digest(), is_push)
    except ResourceExhausted as error:
        return web.json_response({"error": error.message}, status=429, headers={"Retry-After": "60"})
    except SwarmletError as error:
        return web.json_response({"error": error.message}, status=error.http_status)
    if not is_push:
        return web.json_response({"message": "no tag was pushed"})
    return web.json_response({"message": "the image will be checked"}, status=202)


async def _is_other_event(request: web.BaseRequest) -> bool:
    """Whether this is a Docker registry notification about anything but a pushed tag.

    The registry also reports every layer and every pull, including the check that a call would cause.
    """
    is_small = 0 < (request.content_length or 0) <= BODY_BYTES_MAX
    if is_small and request.content_type.startswith("application/vnd.docker.distribution.events"):
        with suppress(TimeoutError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
            async with asyncio.timeout(BODY_TIMEOUT_SECONDS):
                events = json.loads(await request.read())["events"]
            return not any(event["action"] == "push" and event["target"].get("tag") for event in events)
    return False
