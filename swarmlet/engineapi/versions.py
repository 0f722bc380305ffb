"""The supported versions of the API, and the errors for clients that request others."""

import re
from typing import Final

from aiohttp import web

from swarmlet.api.errors import InvalidArgument
from swarmlet.runtime.docker.api.connection import Version, written

NEWEST: Final[Version] = (1, 52)
"""The first version with every setting of services, including the swap limit."""
OLDEST: Final[Version] = (1, 24)
PREFIX: Final = "/v{version:[0-9.]+}"

_PREFIX = re.compile(r"^/v[0-9.]+(?=/)")
_VERSION = re.compile(r"([0-9]{1,4})\.([0-9]{1,4})")


def bare_path(path: str) -> str:
    """Returns the request path without its API version prefix."""
    return _PREFIX.sub("", path, count=1)


def requested_version(request: web.Request) -> Version | None:
    """The version in the path; None if it has none."""
    return version_of(request) if "version" in request.match_info else None


def version_of(request: web.Request) -> Version:
    """The version in the path, or else the newest. Raises InvalidArgument for an unsupported one."""
    text = request.match_info.get("version")
    if text is None:
        return NEWEST
    match = _VERSION.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"invalid API version {text}: expected one such as {written(NEWEST)}")
    version = (int(match[1]), int(match[2]))
    if version > NEWEST:
        raise InvalidArgument(
            f"client version {text} is too new. Maximum supported API version is {written(NEWEST)}"
        )
    if version < OLDEST:
        raise InvalidArgument(
            f"client version {text} is too old. Minimum supported API version is {written(OLDEST)}, "
            "please upgrade your client to a newer version"
        )
    return version
