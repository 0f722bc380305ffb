"""Daemons in the test's own process, each at a loopback address of its own."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from swarmlet.api import pb
from swarmlet.node.config import DaemonConfig
from swarmlet.node.daemon import Daemon
from swarmlet.node.lifecycle import Node
from tests.freeport import free_port

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Hosts:
    """Hosts that are named by a letter. All use the same cluster port."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.port = directory, free_port()
        self.daemons: dict[str, Daemon] = {}
        self.ids: dict[str, str] = {}

    def __getitem__(self, name: str) -> Node:
        return self.daemons[name].node

    def host(self, name: str) -> str:
        return f"127.0.0.{ord(name)}"

    def address(self, name: str) -> str:
        return f"{self.host(name)}:{self.port}"

    async def start(self, name: str) -> Node:
        config = DaemonConfig(
            state_dir=self.directory / name,
            socket=self.directory / f"{name}.sock",
            docker_socket="none",
            dashboard_addr="none",
            runtime="process",
            hostname=name,
            listen_addr=self.address(name),
            advertise_addr=self.address(name),
        )
        self.daemons[name] = Daemon(config, rng=random.Random())
        await self.daemons[name].start()
        return self[name]

    async def stop(self, name: str) -> None:
        await self.daemons.pop(name).stop()

    async def form(self, managers: str, workers: str = "") -> None:
        """Makes a swarm of new hosts, which the first manager leads."""
        leader = managers[0]
        self.ids[leader] = (await (await self.start(leader)).init(pb.SwarmInitRequest())).node_id
        for name in managers[1:] + workers:
            await self.add(name, leader, MANAGER if name in managers else WORKER)

    async def add(self, name: str, manager: str, role: pb.NodeRole.ValueType) -> None:
        await self.start(name)
        self.ids[name] = (await self.join(name, manager, role)).node_id
        await until(lambda: self[name].swarm.is_connected)

    async def join(
        self, name: str, manager: str, role: pb.NodeRole.ValueType = WORKER
    ) -> pb.SwarmJoinResponse:
        tokens = self[manager].swarm.manager.store.view.cluster().join_tokens
        token = tokens.manager if role == MANAGER else tokens.worker
        return await self[name].join(pb.SwarmJoinRequest(remote_address=self.address(manager), token=token))

    def stored(self, name: str, manager: str) -> pb.Node:
        """Returns a host's node as that manager knows it."""
        return self[manager].swarm.manager.store.view.nodes.get(self.ids[name])

    async def set_role(self, name: str, role: pb.NodeRole.ValueType, manager: str) -> None:
        node = self.stored(name, manager)
        spec = pb.NodeSpec(role=role)
        await (
            self[manager]
            .control()
            .update_node(pb.UpdateNodeRequest(node_id=node.id, version=node.version.index, spec=spec))
        )


@asynccontextmanager
async def running_hosts(directory: Path) -> AsyncIterator[Hosts]:
    hosts = Hosts(directory)
    try:
        yield hosts
    finally:
        for name in reversed([*hosts.daemons]):
            await hosts.stop(name)
