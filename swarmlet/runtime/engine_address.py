"""The address of a Docker Engine, without importing an HTTP client, which costs a process 8 MiB."""

import os
from pathlib import Path
from typing import Final

DEFAULT_URL: Final = "unix:///var/run/docker.sock"


def engine_url(url: str | None = None) -> str:
    """Returns the engine's URL: the given one, else DOCKER_HOST, else the default socket.

    Completes the short forms that Docker accepts, such as `127.0.0.1:2375` and `unix:/run/docker.sock`.
    """
    address = url or os.environ.get("DOCKER_HOST") or DEFAULT_URL
    if "://" in address:
        return address
    return f"unix://{address.removeprefix('unix:')}" if address.startswith("unix:") else f"tcp://{address}"


def socket_path(url: str) -> Path | None:
    """Returns the path of a unix:// address; None for any other."""
    scheme, _, path = url.partition("://")
    return Path(path) if scheme == "unix" else None
