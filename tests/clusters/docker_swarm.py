"""Docker's swarm mode, each node an engine in namespaces of its own. Needs root.

Debian: `apt-get install docker.io iptables iproute2`. The engines are on hosts as those of
a lab are, on a bridge without a way out; clients speak HTTP to an engine's unix socket.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
from base64 import b64encode
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import hosts, processes
from tests import debians
from tests.clusters.prerequisites import PeerMissing

ENGINE_TIMEOUT_SECONDS = 60.0
CALL_TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 0.05
_API = "http://engine"
_NETWORK = "10.78.0.0/24"


class Refused(Exception):
    """The engine answered with an error."""


@dataclass
class Host:
    """One of Docker's nodes."""

    machine: hosts.Host
    process: subprocess.Popen[bytes] | None = None
    session: aiohttp.ClientSession | None = field(default=None, repr=False)
    network: int | None = field(default=None, repr=False)
    """Descriptor that keeps the network namespace of a killed host."""

    @property
    def name(self) -> str:
        return self.machine.name

    @property
    def address(self) -> str:
        return self.machine.address

    def keep_network(self, pid: int) -> None:
        self.network = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)

    def forget_network(self) -> None:
        if self.network is not None:
            os.close(self.network)
            self.network = None


class Swarm:
    """`count` managers, and after them the workers. Made by `fresh_swarm`."""

    def __init__(
        self, directory: Path, count: int = 3, root: Path | None = None, link: str = "", workers: int = 0
    ) -> None:
        """With `root` the hosts have that root file system, and its engine.

        With `link`, this machine reaches them through an interface of that name.
        """
        self._link = link
        self._directory = directory
        self._root = root
        self._groups = f"swarmlet-peer-{os.getpid()}-"
        self.switch = 0
        self.hosts = [
            Host(hosts.Host(f"docker{n}", f"10.78.0.{10 + n}", directory / f"h{n}", f"{self._groups}h{n}"))
            for n in range(1, count + workers + 1)
        ]
        self.managers = self.hosts[:count]

    async def start(self) -> None:
        self.switch = hosts.start_switch(
            os.environ, log=self._directory / "switch.log", machine_link=self._link, network=_NETWORK
        )
        for host in self.hosts:
            host.machine.directory.mkdir()
            await self.boot(host)
        first, *others = self.hosts
        listen = {"AdvertiseAddr": first.address, "ListenAddr": f"{first.address}:2377"}
        await self.call(first, "POST", "/swarm/init", listen)
        tokens = (await self.call(first, "GET", "/swarm"))["JoinTokens"]
        for host in others:
            join = {
                "AdvertiseAddr": host.address,
                "ListenAddr": f"{host.address}:2377",
                "RemoteAddrs": [f"{first.address}:2377"],
                "JoinToken": tokens["Manager" if host in self.managers else "Worker"],
            }
            await self.call(host, "POST", "/swarm/join", join)
        await self.wait_whole()

    async def boot(self, host: Host) -> None:
        """Starts the host's engine; returns when it answers. Raises PeerMissing when it does not."""
        log = host.machine.directory / "host.log"
        try:
            host.process = await asyncio.to_thread(
                hosts.boot,
                host.machine,
                self.switch,
                os.environ,
                log=log,
                root=self._root,
            )
        except SwarmletError as error:
            raise PeerMissing(error.message) from error
        finally:
            host.forget_network()
        host.session = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(str(host.machine.engine_socket), limit=0),
            timeout=aiohttp.ClientTimeout(total=CALL_TIMEOUT_SECONDS),
        )

    async def kill(self, host: Host) -> None:
        """Every process of the host dies at once. `boot` brings it back.

        The others' connections to it are refused, not lost: so it is where our own
        managers are killed, which share a kernel that lives on.
        """
        assert host.process is not None
        first = hosts.first_process(host.process.pid)
        host.keep_network(first)
        await asyncio.to_thread(hosts.power_off, frozenset({first}))
        await asyncio.to_thread(host.process.wait)
        await self._close(host)

    async def call(self, host: Host, method: str, path: str, body: object = None) -> Any:
        """Raises Refused, or what aiohttp raises when there is no answer."""
        assert host.session is not None
        async with host.session.request(method, _API + path, json=body) as response:
            answer = await response.json() if response.content_type == "application/json" else None
            if response.status >= 400:
                raise Refused(f"{response.status} {answer}")
            return answer

    async def create_config(self, host: Host, name: str, data: bytes) -> None:
        await self.call(host, "POST", "/configs/create", {"Name": name, "Data": b64encode(data).decode()})

    async def leader(self) -> Host:
        """Raises PeerMissing when no live manager knows one."""
        for host in self.hosts:
            if host.session is None:
                continue
            with contextlib.suppress(Refused, aiohttp.ClientError, TimeoutError):
                for node in await self.call(host, "GET", "/nodes"):
                    if node.get("ManagerStatus", {}).get("Leader"):
                        name = node["Description"]["Hostname"]
                        return next(each for each in self.hosts if each.name == name)
        raise PeerMissing("Docker's managers have no leader")

    async def wait_whole(self) -> None:
        """Returns when all managers are reachable and one leads."""
        async with asyncio.timeout(ENGINE_TIMEOUT_SECONDS):
            while True:
                if await self._is_whole():
                    return
                await asyncio.sleep(_POLL_SECONDS)

    async def _is_whole(self) -> bool:
        with contextlib.suppress(Refused, aiohttp.ClientError, TimeoutError):
            nodes = await self.call(self.hosts[0], "GET", "/nodes")
            statuses = [node["ManagerStatus"] for node in nodes if "ManagerStatus" in node]
            return (
                len(statuses) == len(self.managers)
                and all(status.get("Reachability") == "reachable" for status in statuses)
                and any(status.get("Leader") for status in statuses)
            )
        return False

    async def stop(self) -> None:
        """Ends the engines and removes namespaces, control groups and files."""
        for host in self.hosts:
            if host.process is not None and host.process.poll() is None:
                await self.kill(host)
            await self._close(host)
            host.forget_network()
        if self.switch:
            os.kill(self.switch, signal.SIGKILL)
            processes.reap()
        processes.remove_groups(self._groups)

    async def _close(self, host: Host) -> None:
        session, host.session = host.session, None
        if session is not None:
            await session.close()


@contextlib.asynccontextmanager
async def fresh_swarm(managers: int = 3, link: str = "", workers: int = 0) -> AsyncIterator[Swarm]:
    """A new swarm that is gone when the context ends. Raises PeerMissing with the reason.

    Its hosts run the default Debian of `tests.debians`, as those of Swarmlet's labs do.
    """
    try:
        root = await asyncio.to_thread(debians.root)
    except SwarmletError as error:
        raise PeerMissing(error.message) from error
    # Short: a socket's path has at most 107 characters.
    with tempfile.TemporaryDirectory(prefix="swlp-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        swarm = Swarm(Path(directory), managers, root, link, workers)
        try:
            await swarm.start()
            yield swarm
        finally:
            await swarm.stop()
