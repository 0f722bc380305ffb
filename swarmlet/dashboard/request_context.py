"""The context of a request: the daemon, the user who is logged in, and the user's permissions."""

import json
from dataclasses import dataclass, field, replace
from typing import Any, Final

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, Unauthenticated
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.resources.access import PermittedControl, author_of, require_operator
from swarmlet.control.serving.frontend import Node
from swarmlet.dashboard.assets import Assets
from swarmlet.dashboard.auth import REFUSED, Authenticator
from swarmlet.dashboard.cookies import credential_of
from swarmlet.dashboard.usage.plots import Plots
from swarmlet.dashboard.usage.poller import UsagePoller
from swarmlet.dashboard.worker import Worker
from swarmlet.monitoring.feed import Feed
from swarmlet.util.task_set import TaskSet

BODY_BYTES_MAX: Final = 2 * 1024 * 1024
SMALL_BODY_BYTES_MAX: Final = 16 * 1024
"""For all but operators: parsing a large body can block the event loop."""


@dataclass(frozen=True)
class AppState:
    """The application state that all dashboard requests share."""

    node: Node
    authenticator: Authenticator
    assets: Assets
    feed: Feed
    uses: UsagePoller
    plots: Plots
    tabs: dict[web.WebSocketResponse, str] = field(default_factory=dict)
    """The connections of all open tabs and shells, each with the cookie that it was opened with."""
    running_actions: TaskSet = field(default_factory=TaskSet)
    """Changes that are being made."""
    worker: Worker = field(default_factory=Worker)


PARTS: Final = web.AppKey("parts", AppState)


async def access_of(request: web.Request) -> pb.AccessToken:
    """Returns the logged-in user's permissions. Raises Unauthenticated."""
    access = await request.app[PARTS].authenticator.authenticate(credential_of(request))
    if access is None:
        raise Unauthenticated(REFUSED)
    return access


async def pass_of(request: web.Request) -> str:
    """Returns a handoff token for logging in at other managers, or "". Raises Unauthenticated."""
    return await request.app[PARTS].authenticator.pass_on(credential_of(request))


async def control_of(request: web.Request, options: CallOptions = CallOptions()) -> ControlInterface:
    """Returns control, limited to the user's permissions. Raises Unauthenticated."""
    access = await access_of(request)
    control = request.app[PARTS].node.control(replace(options, author=author_of(access)))
    return PermittedControl(control, access)


async def body_of(request: web.Request, access: pb.AccessToken | None = None) -> dict[str, Any]:
    """The request's JSON object; `access` is the user's, if logged in. Raises SwarmletError."""
    if request.content_type != "application/json":
        # Prevents CSRF: a form on another site cannot send this content type.
        raise InvalidArgument("expected a JSON document")
    body = await request.read()
    if len(body) > SMALL_BODY_BYTES_MAX:
        if access is None:
            raise InvalidArgument(f"the request is larger than {SMALL_BODY_BYTES_MAX} bytes")
        require_operator(access)
    try:
        document = json.loads(body)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise InvalidArgument("expected a JSON object")
    return document


def text_in(body: dict[str, Any], key: str, *, length_max: int = 4096) -> str:
    """Returns a text field of the body.

    Raises InvalidArgument for another type, or a text that is too long.
    """
    value = body.get(key, "")
    if not isinstance(value, str) or len(value) > length_max:
        raise InvalidArgument(f"{key}: expected a text of up to {length_max} characters")
    return value


def number_in(body: dict[str, Any], key: str, *, least: int = 0, most: int = 2**31) -> int:
    """Returns a number field of the body.

    Raises InvalidArgument for anything but a whole number within the limits.
    """
    value = body.get(key)
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
        raise InvalidArgument(f"{key}: expected a whole number from {least} to {most}")
    return value
