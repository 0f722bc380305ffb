"""Recognizes engines with Docker's API that cannot do all that tasks need: Podman, rootless and old ones."""

import json
from collections.abc import Mapping
from typing import Any

import aiohttp

from swarmlet.runtime.docker.api.connection import (
    REQUEST_TIMEOUT_SECONDS,
    Connection,
    agreed_version,
    unavailable,
)

ZSTD_ENGINE_MIN, ZSTD_API_MIN = 23, (1, 42)
"""The first engine that unpacks layers in zstd, and the version of its API."""
ZSTD_ADVICE = f"they need Engine {ZSTD_ENGINE_MIN} or newer, which Debian 13 and Docker's own packages have"

_PODMAN = (
    "the engine is Podman, which cannot use Swarmlet's network driver and reports health checks differently"
)
_ROOTLESS = "the engine is rootless, so overlay networks and the routing mesh cannot reach its containers"


def why_unsupported(info: Mapping[str, Any]) -> str:
    """Returns why the engine with this description is not supported; empty for Docker Engine run by root."""
    if "BuildahVersion" in info:
        return _PODMAN
    return _ROOTLESS if "name=rootless" in (info.get("SecurityOptions") or ()) else ""


async def examine(url: str) -> tuple[Mapping[str, Any], str]:
    """The engine's description, and why it is not supported. Raises what `agreed_version` does."""
    connection = Connection(url)
    try:
        await agreed_version(url)
        version, info = await _get_json(connection, "/version"), await _get_json(connection, "/info")
    finally:
        await connection.close()
    is_podman = any("Podman" in str(part.get("Name")) for part in version.get("Components") or ())
    return info, _PODMAN if is_podman else why_unsupported(info)


async def _get_json(connection: Connection, path: str) -> Mapping[str, Any]:
    try:
        async with connection.request("GET", path, seconds_max=REQUEST_TIMEOUT_SECONDS) as response:
            document = json.loads(await response.read()) if response.ok else {}
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise unavailable(connection.url, error, REQUEST_TIMEOUT_SECONDS) from error
    return document if isinstance(document, dict) else {}
