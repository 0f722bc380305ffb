"""Runs Docker's real client against the Engine API of a simulated swarm."""

import asyncio
import select
import socket
import subprocess
import tempfile
from types import SimpleNamespace
from unittest import mock

from aiohttp import web

from swarmlet.control.interface import CallOptions
from swarmlet.engineapi import application, tasks
from tests import docker_client
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.unit.engineapi.api import FakeNode

POLL_SECONDS = 0.02
SPEED = 10
"""How many times faster than the client's clock the simulation runs at most."""
TIMEOUT_SECONDS = 300


async def docker(operator, line):
    """Returns the client's exit status, which is None if it does not end, and its output."""
    world, node = operator.world, FakeNode(None)
    node.control = lambda options=CallOptions(): world.leader().control.with_options(options)
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.create_server(f"{directory}/docker.sock", family=socket.AF_UNIX) as listener,
        tempfile.TemporaryFile("w+") as output,
        mock.patch.object(application, "identify", mock.AsyncMock(return_value=None)),
        mock.patch.object(tasks, "time", SimpleNamespace(time=lambda: EPOCH.timestamp() + world.time())),
    ):
        words = [docker_client.program(), "--config", directory, "-H", f"unix://{directory}/docker.sock"]
        with subprocess.Popen([*words, *line.split()], stdout=output, stderr=output) as client:  # noqa: ASYNC220
            try:
                await world.in_process("m0", lambda: _serve(node, listener, client))
                output.seek(0)
                return client.returncode, output.read()
            finally:
                client.kill()


async def _serve(node, listener, client):
    """Passes bytes between real sockets and the API until the client ends. The virtual loop has none."""
    runner = web.AppRunner(application.make_application(node), access_log=None, tcp_keepalive=False)
    await runner.setup()
    loop, protocols = asyncio.get_running_loop(), {}
    deadline = loop.time() + TIMEOUT_SECONDS
    while client.poll() is None and loop.time() < deadline:
        ready = select.select([listener, *protocols], [], [], POLL_SECONDS)[0]
        for connection in ready:
            if connection is listener:
                accepted = listener.accept()[0]
                protocols[accepted] = runner.server()
                protocols[accepted].connection_made(_Transport(accepted))
            elif data := connection.recv(1 << 16):
                protocols[connection].data_received(data)
            else:
                protocols.pop(connection).connection_lost(None)
                connection.close()
        await asyncio.sleep(0.002 if ready else POLL_SECONDS * SPEED)
    for connection, protocol in protocols.items():
        protocol.connection_lost(None)
        connection.close()


class _Transport(asyncio.Transport):
    def __init__(self, connection):
        super().__init__()
        self.write, self.is_closing = connection.sendall, lambda: False
        self.close = self.pause_reading = self.resume_reading = lambda: None
