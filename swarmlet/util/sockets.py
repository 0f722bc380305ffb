"""Hands connected sockets over to the event loop."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any


async def create_transport(
    sock: socket.socket, protocol: Callable[[], asyncio.Protocol], **options: Any
) -> asyncio.Transport:
    """Returns a transport for the socket, which only the event loop closes from now on, also after a failure.

    `protocol` must not raise. `options` are those of `loop.create_connection`.
    """
    loop = asyncio.get_running_loop()
    try:
        transport, _ = await loop.create_connection(protocol, sock=sock, **options)
    finally:
        # uvloop closes the descriptor itself, and does not detach `sock` if that happens during the call.
        # The garbage collector would close the number again, when another file has it.
        if not isinstance(loop, asyncio.BaseEventLoop):
            sock.detach()
    return transport
