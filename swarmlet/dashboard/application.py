"""The dashboard's routes, and the error handling that they share."""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Final

import structlog
from aiohttp import WSCloseCode, web

from swarmlet.api.errors import SwarmletError
from swarmlet.control.resources.webhooks import call_as_hook
from swarmlet.control.serving.frontend import Node
from swarmlet.dashboard import actions, cookies, details, shell, stacks, websocket
from swarmlet.dashboard.assets import Asset, Assets
from swarmlet.dashboard.auth import Authenticator
from swarmlet.dashboard.failover import other_pages
from swarmlet.dashboard.handoff_tokens import PASS_LENGTH_MAX
from swarmlet.dashboard.middleware import POLICY, SHELL_POLICY, WEBHOOKS, Handler, add_security_headers, guard
from swarmlet.dashboard.request_context import BODY_BYTES_MAX, PARTS, AppState, body_of, text_in
from swarmlet.dashboard.usage.plots import Plots
from swarmlet.dashboard.usage.poller import UsagePoller
from swarmlet.monitoring.feed import Feed
from swarmlet.transport.hooks import respond_to_hook

_CACHE_FOREVER: Final = "public, max-age=31536000, immutable"

log = structlog.get_logger(__name__)


def make_application(
    node: Node, authenticator: Authenticator, assets: Assets, names: Collection[str]
) -> web.Application:
    """Builds the dashboard's web application.

    `names` are the host names that it accepts, besides addresses and localhost.
    """
    application = web.Application(middlewares=[guard(names), _handle_errors], client_max_size=BODY_BYTES_MAX)
    application[PARTS] = AppState(node, authenticator, assets, Feed(node), UsagePoller(node), Plots(node))
    application.on_response_prepare.append(add_security_headers)
    application.on_shutdown.append(_shut_down)
    application.router.add_routes(
        [
            web.post("/api/login", _login),
            web.post("/api/logout", _logout),
            web.post("/api/act", actions.act),
            web.post("/api/plan", stacks.preview),
            web.post(f"{WEBHOOKS}{{secret}}", _call_webhook),
            web.get("/api/stack/{name}", stacks.file),
            web.get("/api/who", details.current_user),
            web.get("/api/here", _ping),
            web.get("/api/tab", websocket.serve),
            web.get("/api/shell", shell.serve),
            web.get("/api/inspect/{kind}/{id}", details.inspect),
            web.get("/api/history/{id}", details.history),
            web.get("/api/logs", details.download_logs),
            web.get("/api/diagnose", details.diagnose),
            web.get("/api/node-labels", details.node_labels),
            web.get("/api/routes", details.routes),
            web.get("/api/volume-sizes", details.volume_sizes),
            web.get("/api/{path:.*}", _not_found),
            web.get(f"{assets.base}/{{name:.+}}", _serve_asset),
            web.get("/static/{path:.*}", _not_found),
            web.get("/shell/{id}", _serve_shell_page),
            web.get("/{path:.*}", _page),
        ]
    )
    return application


@web.middleware
async def _handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turns a handler's exception into a JSON error response."""
    try:
        return await handler(request)
    except SwarmletError as error:
        return web.json_response({"error": error.message}, status=error.http_status)
    except web.HTTPException as error:
        return web.json_response({"error": error.reason}, status=error.status)
    except ConnectionError:
        raise
    except Exception:
        path = WEBHOOKS if request.path.startswith(WEBHOOKS) else request.path
        log.exception("a request of the dashboard failed", path=path)
        if request.writer.output_size:
            # The browser must not take a truncated response for a whole one.
            raise ConnectionResetError from None
        return web.json_response({"error": "internal error; see the daemon's log"}, status=500)


async def _shut_down(application: web.Application) -> None:
    """Closes the tabs' WebSockets and stops the background tasks."""
    for socket in [*application[PARTS].tabs]:
        await socket.close(code=WSCloseCode.GOING_AWAY)
    await application[PARTS].feed.stop()
    await application[PARTS].uses.stop()
    await application[PARTS].plots.stop()
    application[PARTS].worker.stop()


async def _login(request: web.Request) -> web.Response:
    secret = text_in(await body_of(request), "secret", length_max=PASS_LENGTH_MAX)
    cookies.require_key_of_browsers(request)
    response = web.json_response({})
    cookies.set_cookie(request, response, await request.app[PARTS].authenticator.enter(secret))
    return response


async def _logout(request: web.Request) -> web.Response:
    await request.app[PARTS].authenticator.leave(cookies.credential_of(request))
    response = web.json_response({})
    cookies.delete_cookie(request, response)
    # The response comes first, or the browser's tabs would connect again with the cookie.
    await response.prepare(request)
    await response.write_eof()
    # A token stays valid, so the checks of these connections would not end them.
    session_tabs = [
        tab for tab, cookie in request.app[PARTS].tabs.items() if cookie == cookies.cookie_of(request)
    ]
    await asyncio.gather(*map(websocket.log_out, session_tabs))
    return response


async def _page(request: web.Request) -> web.Response:
    """Serves the same document for every URL; its script reads the URL."""
    response = _asset_response(request, request.app[PARTS].assets["index.html"])
    # Lets the page probe the other managers if this one becomes unreachable.
    others = " ".join(["'self'", *(page["url"] for page in await other_pages(request))])
    response.headers["Content-Security-Policy"] = POLICY.replace(
        "connect-src 'self'", f"connect-src {others}"
    )
    return response


async def _ping(request: web.Request) -> web.Response:
    """Answers the liveness probe of pages from other managers, with an empty response."""
    status = 204 if request.app[PARTS].node.info().control_available else 503
    return web.Response(status=status, headers={"Access-Control-Allow-Origin": "*"})


async def _serve_shell_page(request: web.Request) -> web.Response:
    response = _asset_response(request, request.app[PARTS].assets["shell.html"])
    response.headers["Content-Security-Policy"] = SHELL_POLICY
    return response


async def _serve_asset(request: web.Request) -> web.Response:
    asset = request.app[PARTS].assets.get(request.match_info["name"])
    if asset is None:
        return await _not_found(request)
    response = _asset_response(request, asset)
    response.headers["Cache-Control"] = _CACHE_FOREVER
    return response


async def _not_found(_: web.Request) -> web.Response:
    return web.json_response({"error": "not found"}, status=404)


def _asset_response(request: web.Request, asset: Asset) -> web.Response:
    """Returns a response with the asset, compressed if the client accepts gzip."""
    is_packed = "gzip" in request.headers.get("Accept-Encoding", "")
    response = web.Response(body=asset.packed if is_packed else asset.body, content_type=asset.content_type)
    response.charset = "utf-8"
    response.headers["Vary"] = "Accept-Encoding"
    if is_packed:
        response.headers["Content-Encoding"] = "gzip"
    return response


async def _call_webhook(request: web.Request) -> web.Response:
    """Handles a request to the webhook whose secret is in the path. That secret is the only login."""
    control_for = request.app[PARTS].node.control
    return await respond_to_hook(request, request.match_info["secret"], partial(call_as_hook, control_for))
