"""Middleware: security checks of every request, and the headers of every response."""

from collections.abc import Awaitable, Callable, Collection
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Middleware

from swarmlet.transport.addresses import is_ip_address

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
SHELL_POLICY: Final = POLICY.replace("style-src 'self'", "style-src 'self' 'unsafe-inline'")
"""The policy of the shell page alone, whose terminal needs inline styles."""
WEBHOOKS: Final = "/hooks/"
"""The path prefix of webhooks. The secret that follows it is their only authentication."""

_HEADERS: Final = {
    "Server": "Swarmlet",
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


def guard(names: Collection[str]) -> Middleware:
    """Returns middleware that refuses unknown host names, and cross-origin changes and WebSockets.

    Addresses, localhost and `names` are known; checking the name prevents DNS rebinding. Webhooks are exempt.
    """
    allowed_names = {"localhost", *(name.lower() for name in names)}

    @web.middleware
    async def guarded(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method == "POST" and request.path.startswith(WEBHOOKS):
            return await handler(request)
        host = _host_of(request.host)
        if host not in allowed_names and not is_ip_address(host):
            return web.Response(
                status=421,
                text=f"The dashboard does not know the name {host!r}: use the address, or start the daemon "
                "with --dashboard-name\n",
            )
        changes = request.method not in ("GET", "HEAD")
        if (changes or "Upgrade" in request.headers) and not _is_same_origin(request):
            return web.Response(status=403, text="Only the dashboard's own pages may ask for this\n")
        return await handler(request)

    return guarded


async def add_security_headers(_: web.Request, response: web.StreamResponse) -> None:
    for name, value in _HEADERS.items():
        response.headers.setdefault(name, value)


def _host_of(authority: str) -> str:
    try:
        return (urlsplit(f"//{authority}").hostname or "").rstrip(".")
    except ValueError:
        return ""


def _is_same_origin(request: web.Request) -> bool:
    """Whether the Origin header matches the Host header. Browsers send it with changes and WebSockets."""
    return urlsplit(request.headers.get("Origin", "")).netloc.lower() == request.host.lower() != ""
