"""The webhooks of services that follow their images: the secret in the path is the only login."""

from __future__ import annotations

import asyncio
import hashlib
import json
from contextlib import suppress
from typing import Final

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, ResourceExhausted
from swarmlet.control.interface import CallOptions
from swarmlet.dashboard.request_context import PARTS
from swarmlet.store.authors import HOOK

BODY_BYTES_MAX: Final = 64 << 10
"""A longer body is not looked at."""
BODY_TIMEOUT_SECONDS: Final = 5.0


async def call(request: web.Request) -> web.Response:
    node = request.app[PARTS].node
    digest = hashlib.sha256(request.match_info["secret"].encode(errors="replace")).digest()
    # From this manager's own state, so that guesses cost the leader nothing.
    known = await node.control(CallOptions(may_be_stale=True)).list_webhooks(
        pb.ListWebhooksRequest(digest=digest)
    )
    if not known.webhooks:
        raise NotFound("no such hook")
    if await _is_other_event(request):
        return web.json_response({"message": "no tag was pushed"})
    try:
        author = pb.Author(kind=HOOK, name=known.webhooks[0].id)
        await node.control(CallOptions(author=author)).call_webhook(pb.CallWebhookRequest(digest=digest))
    except ResourceExhausted as error:
        return web.json_response({"error": error.message}, status=429, headers={"Retry-After": "60"})
    return web.json_response({"message": "the image will be checked"}, status=202)


async def _is_other_event(request: web.Request) -> bool:
    """Whether this is a notification of Docker's registry, and not of a pushed tag.

    It also reports every layer and every pull, including the check that a call would cause.
    """
    is_small = 0 < (request.content_length or 0) <= BODY_BYTES_MAX
    if is_small and request.content_type.startswith("application/vnd.docker.distribution.events"):
        with suppress(TimeoutError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
            events = json.loads(await asyncio.wait_for(request.read(), BODY_TIMEOUT_SECONDS))["events"]
            return not any(event["action"] == "push" and event["target"].get("tag") for event in events)
    return False
