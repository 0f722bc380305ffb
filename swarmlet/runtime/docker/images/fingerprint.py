"""Identifies the build of an image across nodes."""

from __future__ import annotations

import hashlib
import json

from docker import APIClient

from swarmlet.runtime.docker.api.engine import Engine

_SETTINGS = ("Cmd", "Entrypoint", "Env", "User", "WorkingDir")


async def image_fingerprint(engine: Engine, image_id: str) -> str:
    """Returns a hash of the image's layers and settings; empty if it is gone. Raises the engine's errors.

    The id would not do: containerd's image store gives the same image another id than the classic one.
    """
    image = await engine.find(APIClient.inspect_image, image_id) if image_id else None
    if image is None:
        return ""
    config = image.get("Config") or {}
    # Newer engines leave out the settings that older ones report as empty.
    parts = [image.get("RootFS", {}).get("Layers"), *(config.get(key) or None for key in _SETTINGS)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]
