"""The login cookie, which is useless to other servers on the same host.

Browsers send a host's cookies to all of its ports, and so to services that the swarm publishes there.
A page therefore keeps a random key in its origin's storage, which other ports cannot read, and sends it
with every request; the cookie is the credential encrypted with that key. Nothing is stored here, so a
token's cookie works on all managers and after a restart. Scripts send no key, and get the plain credential.
"""

import base64
import hashlib
from typing import Final

from aiohttp import web
from cryptography.fernet import Fernet, InvalidToken

from swarmlet.api.errors import InvalidArgument
from swarmlet.dashboard.auth import SESSION_SECONDS

KEY_HEADER: Final = "Swarmlet-Key"
_KEY_PARAMETER: Final = "key"
"""For WebSockets and downloads, to which a page cannot add a header."""
_ENCRYPTED: Final = "encrypted."
"""The prefix of an encrypted cookie. Plain credentials contain no dot."""


def cookie_of(request: web.Request) -> str:
    """The login cookie as the browser has sent it; empty without one."""
    return request.cookies.get(_cookie_name(request), "")


def credential_of(request: web.Request) -> str:
    """The session's secret or the access token; empty without a cookie, or without the cookie's key."""
    cookie, cipher = cookie_of(request), _cipher(request)
    if not cookie.startswith(_ENCRYPTED):
        return cookie
    if cipher is None:
        return ""
    text = cookie.removeprefix(_ENCRYPTED)
    try:
        return cipher.decrypt(text + "=" * (-len(text) % 4)).decode()
    except InvalidToken, ValueError:
        return ""


def require_key_of_browsers(request: web.Request) -> None:
    """Raises InvalidArgument for a page that was loaded before an upgrade, and so has no key."""
    if "Sec-Fetch-Site" in request.headers and _cipher(request) is None:
        raise InvalidArgument("This page is from an older version: reload it, and log in again.")


def set_cookie(request: web.Request, response: web.Response, credential: str) -> None:
    """Sets the login cookie, encrypted with the page's key if the request has one."""
    cipher = _cipher(request)
    if cipher is not None:
        credential = _ENCRYPTED + cipher.encrypt(credential.encode()).decode().rstrip("=")
    response.set_cookie(
        _cookie_name(request),
        credential,
        max_age=SESSION_SECONDS,
        httponly=True,
        samesite="Strict",
        secure=request.secure,
    )


def encrypt_plain_cookie(request: web.Request, response: web.Response) -> None:
    """Replaces an unencrypted cookie from an older version by an encrypted one, if the page has a key."""
    cookie = cookie_of(request)
    if cookie and not cookie.startswith(_ENCRYPTED) and _cipher(request) is not None:
        set_cookie(request, response, cookie)


def delete_cookie(request: web.Request, response: web.Response) -> None:
    response.del_cookie(_cookie_name(request), httponly=True, samesite="Strict", secure=request.secure)


def _cookie_name(request: web.Request) -> str:
    """Returns the cookie's name. It has the port, so that tunnels to several dashboards do not clash."""
    return f"swarmlet-{request.url.port}"


def _cipher(request: web.Request) -> Fernet | None:
    """Returns the cookie's cipher, derived from the key that the page has sent; None without a key."""
    key = request.headers.get(KEY_HEADER) or request.query.get(_KEY_PARAMETER)
    if not key:
        return None
    return Fernet(base64.urlsafe_b64encode(hashlib.sha256(key.encode(errors="replace")).digest()))
