"""Serves Docker's own clients: at a socket beside the daemon's own, and over TCP if configured."""

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

import structlog

from swarmlet.engineapi.server import EngineAPI
from swarmlet.engineapi.tls_listener import TlsListener
from swarmlet.node.config import DaemonConfig
from swarmlet.node.sockets.listeners import Listeners
from swarmlet.transport.addresses import split_address

if TYPE_CHECKING:
    from swarmlet.engineapi.daemon_interface import Node

DOCKER_TLS_PORT: Final = 2376
"""The port that clients use by default."""

log = structlog.get_logger(__name__)


async def serve_docker_clients(
    config: DaemonConfig, listeners: Listeners, node: Node, serving: AsyncExitStack
) -> None:
    """Starts the Engine API's listeners, which run until `serving` is closed.

    Raises FailedPrecondition when the configured address cannot be served.
    """
    for warning in listeners.warnings:
        log.warning(warning)
    for listener in listeners.unused:
        log.warning(
            "systemd listens at a socket that the daemon's flags do not name",
            socket=listener.getsockname(),
            remedy='run "swarmlet system install" again',
        )
        server = await asyncio.start_server(lambda _, writer: writer.close(), sock=listener)
        serving.callback(server.close)
    api = EngineAPI(listeners.docker, node)
    api.start()
    serving.push_async_callback(api.stop)
    if config.docker_tls_addr:
        tls_listener = TlsListener(config.docker_certs, api.connect)
        serving.push_async_callback(tls_listener.stop)
        await tls_listener.start(*split_address(config.docker_tls_addr, DOCKER_TLS_PORT))
        log.info("Docker's clients with certificates are served", address=config.docker_tls_addr)
