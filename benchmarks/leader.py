"""A manager that leads a cluster of many nodes, for `scale`: the real one, in this process.

Its agents are in another (`agents`), where a thousand of them do not take from the leader what
they would not take in earnest. They speak to it as nodes do, with TLS.
"""

import asyncio
import json
import random
import socket
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from time import monotonic
from typing import NoReturn

from benchmarks.agents import CLUSTER, Credentials, node_names, now
from benchmarks.member import Clock
from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import RootCA
from swarmlet.control.control import Control
from swarmlet.control.membership.bootstrap import new_node, write_initial_cluster
from swarmlet.manager.dispatcher.session_balancer import moves
from swarmlet.node.config import DaemonConfig
from swarmlet.node.manager.manager import Manager
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import bootstrap
from swarmlet.raft.state import RaftSettings
from swarmlet.store.store import Transaction
from swarmlet.store.watch import ObjectChange

LEADER = "leader"
SETTINGS = RaftSettings(election_seconds_min=30.0, election_seconds_max=60.0)
"""The leader is to be the measured one, also where all managers share a processor."""
TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.05


class Member(Manager):
    """A manager of the benchmark's swarm."""

    def __init__(self, name: str, directory: Path, root: RootCA) -> None:
        key, csr = new_key_and_csr()
        certificate = root.sign(csr, node_id=name, role=pb.NODE_ROLE_MANAGER, cluster_id=CLUSTER, now=now())
        identity = Identity.from_pem(certificate_pem=certificate, key_pem=key, root_pem=root.certificate_pem)
        state = StateDir(directory)
        address = f"127.0.0.1:{_free_port()}"
        keystore = KeyStore.create(state, identity)
        if name == LEADER:
            files = RaftFiles(state.raft, keystore.keys.ring)
            bootstrap(files, pb.RaftMember(node_id=name, address=address))
            files.journal.close()
        super().__init__(
            config=DaemonConfig(
                state_dir=directory, socket=directory / "socket", listen_addr=address, raft=SETTINGS
            ),
            state=state,
            keystore=keystore,
            just_locked=lambda: None,
            read_own_logs=_refuse_logs,
            identity=lambda: identity,
            advertise_addr=address,
            now=now,
            rng=random.Random(name),
        )


