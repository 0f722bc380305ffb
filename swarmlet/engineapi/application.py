"""The routes of the Engine API, and the error handling that they share."""

from collections.abc import Awaitable, Callable

import structlog
from aiohttp import web

from swarmlet import __version__
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.engineapi import (
    containers,
    events,
    images,
    logs,
    networks,
    nodes,
    secrets_configs,
    services,
    swarm,
    system,
    tasks,
    volumes,
)
from swarmlet.engineapi.clients import client
from swarmlet.engineapi.daemon_interface import NODE, Node, node_of
from swarmlet.engineapi.engine import ENGINES, close_engines
from swarmlet.engineapi.params import BODY_BYTES_MAX
from swarmlet.engineapi.peers import identify
from swarmlet.engineapi.proxy import send_to_engine
from swarmlet.engineapi.responses import ClosedResponse, refusal
from swarmlet.engineapi.services import UNCHANGED
from swarmlet.engineapi.tasks import DISPLAYS, Displays
from swarmlet.engineapi.versions import NEWEST, PREFIX, version_of
from swarmlet.runtime.docker.api.connection import EngineRefused, written
from swarmlet.util.task_set import TaskSet

INTERNAL_ERROR = "internal error; see the daemon's log"
_STATUSES = {
    # Docker's HTTP statuses by message, where one error class of control covers several of them.
    "renaming services is not supported": 501,
    "service mode change is not allowed": 501,
    "update out of sequence": 500,
    "swarm is not locked": 409,
}

KINDS = (
    system,
    services,
    tasks,
    logs,
    nodes,
    secrets_configs,
    networks,
    swarm,
    images,
    events,
    containers,
    volumes,
)

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_RUNNING_CHANGES = web.AppKey("at_work", TaskSet)

log = structlog.get_logger(__name__)


def make_application(node: Node) -> web.Application:
    application = web.Application(middlewares=[_handle_errors], client_max_size=BODY_BYTES_MAX)
    application[NODE] = node
    application[_RUNNING_CHANGES] = TaskSet()
    application[ENGINES] = {}
    application[UNCHANGED] = {}
    application[DISPLAYS] = Displays()
    application.on_cleanup.append(close_engines)
    application.on_response_prepare.append(_add_server_headers)
    for kind in KINDS:
        for method, path, handler in kind.ROUTES:
            for prefix in ("", PREFIX):
                application.router.add_route(method, prefix + path, handler)
    for prefix in (PREFIX, ""):
        # Last, for all requests that have no route above.
        application.router.add_route("*", prefix + "/{path:.*}", send_to_engine)
    return application


@web.middleware
async def _handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Middleware that checks the API version, runs the handler, and turns errors into Docker's responses."""
    try:
        version_of(request)
        if request.method in ("GET", "HEAD") or request.match_info.handler is send_to_engine:
            # If the client disconnects, the engine continues or stops as it would without this proxy.
            return await handler(request)
        if request.match_info.handler in containers.STREAMS:
            client.set(await identify(request))
            return await handler(request)
        return await _shield_changes(handler, request)
    except EngineRefused as error:
        return refusal(error.status, error.message)
    except SwarmletError as error:
        return refusal(_http_status(request, error), error.message)
    except web.HTTPException as error:
        return refusal(error.status, error.text or error.reason)
    except ConnectionError:
        # The client is gone.
        return ClosedResponse()
    except Exception:
        log.exception("a request of a Docker client failed", method=request.method, path=request.path)
        if request.writer.output_size:
            # The client must not take half an answer for a whole one.
            return ClosedResponse()
        return refusal(500, INTERNAL_ERROR)


async def _shield_changes(handler: Handler, request: web.Request) -> web.StreamResponse:
    """Completes a change even if the client does not wait for the response, as Docker does."""

    author = identify(request)

    async def response() -> web.StreamResponse:
        client.set(await author)
        return await handler(request)

    return await request.app[_RUNNING_CHANGES].run_shielded(response())


def _http_status(request: web.Request, error: SwarmletError) -> int:
    if isinstance(error, FailedPrecondition) and not node_of(request).info().control_available:
        # By this status, clients recognize a node that is not a manager.
        return 503
    return _STATUSES.get(error.message, error.http_status)


async def _add_server_headers(_: web.Request, response: web.StreamResponse) -> None:
    response.headers["Server"] = f"Swarmlet/{__version__} (linux)"
    response.headers.setdefault("Api-Version", written(NEWEST))
    response.headers["Ostype"] = "linux"
