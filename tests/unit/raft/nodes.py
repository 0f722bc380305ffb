"""Raft nodes on a directory, without other managers."""

import asyncio
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing
from swarmlet.raft.consensus import StateMachine
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, bootstrap
from swarmlet.raft.state import RaftSettings
from tests.unit.raft.managers import ListMachine, eventually, keys_of

SETTINGS = RaftSettings(heartbeat_seconds=0.05, election_seconds_min=0.2, election_seconds_max=0.4)


class NoPeers:
    """A transport that records messages and delivers none."""

    def __init__(self) -> None:
        self.peers: Mapping[str, str] = {}
        self.sent: list[pb.RaftMessage] = []

    def set_peers(self, peers: Mapping[str, str]) -> None:
        self.peers = peers

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        self.sent.append(message)


def new_node(
    directory: Path,
    *,
    first: bool = True,
    settings: RaftSettings = SETTINGS,
    machine: StateMachine | None = None,
    keys: KeyRing | None = None,
) -> RaftNode:
    """Returns the Raft node "a" on `directory`. With `first`, empty files are bootstrapped."""
    files = RaftFiles(directory, keys or keys_of("a"))
    if first and files.is_empty:
        bootstrap(files, pb.RaftMember(node_id="a", address="a:1"))
    return RaftNode(
        node_id="a",
        files=files,
        machine=machine or ListMachine(),
        transport=NoPeers(),
        settings=settings,
        rng=random.Random(1),
    )


@asynccontextmanager
async def running(node: RaftNode) -> AsyncIterator[asyncio.Task[None]]:
    """Runs the node during the block, and yields its task once it leads or has stopped."""
    task = asyncio.create_task(node.run())
    try:
        await eventually(lambda: node.is_leader or task.done())
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
