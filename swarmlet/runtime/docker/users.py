"""The numeric ids of the user that a container runs as; the service or the image may give only a name."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping
from contextlib import closing, suppress
from itertools import islice
from typing import Any

from docker import APIClient

from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine

_CHUNK_BYTES = 64 << 10
_CHUNKS_MAX = 64


async def user_ids(engine: Engine, container: Mapping[str, Any]) -> tuple[int, int] | None:
    """The uid and gid in the container; None for root, and for an unknown name. Raises EngineUnavailable."""
    user, _, group = (container["Config"].get("User") or "0").partition(":")
    uid, gid = (user, "0") if user.isdecimal() else ("0", "0")
    if user != "0" and not (user.isdecimal() and group.isdecimal()):
        with suppress(EngineRefused, tarfile.TarError):
            accounts = (
                line.split(":") for line in await engine.call_on_container(_read_accounts, container["Id"])
            )
            uid, gid = next(((a[2], a[3]) for a in accounts if a[3:] and user in (a[0], a[2])), (uid, gid))
    gid = group if group.isdecimal() else gid
    return (int(uid), int(gid)) if uid.isdecimal() and gid.isdecimal() and int(uid) else None


def _read_accounts(api: APIClient, container_id: str) -> list[str]:
    """Returns the lines of the container's /etc/passwd."""
    with closing(api.get_archive(container_id, "/etc/passwd", _CHUNK_BYTES)[0]) as chunks:
        data = b"".join(islice(chunks, _CHUNKS_MAX))
    with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
        member = archive.next()
        file = archive.extractfile(member) if member is not None and member.isreg() else None
        return file.read().decode(errors="replace").splitlines() if file else []
