"""The process that connects this host to a lab's machines: `python -m swarmlet.lab.vms.forwarder DIRECTORY`.

It keeps an ssh connection to each machine, which carries the sockets of its daemon and engine, its dashboard
and its published ports, and sets its clock. It also is the load balancer in front of the swarm: it listens on
the loopback address, and hands connections to the nodes in turn.
"""

import asyncio
import contextlib
import itertools
import os
import resource
import sys
from collections import defaultdict
from copy import deepcopy
from functools import partial
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError, Unavailable
from swarmlet.lab import layout as layouts
from swarmlet.lab import pidfiles, processes
from swarmlet.lab.view import VIEW_TIMEOUT_SECONDS
from swarmlet.lab.vms import ports
from swarmlet.lab.vms.cluster import VmLab
from swarmlet.lab.vms.machine import Machine
from swarmlet.lab.vms.ports import Port
from swarmlet.lab.vms.resources import LOOPBACK

_POLL_SECONDS = 0.5
_CLOCK_SECONDS = 20.0
_READ_BYTES = 1 << 16
_OPEN_FILES = 10240
"""The most that macOS allows. Its default is 256, and each connection takes two."""


async def keep_connected(machine: Machine, lab_directory: Path) -> None:
    """Holds the ssh connection to a machine whenever it runs. That of an earlier forwarder is kept."""
    node = machine.node
    # Relative to the node's directory, whose path may have a colon.
    forwards = [
        f"./{node.socket.name}:/run/swarmlet/swarmlet.sock",
        f"./{node.docker_socket.name}:/run/swarmlet/docker.sock",
        f"./{machine.engine_socket.name}:/run/docker.sock",
    ]
    if node.dashboard_port:
        forwards.append(f"./{machine.dashboard_socket.name}:{LOOPBACK}:{node.dashboard_port}")
    options = ["-N", "-M", "-q", "-oStreamLocalBindUnlink=yes", *(f"-L{forward}" for forward in forwards)]
    command, log = machine.ssh_command(*options), node.directory / "ssh.log"
    while True:
        processes.reap()
        if await asyncio.to_thread(lambda: machine.pids() and not machine.ssh_pids()):
            machine.control_socket.unlink(missing_ok=True)
            pidfiles.spawn(lab_directory, machine.control_socket, command, log=log, cwd=node.directory)
        await asyncio.sleep(_POLL_SECONDS)


async def keep_clock(machine: Machine) -> None:
    """Periodically syncs the machine's clock with this host's: on a Mac, it stops while the host sleeps."""
    while True:
        await asyncio.sleep(_CLOCK_SECONDS)
        if machine.control_socket.exists():
            with contextlib.suppress(SwarmletError):  # it is off, paused or busy
                await machine.correct_clock()


