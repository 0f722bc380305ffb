"""A lab of Swarmlet and a swarm of Docker behind one interface: Docker's API and its command line."""

import asyncio
import os
import signal
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from swarmlet.api.errors import NotFound
from swarmlet.lab import cluster, hosts
from swarmlet.lab.cluster import Lab
from tests import debians, docker_client
from tests.clusters.docker_swarm import CALL_TIMEOUT_SECONDS, Refused, Swarm, fresh_swarm
from tests.network import faults

CALL_ERRORS = (Refused, aiohttp.ClientError, TimeoutError)
COMMAND_TIMEOUT_SECONDS = 240.0


class CommandFailed(Exception):
    """The text has the end of the command's output."""


@dataclass(frozen=True)
class Node:
    name: str
    address: str
    is_manager: bool
    api_socket: Path
    """Serves Docker's API for the swarm."""
    engine_socket: Path
    log: Path


class Cluster(ABC):
    name: str
    nodes: Sequence[Node]
    election_text: bytes
    """What a manager logs when it has won an election."""

    @property
    def managers(self) -> list[Node]:
        return [node for node in self.nodes if node.is_manager]

    def elections(self) -> int:
        """How many elections have been won so far."""
        return sum(node.log.read_bytes().count(self.election_text) for node in self.managers)

    async def leader(self) -> Node:
        listed = await call(self.managers[0].api_socket, "/nodes")
        leaders = [each for each in listed if each.get("ManagerStatus", {}).get("Leader")]
        return next(node for node in self.managers if node.name == leaders[0]["Description"]["Hostname"])

    @abstractmethod
    def switch(self) -> faults.Switch: ...

    @abstractmethod
    def manager_pids(self) -> list[int]:
        """The processes that write the managers' Raft logs."""

    @abstractmethod
    def pin_flags(self, node: Node) -> list[str]:
        """The flags that keep a service with its volume, which is meant for `node`."""

    @abstractmethod
    async def command(self, *words: str) -> None:
        """Runs the system's own client against the first manager. Raises CommandFailed."""

    @abstractmethod
    async def kill(self, node: Node) -> None:
        """All processes of the host die at once. Its kernel goes on, and refuses connections."""

    @abstractmethod
    async def boot(self, node: Node) -> None: ...


class SwarmletCluster(Cluster):
    name = "Swarmlet"
    election_text = b"this manager leads"

    def __init__(self, lab: Lab, program: Sequence[str]) -> None:
        self.lab = lab
        self.program = program
        self.nodes = [
            Node(
                name=node.name,
                address=node.address,
                is_manager=node.role == "manager",
                api_socket=node.docker_socket,
                engine_socket=node.directory / "docker.sock",
                log=node.log,
            )
            for node in lab.layout.nodes
        ]
        self._dead_networks: dict[str, int] = {}
        """Descriptors that keep the network namespaces of killed hosts."""

    def switch(self) -> faults.Switch:
        return faults.switch_of(self.lab)

    def manager_pids(self) -> list[int]:
        return [pid for node in self.managers for pid in self.lab.daemon_pids(node.name)]

    def pin_flags(self, node: Node) -> list[str]:
        # No constraint: the pin alone must hold it. Its port keeps a second database off the node.
        return ["--pin-volumes", "--single-writer"]

    async def command(self, *words: str) -> None:
        await run(*self.program, "--host", self.lab.layout.managers[0].host, *words)

    async def kill(self, node: Node) -> None:
        first = self.switch().hosts[node.name].first_pid
        self._dead_networks[node.name] = os.open(f"/proc/{first}/ns/net", os.O_RDONLY)
        os.kill(first, signal.SIGKILL)

    async def boot(self, node: Node) -> None:
        await self.lab.kill(node.name)
        os.close(self._dead_networks.pop(node.name))
        await self._start(node)

    async def restart_daemon(self, node: Node) -> None:
        await self.lab.stop_daemon(node.name)
        await self._start(node)

    async def _start(self, node: Node) -> None:
        await run(*self.program, "lab", "start", "--dir", str(self.lab.layout.directory), node.name)


class DockerCluster(Cluster):
    name = "Docker"
    election_text = b"became leader at term"

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._hosts = {host.name: host for host in swarm.hosts}
        self.nodes = [
            Node(
                name=host.name,
                address=host.address,
                is_manager=host in swarm.managers,
                api_socket=host.machine.engine_socket,
                engine_socket=host.machine.engine_socket,
                log=host.machine.directory / "dockerd.log",
            )
            for host in swarm.hosts
        ]

    def switch(self) -> faults.Switch:
        running = {
            host.name: faults.Host(host.name, host.address, hosts.first_process(host.process.pid))
            for host in self._swarm.hosts
            if host.process is not None and host.process.poll() is None
        }
        return faults.Switch(self._swarm.switch, running)

    def manager_pids(self) -> list[int]:
        switch = self.switch()
        pids = [pid for node in self.managers for pid in switch.hosts[node.name].pids()]
        return [pid for pid in pids if program_of(pid) == "dockerd"]

    def pin_flags(self, node: Node) -> list[str]:
        return ["--constraint", f"node.hostname=={node.name}"]

    async def command(self, *words: str) -> None:
        await run(docker_client.program(), "--host", f"unix://{self.managers[0].api_socket}", *words)

    async def kill(self, node: Node) -> None:
        await self._swarm.kill(self._hosts[node.name])

    async def boot(self, node: Node) -> None:
        await self._swarm.boot(self._hosts[node.name])


@asynccontextmanager
async def swarmlet_cluster(
    managers: int, workers: int, program: Sequence[str], debian: str = ""
) -> AsyncIterator[Cluster]:
    """A lab that `program` makes, so that its nodes may be of another version."""
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-", dir="/tmp") as parent:
        directory = Path(parent, "lab")
        size = ["--managers", str(managers), "--workers", str(workers)]
        kind = ["--hosts", *await asyncio.to_thread(debians.lab_options, debian), "--runtime", "docker"]
        try:
            await run(*program, "lab", "up", *kind, "--dir", str(directory), *size)
            yield SwarmletCluster(Lab.load(directory), program)
        finally:
            with suppress(NotFound):
                await asyncio.to_thread(cluster.down, directory)


@asynccontextmanager
async def docker_cluster(managers: int, workers: int) -> AsyncIterator[Cluster]:
    async with fresh_swarm(managers, link=f"swp-{os.getpid()}", workers=workers) as swarm:
        yield DockerCluster(swarm)


async def call(socket: Path, path: str, body: object = None, *, seconds: float = CALL_TIMEOUT_SECONDS) -> Any:
    """A GET to Docker's API, or with `body` a POST. Raises one of CALL_ERRORS."""
    connector = aiohttp.UnixConnector(str(socket))
    method = "GET" if body is None else "POST"
    async with (
        aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=seconds)) as session,
        session.request(method, f"http://localhost{path}", json=body) as response,
    ):
        if response.status >= 400:
            raise Refused(f"{response.status} {await response.text()}")
        return await response.json()


async def run(*command: str) -> str:
    """Returns the output. Raises CommandFailed unless the command ends in time, and with status 0."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_SECONDS):
            output, _ = await process.communicate()
    except TimeoutError:
        raise CommandFailed(f"{' '.join(command)}: no end after {COMMAND_TIMEOUT_SECONDS:.0f} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        raise CommandFailed(f"{' '.join(command)}: {output.decode(errors='replace').strip()[-500:]}")
    return output.decode(errors="replace")


def program_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""
