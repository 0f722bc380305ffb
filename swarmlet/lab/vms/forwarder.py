"""The process that connects this host to a lab's machines: `python -m swarmlet.lab.vms.forwarder DIRECTORY`.

It keeps an ssh connection to each machine, which carries the sockets of its daemon and engine, and its
dashboard. It also is the load balancer in front of the swarm: it listens for each published port on the
loopback address, and hands connections to the nodes in turn, through QEMU's user network.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import sys
from copy import deepcopy
from functools import partial
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError, Unavailable
from swarmlet.lab import layout as layouts
from swarmlet.lab.view import VIEW_TIMEOUT_SECONDS
from swarmlet.lab.vms import monitor, ports
from swarmlet.lab.vms.cluster import VmLab
from swarmlet.lab.vms.machine import Machine
from swarmlet.lab.vms.ports import Port
from swarmlet.lab.vms.resources import LOOPBACK

_POLL_SECONDS = 0.5
_READ_BYTES = 1 << 16


async def keep_connected(machine: Machine, lab_directory: Path) -> None:
    """Holds the ssh connection to a machine whenever it runs."""
    node = machine.node
    # Relative to the node's directory, whose path may have a colon.
    forwards = [
        f"./{node.socket.name}:/run/swarmlet/swarmlet.sock",
        f"./{node.docker_socket.name}:/run/swarmlet/docker.sock",
        f"./{machine.engine_socket.name}:/run/docker.sock",
    ]
    if node.dashboard_port:
        forwards.append(f"{LOOPBACK}:{node.dashboard_port}:{LOOPBACK}:{node.dashboard_port}")
    options = ["-N", "-M", "-q", "-oStreamLocalBindUnlink=yes", *(f"-L{each}" for each in forwards)]
    environment = layouts.marked_environment(lab_directory, machine.control_socket)
    while True:
        if await asyncio.to_thread(machine.pids):
            machine.control_socket.unlink(missing_ok=True)
            ssh = await asyncio.create_subprocess_exec(
                *machine.ssh_command(*options), cwd=node.directory, env=environment
            )
            await ssh.wait()
        await asyncio.sleep(_POLL_SECONDS)


class Balancer:
    """Listens on ports of the loopback address, and hands each connection to one of that port's backends."""

    def __init__(self) -> None:
        self._servers: dict[int, asyncio.Server] = {}
        self._backends: dict[int, list[int]] = {}
        self._turns: dict[int, itertools.count[int]] = {}

    async def serve(self, backends: dict[int, list[int]]) -> dict[int, str]:
        """Serves exactly these ports, each with its backends' ports. Returns why some cannot be served."""
        self._backends = backends
        for port in self._servers.keys() - backends.keys():
            self._servers.pop(port).close()
        errors = {}
        for port in backends.keys() - self._servers.keys():
            self._turns[port] = itertools.count()
            try:
                self._servers[port] = await asyncio.start_server(partial(self._forward, port), LOOPBACK, port)
            except OSError as error:
                errors[port] = f"cannot listen on port {port}: {os.strerror(error.errno or 0)}"
        return errors

    async def _forward(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        backends, turn = self._backends.get(port, []), next(self._turns[port])
        with contextlib.closing(writer):
            for attempt in range(len(backends)):
                try:
                    answers, requests = await asyncio.open_connection(
                        LOOPBACK, backends[(turn + attempt) % len(backends)]
                    )
                except OSError:  # the machine has just lost its power
                    continue
                with contextlib.closing(requests), contextlib.suppress(OSError):
                    await asyncio.gather(_copy(reader, requests), _copy(answers, writer))
                return


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_READ_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


class PortFollower:
    """Keeps the balancer in step with the swarm's published ports and with the nodes that can serve."""

    def __init__(self, lab: VmLab) -> None:
        self._lab = lab
        self._balancer = Balancer()
        self._published: list[Port] = []
        self._saved: list[Port] | None = None
        self._entrances: dict[tuple[frozenset[int], int], int] = {}
        """The port at which a QEMU listens for its machine, by its pids and the machine's port."""

    async def run(self) -> None:
        while True:
            # Without a manager, tasks keep serving at the ports that were known.
            with contextlib.suppress(SwarmletError):
                self._published = await self._ask_swarm()
            await self._apply(deepcopy(self._published))
            await asyncio.sleep(_POLL_SECONDS * self._lab.layout.slowdown)

    async def _ask_swarm(self) -> list[Port]:
        timeout = VIEW_TIMEOUT_SECONDS * self._lab.layout.slowdown
        connected = await asyncio.to_thread(self._lab.connected_nodes)
        for manager in (node for node in self._lab.layout.managers if node.name in connected):
            with contextlib.suppress(SwarmletError):
                async with self._lab.connect(manager.name) as client:
                    services = await client.services(timeout=timeout)
                    modes = {port.publish_mode for service in services for port in service.endpoint.ports}
                    nodes = await client.nodes(timeout=timeout) if modes else []
                    tasks = await client.tasks(timeout=timeout) if pb.PUBLISH_MODE_HOST in modes else []
                ready = [node for node in nodes if node.status.state == pb.NODE_STATE_READY]
                return ports.published(
                    services, tasks, {node.id: node.description.hostname for node in ready}
                )
        raise Unavailable("no manager answers")

    async def _apply(self, published: list[Port]) -> None:
        connected = await asyncio.to_thread(self._lab.connected_nodes)
        backends: dict[int, list[int]] = {}
        for port in (each for each in published if not each.error):
            entrances = {}
            for name in (each for each in port.nodes if each in connected):
                with contextlib.suppress(SwarmletError):  # it has just lost its power
                    entrances[name] = await asyncio.to_thread(
                        self._entrance, name, connected[name], port.published
                    )
            port.nodes, backends[port.local] = list(entrances), list(entrances.values())
        errors = await self._balancer.serve(backends)
        for port in published:
            port.error = port.error or errors.get(port.local, "")
        if published != self._saved:
            await asyncio.to_thread(ports.save, self._lab.layout, published)
            self._saved = published

    def _entrance(self, name: str, pids: frozenset[int], published: int) -> int:
        """Returns a port of the loopback address that leads to the machine's, and opens it at first."""
        if (pids, published) not in self._entrances:
            with socket.create_server((LOOPBACK, 0)) as probe:
                free = probe.getsockname()[1]
            line = f"hostfwd_add user tcp:{LOOPBACK}:{free}-:{published}"
            path = self._lab.machine(name).monitor
            if refusal := monitor.execute(path, "human-monitor-command", {"command-line": line}):
                raise Unavailable(refusal)
            self._entrances[pids, published] = free
        return self._entrances[pids, published]


async def main(directory: Path) -> None:
    lab = VmLab(layouts.load(directory))
    async with asyncio.TaskGroup() as group:
        for node in lab.layout.nodes:
            group.create_task(keep_connected(lab.machine(node.name), directory))
        group.create_task(PortFollower(lab).run())


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
