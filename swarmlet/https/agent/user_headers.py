"""Removes from requests the headers that name a user, so that only a guard can set them.

Many servers read every character of a header's name that is no letter or digit as a dash. Traefik's own
setting against that is for all services at once, and versions before 3.7.12 do not start with it.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from itertools import product
from typing import Any, Final

from swarmlet.api import pb
from swarmlet.rules.routes.router import AGENT_ENTRY_POINT

USER_HEADER: Final = "X-Forwarded-User"
PASS_PATH: Final = "/pass"
PASS_ROUTER: Final = {
    "entryPoints": [AGENT_ENTRY_POINT],
    "rule": f"Path(`{PASS_PATH}`)",
    "service": "noop@internal",
    "middlewares": ["pass"],
}
PASS: Final = {"ipAllowList": {"sourceRange": ["255.255.255.255/32"], "rejectStatusCode": 200}}
"""A middleware that responds 200."""

_CREDENTIALS: Final = frozenset({"Authorization", "Cookie"})
"""A login service may replace these, but no task trusts them, and clients of other routes need them."""
_SEPARATORS: Final = "-_.!#$%&'*+^`|~"
_LISTED_WORDS_MAX: Final = 3
"""Header names of up to this many words are removed by listing all spellings. Three words have 225."""


def user_headers(route: pb.Route) -> set[str]:
    """Returns the names of the request headers in which the route's authentication identifies the user.

    Authorization and Cookie are left out.
    """
    names = {*route.options.forward_auth.headers, *([USER_HEADER] if route.options.basic_auth else [])}
    return names - _CREDENTIALS


def any_spelling(names: Iterable[str]) -> str:
    """Returns a regular expression that matches these header names in any case and with any separators."""
    return f"(?i)^({'|'.join('[^a-z0-9]'.join(_words(name)) for name in sorted(names))})$"


def removing(names: set[str], pass_url: str) -> dict[str, Any]:
    """Returns Traefik middlewares, keyed by name, that remove all spellings of these request headers.

    Names with many words need a forwardAuth request to `pass_url`, where PASS_ROUTER always responds 200.
    """
    long = {name for name in names if len(_words(name)) > _LISTED_WORDS_MAX}
    chain: dict[str, Any] = {f"remove:{name}": _removing_listed(name) for name in sorted(names - long)}
    if long:
        # Only this middleware removes by a pattern. It costs a request from the router to itself.
        settings = {"authResponseHeadersRegex": any_spelling(long), "authRequestHeaders": ["Accept"]}
        chain[f"remove:{':'.join(sorted(long))}"] = {
            "forwardAuth": {"address": pass_url, "trustForwardHeader": True} | settings
        }
    return chain


def _words(name: str) -> list[str]:
    """Splits a header name at dashes and underscores."""
    return re.split("[-_]", name)


@lru_cache(maxsize=64)
def _removing_listed(name: str) -> dict[str, Any]:
    """Returns a middleware that removes a request header by listing all its spellings."""
    first, *others = _words(name)
    spellings = product([first], *([separator + word for separator in _SEPARATORS] for word in others))
    return {"headers": {"customRequestHeaders": dict.fromkeys(map("".join, spellings), "")}}
