"""The daemon process: signals, the state directory, and the servers through which clients reach its node."""

import asyncio
import contextlib
import os
import random
import sys
from collections.abc import Sequence

import structlog

from swarmlet import __version__
from swarmlet.api.errors import SwarmletError
from swarmlet.node.clients.engine_api import serve_docker_clients
from swarmlet.node.clients.lazydashboard import LazyDashboard
from swarmlet.node.clients.localswarm import serve_socket
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host import advertise
from swarmlet.node.host.networks import require_balancer
from swarmlet.node.lifecycle import Node
from swarmlet.node.logs import configure_logging
from swarmlet.node.metrics.server import serving_metrics
from swarmlet.node.process import eventloop
from swarmlet.node.process.exit_reason import forget_failure, note_failure, reason_of
from swarmlet.node.sockets.listeners import Listeners, refuse_waiting
from swarmlet.node.sockets.local import is_listening
from swarmlet.node.sockets.systemd import READY, STOPPING, PassedSocket, notify, take_address, take_sockets
from swarmlet.node.state.directory import StateDir
from swarmlet.node.stopping import StopSignals, depart
from swarmlet.transport.ttrpc.server import Server

log = structlog.get_logger(__name__)


def run(config: DaemonConfig) -> int:
    """Runs the daemon until a stop signal, and returns the exit status. Prints fatal errors to stderr."""
    passed = take_sockets()
    try:
        configure_logging(config.log_level, config.log_format)
        eventloop.run(_serve_until_stopped(config, passed))
    except (SwarmletError, OSError) as error:
        sys.stderr.write(f"swarmlet daemon: {reason_of(config.state_dir, error)}\n")
        # The note would make another daemon at this socket look dead.
        if passed or not is_listening(config.socket):
            note_failure(config, error)
        refuse_waiting(passed, config.socket, reason_of(config.state_dir, error))
        return 1
    return 0


async def _serve_until_stopped(config: DaemonConfig, passed: Sequence[PassedSocket]) -> None:
    signals = StopSignals()
    service_manager = take_address()
    daemon = Daemon(config, rng=random.Random(os.urandom(16)), passed=passed)
    async with serving_metrics(config.metrics_addr, daemon.node):
        try:
            await daemon.start()
            notify(service_manager, READY)
            try:
                await daemon.node.until(signals.received)
            except (SwarmletError, OSError) as error:
                # Saved before `stop` removes the socket, which makes commands look for the reason.
                note_failure(config, error)
                raise
            await depart(
                daemon.node.swarm, is_shutdown=await signals.is_shutdown(), restart_grace=config.restart_grace
            )
        finally:
            notify(service_manager, STOPPING)
            await daemon.stop()


class Daemon:
    """Serves a node between `start` and `stop`: at the local socket, to Docker's clients and to browsers."""

    def __init__(
        self, config: DaemonConfig, *, rng: random.Random, passed: Sequence[PassedSocket] = ()
    ) -> None:
        self._config = config
        self._state = StateDir(config.state_dir)
        self.node = Node(config, self._state, rng=rng)
        self._listeners = Listeners(config.socket, config.docker_socket, config.socket_group, passed)
        self._server: Server | None = None
        self._serving = contextlib.AsyncExitStack()
        self._dashboard = LazyDashboard(config, self.node)

    async def start(self) -> None:
        """Starts the node, and then its servers. Raises SwarmletError or OSError."""
        await require_balancer(self._config)
        advertise.check_data_path(self._config.data_path_addr, may_appear=True)
        self._state.note_version()
        # First, since tasks may mount them.
        await asyncio.to_thread(lambda: self._listeners.open(keep=bool(self.node.engine_url)))
        self._listeners.attach()
        await self.node.start()
        self._server = await serve_socket(
            self._config.socket,
            self.node,
            self.node.control,
            self._dashboard,
            group=self._config.socket_group,
            commands=self._config.commands,
            passed=self._listeners.local,
        )
        forget_failure(self._config)
        self._listeners.announce_ready()
        await serve_docker_clients(self._config, self._listeners, self.node, self._serving)
        await self._dashboard.start()
        log.info("daemon ready", socket=str(self._config.socket), version=__version__)

    async def stop(self) -> None:
        if self._server is not None:
            self._listeners.announce_restart()
            await self._server.stop(grace=0.2)
            if self._listeners.local is None:
                self._config.socket.unlink(missing_ok=True)
        await self._serving.aclose()
        await self._dashboard.stop()
        await self.node.stop()
        self._listeners.close()
        self._state.close()
