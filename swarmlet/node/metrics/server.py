"""The HTTP side: /metrics for Prometheus, /healthz and /readyz for programs that restart or await daemons.

Runs only if the daemon was started with `--metrics-addr`. The answers contain nothing secret, and need no
authentication.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import structlog

from swarmlet.api import pb
from swarmlet.node.metrics.values import measured
from swarmlet.transport.addresses import join_address, listen_error, split_listen_address

if TYPE_CHECKING:
    from aiohttp import web

    from swarmlet.node.swarm import SwarmNode

METRICS_PATH, HEALTH_PATH, READY_PATH = "/metrics", "/healthz", "/readyz"

log = structlog.get_logger(__name__)


class MetricsSource(Protocol):
    """The daemon whose state is served."""

    @property
    def swarm(self) -> SwarmNode | None:
        """The node in its swarm, if it is in one."""

    @property
    def state_dir(self) -> Path: ...

    def info(self) -> pb.SwarmInfoResponse: ...


@asynccontextmanager
async def serving_metrics(address: str, daemon: MetricsSource) -> AsyncGenerator[None]:
    """Serves metrics at HOST:PORT during the block; does nothing for "".

    Raises InvalidArgument for an invalid address, FailedPrecondition when it is in use.
    """
    if not address:
        yield
        return
    host, port = split_listen_address(
        address, "--metrics-addr", "with a port from 1 to 65535, such as 127.0.0.1:9323"
    )
    # Imported here, so that only daemons with metrics load them.
    from aiohttp import web

    runner = web.AppRunner(_application(daemon), access_log=None)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError as error:
            raise listen_error("metrics", host, port, "--metrics-addr", error) from error
        log.info("metrics are served", address=join_address(host, port))
        yield
    finally:
        await runner.cleanup()


def _application(daemon: MetricsSource) -> web.Application:
    """Builds the aiohttp application that serves /metrics, /healthz and /readyz."""
    from aiohttp import web
    from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

    from swarmlet.node.metrics.exposition import exposition

    async def metrics(_: web.Request) -> web.Response:
        text = await asyncio.to_thread(exposition, await measured(daemon.state_dir, daemon.swarm))
        return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4})

    async def health(_: web.Request) -> web.Response:
        return ok_or_503(daemon.info().error)

    async def readiness(_: web.Request) -> web.Response:
        return ok_or_503(why_not_ready(daemon))

    def ok_or_503(error: str) -> web.Response:
        return web.Response(text=f"{error or 'ok'}\n", status=503 if error else 200)

    application = web.Application()
    application.router.add_get(METRICS_PATH, metrics)
    application.router.add_get(HEALTH_PATH, health)
    application.router.add_get(READY_PATH, readiness)
    return application


def why_not_ready(daemon: MetricsSource) -> str:
    """Why the node currently takes no part in its swarm; empty when it does."""
    info, swarm = daemon.info(), daemon.swarm
    if info.error:
        return info.error
    if info.local_node_state == pb.LOCAL_NODE_STATE_LOCKED:
        return 'this manager is locked: run "swarmlet swarm unlock"'
    if swarm is None:
        return "this node is not part of a swarm"
    return "" if swarm.is_connected else "this node has no session with a leader of its swarm"
