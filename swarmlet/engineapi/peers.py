"""Who a Docker client is: the name in its certificate, its container, or the user at the socket."""

import asyncio
import re
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from typing import Final

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.engineapi.clients import certificate_name
from swarmlet.engineapi.engine import Engine, engine_or_none
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.config import TASK_ID_LABEL
from swarmlet.store.authors import CERTIFICATE, CONTAINER, TASK, USER
from swarmlet.transport.local_socket import TASK_SOCKET_NAME
from swarmlet.transport.peer_user import peer_pid, peer_uid, user_name

INSPECT_TIMEOUT_SECONDS: Final = 2.0
_CONTAINER_ID: Final = re.compile(r"(?<=[/-])[0-9a-f]{64}\b")


def identify(request: web.Request) -> Awaitable[pb.Author]:
    """Returns an awaitable for the request's author: a certificate's name, a task, a container or a user.

    Reads the peer's credentials at once, since the connection may end before the result is awaited.
    """
    transport = request.transport
    name, uid = certificate_name.get(), peer_uid(transport)
    container_ids = _container_ids(peer_pid(transport))
    address = None if transport is None else transport.get_extra_info("sockname")
    is_for_tasks = isinstance(address, str) and address.endswith(f".d/{TASK_SOCKET_NAME}")
    engine = engine_or_none(request) if container_ids else None

    async def author() -> pb.Author:
        if name is not None:
            return pb.Author(kind=CERTIFICATE, name=name)
        if engine is not None and (container_author := await _container_author(engine, container_ids)):
            return container_author
        if is_for_tasks:
            # A user id in a container says nothing about the host's accounts.
            return pb.Author(kind=TASK, name="unknown")
        return pb.Author(kind=USER, name=await user_name(uid))

    return author()


def _container_ids(pid: int | None) -> list[str]:
    """Returns the container ids in the names of the process's control groups, outermost first.

    Not all need be this engine's.
    """
    if not pid:
        return []
    try:
        groups = Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
    except OSError:
        return []
    return list(dict.fromkeys(_CONTAINER_ID.findall(groups)))


async def _container_author(engine: Engine, container_ids: list[str]) -> pb.Author | None:
    """Returns the first of these containers that the engine knows, as an author; None if it knows none."""
    with suppress(SwarmletError, TimeoutError):
        async with asyncio.timeout(INSPECT_TIMEOUT_SECONDS):
            for container_id in container_ids:
                with suppress(EngineRefused):
                    description = await engine.send_request(f"/containers/{container_id}/json")
                    is_task = TASK_ID_LABEL in (description["Config"].get("Labels") or {})
                    return pb.Author(
                        kind=TASK if is_task else CONTAINER, name=description["Name"].lstrip("/")
                    )
    return None
