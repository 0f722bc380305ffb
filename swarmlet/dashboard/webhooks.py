"""The webhooks of services that follow their images: the secret in the path is the only login."""

from __future__ import annotations

from functools import partial

from aiohttp import web

from swarmlet.control.resources.webhooks import call_as_hook
from swarmlet.dashboard.request_context import PARTS
from swarmlet.transport.hooks import respond_to_hook


async def call(request: web.Request) -> web.Response:
    """Handles a request to the webhook whose secret is in the path."""
    control_for = request.app[PARTS].node.control
    return await respond_to_hook(request, request.match_info["secret"], partial(call_as_hook, control_for))