class Balancer:
    """Listens on ports of the loopback address, and hands each connection to one of that port's backends."""

    def __init__(self) -> None:
        self._servers: dict[int, asyncio.Server] = {}
        self._backends: dict[int, list[Path]] = {}
        self._round_robin: dict[int, itertools.count[int]] = {}
        self._clients: defaultdict[int, set[asyncio.StreamWriter]] = defaultdict(set)

    async def serve(self, backends: dict[int, list[Path]]) -> dict[int, str]:
        """Serves exactly these ports, each with its backends' sockets. Returns why some cannot be served."""
        self._backends = backends
        for port in self._servers.keys() - backends.keys():
            self._servers.pop(port).close()
        errors = {}
        for port in backends.keys() - self._servers.keys():
            self._round_robin[port] = itertools.count()
            try:
                self._servers[port] = await asyncio.start_server(partial(self._forward, port), LOOPBACK, port)
            except OSError as error:
                errors[port] = f"cannot listen on port {port}: {os.strerror(error.errno or 0)}"
        return errors

    def disconnect(self, port: int) -> None:
        """Ends the port's open connections."""
        for client in self._clients[port]:
            client.transport.abort()

    async def _forward(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Proxies a client's connection to the port's next reachable backend, round-robin."""
        backends, offset = self._backends.get(port, []), next(self._round_robin[port])
        self._clients[port].add(writer)
        try:
            for attempt in range(len(backends)):
                try:
                    backend_reader, backend_writer = await asyncio.open_unix_connection(
                        backends[(offset + attempt) % len(backends)]
                    )
                except OSError:  # the machine has just lost its power
                    continue
                with contextlib.closing(backend_writer), contextlib.suppress(OSError):
                    await asyncio.gather(_copy(reader, backend_writer), _copy(backend_reader, writer))
                return
        finally:
            self._clients[port].discard(writer)
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_READ_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def serve_dashboards(lab: VmLab) -> None:
    """Forwards each manager's dashboard port to that manager, or to another while it is unreachable."""
    balancer, managers = Balancer(), lab.layout.managers
    before: dict[int, list[Path]] = {}
    while True:
        live = await asyncio.to_thread(lab.live_managers)
        infos = await asyncio.gather(*map(lab.info_of, live))
        answering = [node for node, info in zip(live, infos, strict=True) if info is not None]
        backends: dict[int, list[Path]] = {}
        for node in managers:
            chosen = node if node in answering or not answering else answering[0]
            backends[node.dashboard_port] = [lab.machine(chosen.name).dashboard_socket]
        await balancer.serve(backends)
        # A session lives on one manager. An open page that has to connect again logs in at the next one.
        for port in (port for port in before if before[port] != backends[port]):
            balancer.disconnect(port)
        before = backends
        await asyncio.sleep(_POLL_SECONDS * lab.layout.slowdown)


class PortFollower:
    """Keeps the balancer in step with the swarm's published ports and with the nodes that can serve."""

    def __init__(self, lab: VmLab) -> None:
        self._lab = lab
        self._balancer = Balancer()
        self._published: list[Port] = []
        self._saved: list[Port] | None = None
        self._tunnels: dict[tuple[str, frozenset[int], int], Path] = {}
        """The sockets that lead to published ports, by the node, the pids of its ssh, and the port."""

    async def run(self) -> None:
        """Polls the swarm's published ports and updates the balancer, until cancelled."""
        while True:
            # Without a manager, tasks keep serving at the ports that were known.
            with contextlib.suppress(SwarmletError):
                self._published = await self._fetch_published_ports()
            await self._apply(deepcopy(self._published))
            await asyncio.sleep(_POLL_SECONDS * self._lab.layout.slowdown)

    async def _fetch_published_ports(self) -> list[Port]:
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
        """Points the balancer at the connected nodes of each port, and saves the report if it changed."""
        connected = await asyncio.to_thread(self._lab.connected_nodes)
        backends: dict[int, list[Path]] = {}
        for port in (candidate for candidate in published if not candidate.error):
            tunnels = {}
            for name in (node for node in port.nodes if node in connected):
                with contextlib.suppress(SwarmletError):  # it has just lost its power
                    tunnels[name] = await self._tunnel(name, port.published)
            port.nodes, backends[port.local] = list(tunnels), list(tunnels.values())
        errors = await self._balancer.serve(backends)
        for port in published:
            port.error = port.error or errors.get(port.local, "")
        if published != self._saved:
            await asyncio.to_thread(ports.save, self._lab.layout, published)
            self._saved = published

    async def _tunnel(self, name: str, published: int) -> Path:
        """Returns a socket that is forwarded to the machine's port; opens it on first use."""
        machine = self._lab.machine(name)
        key = name, await asyncio.to_thread(machine.ssh_pids), published
        if key not in self._tunnels:
            self._tunnels[key] = await machine.forward(published)
        return self._tunnels[key]


async def main(directory: Path) -> None:
    """Runs the forwarder of the lab in the directory, until it is killed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(_OPEN_FILES, hard)), hard))
    lab = VmLab(layouts.load(directory))
    async with asyncio.TaskGroup() as group:
        for machine in (lab.machine(node.name) for node in lab.layout.nodes):
            group.create_task(keep_connected(machine, directory))
            group.create_task(keep_clock(machine))
        group.create_task(serve_dashboards(lab))
        group.create_task(PortFollower(lab).run())


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
