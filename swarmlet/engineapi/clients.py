"""Who a Docker client is: the name in its certificate, or the user at the other end of the socket."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar

from swarmlet.api import pb
from swarmlet.store.authors import CERTIFICATE, USER
from swarmlet.transport.peer_user import peer_uid, user_name

certificate_name: ContextVar[str | None] = ContextVar("certificate_name", default=None)
"""Set by `tls_listener` in a client's task. The tasks that serve its connection inherit it."""
client: ContextVar[pb.Author | None] = ContextVar("client", default=None)
"""Set in the task that serves a request which may change something."""


def identify(transport: asyncio.BaseTransport | None) -> Awaitable[pb.Author]:
    """Asks the connection at once, as it may end before the result is awaited."""
    name, uid = certificate_name.get(), peer_uid(transport)

    async def author() -> pb.Author:
        if name is not None:
            return pb.Author(kind=CERTIFICATE, name=name)
        return pb.Author(kind=USER, name=await user_name(uid))

    return author()