class Leader(Member):
    def __init__(self, directory: Path) -> None:
        self._root = RootCA.create(now())
        super().__init__(LEADER, directory / LEADER, self._root)
        self._directory = directory
        self._addresses = [self.address]
        self.clock = Clock()
        self.downs: list[str] = []
        """The id of a node for each time that it was called down."""

    @asynccontextmanager
    async def leading(self, nodes: int, managers: int = 1) -> AsyncGenerator[Control]:
        """Leads a cluster that knows so many nodes, with other managers in processes of their own."""
        await self.start()
        await self.wait_until_leading(TIMEOUT_SECONDS)
        await write_initial_cluster(
            self.store,
            checks=CHECKS,
            cluster_id=CLUSTER,
            node_id=LEADER,
            hostname=LEADER,
            address=self.address,
            root_ca=self._root,
            rng=random.Random(2),
            options=pb.SwarmInitRequest(availability=pb.NODE_AVAILABILITY_DRAIN),
        )
        await self.store.batch([partial(_add_node, name) for name in node_names(nodes)])
        looking = [asyncio.create_task(self.clock.run()), asyncio.create_task(self._count_downs())]
        followers = [f"manager{number}" for number in range(1, managers)]
        processes = [await self._begin_follower(name) for name in followers]
        try:
            yield self._control
        finally:
            for process in processes:
                process.kill()
                await process.wait()
            for task in looking:
                task.cancel()
            await asyncio.gather(*looking, return_exceptions=True)
            await self.stop()

    async def _begin_follower(self, name: str) -> asyncio.subprocess.Process:
        await self.store.update(partial(_add_manager, name))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.follower", name, self._directory / name),
            json.dumps(self._credentials(dials=True).__dict__),
            stdout=asyncio.subprocess.PIPE,
        )
        assert process.stdout is not None
        address = (await process.stdout.readline()).decode().strip()
        await self.raft.add_member(pb.RaftMember(node_id=name, address=address))
        self._addresses.append(address)
        return process

    def _credentials(self, *, dials: bool) -> Credentials:
        return Credentials(
            addresses=self._addresses,
            dials=dials,
            certificate_pem=self._root.certificate_pem.decode(),
            private_key_pem=self._root.private_key_pem.decode(),
        )

    async def _count_downs(self) -> None:
        with self.store.watching(_went_down) as watcher:
            while True:
                self.downs += [change.current.id for change in await watcher.next()]

    async def spread(self) -> None:
        """Waits until no more agents are sent to another manager."""
        await until(lambda: not moves(self._movable_sessions(), self._rng), look_seconds=1.0)

    async def lead_anew(self) -> None:
        """Simulates a failover: the leader forgets what it has sent to the agents."""
        former = next(task for task in self._tasks if task.get_name() == "leadership")
        former.cancel()
        await asyncio.gather(former, return_exceptions=True)
        self._tasks.remove(former)
        self._tasks.append(asyncio.create_task(self._follow_leadership(), name="leadership"))

    def agents(
        self, count: int, *, by_grpc: bool, runtime: str
    ) -> AbstractAsyncContextManager[asyncio.subprocess.Process]:
        """Runs `count` Ready agents in one process. `by_grpc`: as in the first release."""
        return self._nodes_in("benchmarks.agents", str(count), LEADER, runtime, dials=not by_grpc)

    def light_nodes(self, count: int) -> AbstractAsyncContextManager[asyncio.subprocess.Process]:
        """Runs `count` nodes of `lightnodes` in one process."""
        return self._nodes_in("benchmarks.lightnodes", str(count), LEADER, dials=True)

    @asynccontextmanager
    async def _nodes_in(
        self, module: str, count: str, *arguments: str, dials: bool
    ) -> AsyncGenerator[asyncio.subprocess.Process]:
        process = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-m",
                module,
                count,
                *arguments,
                json.dumps(self._credentials(dials=dials).__dict__),
            ),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            nodes = self.store.view.nodes
            await until(
                lambda: sum(node.status.state == pb.NODE_STATE_READY for node in nodes) > int(count),
                look_seconds=POLL_SECONDS * (1 + int(count) // 100),
            )
            yield process
        finally:
            process.kill()
            await process.wait()


async def until(true: Callable[[], bool], *, look_seconds: float = POLL_SECONDS) -> float:
    """Returns when it became true, by the monotonic clock."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not true():  # noqa: ASYNC110 - looking seldom costs less than hearing of every change
            await asyncio.sleep(look_seconds)
    return monotonic()


def _refuse_logs(_subscription: pb.LogSubscription) -> NoReturn:
    raise NotImplementedError("the benchmark's managers run no tasks")


def _free_port() -> int:
    """Finds a free port such that the next one, where nodes join, is free too."""
    while True:
        with socket.socket() as first, socket.socket() as second:
            first.bind(("127.0.0.1", 0))
            port: int = first.getsockname()[1]
            try:
                second.bind(("127.0.0.1", port + 1))
            except OSError:
                continue
            return port


def _went_down(change: ObjectChange) -> bool:
    was = change.old.status.state if isinstance(change.old, pb.Node) else pb.NODE_STATE_DOWN
    return isinstance(change.new, pb.Node) and was != change.new.status.state == pb.NODE_STATE_DOWN


def _add_manager(name: str, tx: Transaction) -> None:
    tx.create(
        new_node(
            name,
            pb.NODE_ROLE_MANAGER,
            availability=pb.NODE_AVAILABILITY_DRAIN,
            hostname=name,
            address="127.0.0.1",
        )
    )


def _add_node(name: str, tx: Transaction) -> None:
    node = new_node(
        name,
        pb.NODE_ROLE_WORKER,
        availability=pb.NODE_AVAILABILITY_ACTIVE,
        hostname=name,
        address="127.0.0.1",
    )
    node.spec.labels["zone"] = f"zone{int(name[-4:]) % 3}"
    tx.create(node)
