"""Identifies the build of an image across nodes."""

import hashlib
import json

from swarmlet.runtime.docker.api.engine import Engine

_SETTINGS = ("Cmd", "Entrypoint", "Env", "User", "WorkingDir")


async def image_fingerprint(engine: Engine, image_id: str) -> str:
    """Returns a hash of the image's layers and settings; empty if it is gone. Raises the engine's errors.

    The id would not do: containerd's image store gives the same image another id than the classic one.
    """
    image = await engine.image_content(image_id) if image_id else None
    if not image:
        return ""
    config = image.get("Config") or {}
    # Newer engines leave out the settings that older ones report as empty.
    parts = [image.get("RootFS", {}).get("Layers"), *(config.get(key) or None for key in _SETTINGS)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]
