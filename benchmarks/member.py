"""One manager's raft and store in a process of its own, which reads commands from its standard input.

Everything is real but the certificates: files, threads, TCP on loopback. Beside it runs
a clock that notes how late the event loop comes to what is due: the pauses that a
manager's heartbeats, and everything else it has to do, would suffer. What the machine
itself made the loop's thread wait, because others had the processors, is told apart.
"""

import asyncio
import json
import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import get_native_id
from time import monotonic
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.node.process.eventloop import run
from swarmlet.node.state.keys import ManagerKeys
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, bootstrap
from swarmlet.raft.state import RaftSettings
from swarmlet.raft.transport import PeerStreams, StreamTransport
from swarmlet.store.store import Store
from swarmlet.store.transaction import Transaction, Unit
from tests.unit.raft.managers import connector, listen

TICK_SECONDS = 0.005
TRICKLE_SECONDS = 0.02


class Clock:
    """How late the loop was at every tick, in seconds, without and with what the machine took."""

    def __init__(self) -> None:
        self._waited = Path(f"/proc/self/task/{get_native_id()}/schedstat")
        self.own: list[float] = []
        self.all: list[float] = []
        self._may_run = asyncio.Event()
        self._may_run.set()

    async def run(self) -> None:
        while True:
            await self._may_run.wait()
            queued, due = self._queued_seconds(), monotonic() + TICK_SECONDS
            await asyncio.sleep(TICK_SECONDS)
            late = max(0.0, monotonic() - due)
            self.all.append(late)
            self.own.append(max(0.0, late - (self._queued_seconds() - queued)))

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """It takes some hundredths of a core itself."""
        self._may_run.clear()
        try:
            yield
        finally:
            self._may_run.set()

    def _queued_seconds(self) -> float:
        return int(self._waited.read_text().split()[1]) / 1e9

    def taken(self) -> dict[str, list[float]]:
        own, self.own = self.own, []
        with_others, self.all = self.all, []
        return {"own": own, "all": with_others}


class Member:
    def __init__(self, name: str, directory: Path, port: int, is_first: bool) -> None:
        self.store = Store(now=lambda: datetime.now(UTC), rng=random.Random(name))
        member = pb.RaftMember(node_id=name, address=f"127.0.0.1:{port}")
        path = directory / "keys"
        keys = ManagerKeys.load(path, name) if path.exists() else ManagerKeys.create(path, name)
        files = RaftFiles(directory / "raft", keys.ring)
        if is_first and files.is_empty:
            bootstrap(files, member)
        transport = StreamTransport(connector(name), rng=random.Random(name))
        self.node = RaftNode(
            node_id=name,
            files=files,
            machine=self.store,
            transport=transport,
            settings=RaftSettings(),
            rng=random.Random(),
            address=member.address,
        )
        transport.attach(self.node)
        self.store.attach(self.node)
        self._transport = transport
        self._streams = PeerStreams(self.node.on_message)
        self._port = port
        self._trickle: asyncio.Task[None] | None = None
        self.clock = Clock()

    async def run(self) -> None:
        server = await listen(self._streams, self._port)
        tasks = [asyncio.create_task(self.node.run()), asyncio.create_task(self.clock.run())]
        tell(ready=True)
        reader = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
        )
        while line := await reader.readline():
            order = json.loads(line)
            call: Callable[..., Awaitable[dict[str, Any]]] = getattr(self, order.pop("do"))
            try:
                tell(**await call(**order))
            except SwarmletError as error:
                tell(error=error.message)
        await self._trickling(False)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        server.close()
        self._streams.close()
        await self._transport.close()

    # ---- orders

    async def status(self) -> dict[str, Any]:
        return {
            "leads": self.node.is_leader,
            "term": self.node.term,
            "applied": self.node.core.applied_index,
            "folded": self.node.core._snapshot_index,
            "objects": len(self.store.view.configs),
        }

    async def serve(self) -> dict[str, Any]:
        """Returns once this manager has applied everything, and knows it from a leader of now."""
        while True:
            try:
                await self.node.barrier()
                return {"leads": True}
            except SwarmletError:
                leader = self.node.leader
                is_other = leader is not None and leader.node_id != self.node.node_id
                if is_other and not self.node.core.has_backlog:
                    return {"leads": False}
            await asyncio.sleep(0.01)

    async def fill(self, count: int, size: int) -> dict[str, Any]:
        """Makes `count` objects of `size` bytes each."""
        await self.store.batch([partial(_create, f"config-{number}", size=size) for number in range(count)])
        return {"objects": len(self.store.view.configs)}

    async def change(self, count: int) -> dict[str, Any]:
        """Changes so many of the objects."""
        ids = [config.id for config in self.store.view.configs][:count]
        units: list[Unit] = [partial(_change, id_) for id_ in ids]
        return {"changes": await self.store.batch(units)}

    async def trickle(self, on: bool) -> dict[str, Any]:
        """Makes small periodic writes, which a stall would delay."""
        await self._trickling(on)
        return {}

    async def fold(self) -> dict[str, Any]:
        """Takes a snapshot and compacts the journal."""
        before = self.node.core._snapshot_index
        self.node.configure(pb.RaftConfig(snapshot_interval=1))
        await self._until(lambda: self.node.core._snapshot_index > before)
        self.node.configure(pb.RaftConfig())
        await self._until(
            lambda: not (self.node._files.journal.may_shrink or self.node._snapshot_manager._background.tasks)
        )
        return {}

    async def _until(self, what: Callable[[], bool]) -> None:
        while not what():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)

    async def add(self, name: str, address: str) -> dict[str, Any]:
        await self.node.add_member(pb.RaftMember(node_id=name, address=address))
        return {}

    async def wait(self, applied: int) -> dict[str, Any]:
        await self.node.wait_applied(applied)
        return {}

    async def lateness(self) -> dict[str, Any]:
        """Returns the measurements since the previous call."""
        return dict(self.clock.taken())

    async def _trickling(self, on: bool) -> None:
        if self._trickle is not None:
            self._trickle.cancel()
            await asyncio.gather(self._trickle, return_exceptions=True)
            self._trickle = None
        if on:
            self._trickle = asyncio.create_task(self._write_now_and_then())

    async def _write_now_and_then(self) -> None:
        number = 0
        while True:
            number += 1
            await self.store.update(partial(_create, f"trickle-{monotonic()}-{number}", size=100))
            await asyncio.sleep(TRICKLE_SECONDS)


def _create(name: str, tx: Transaction, size: int) -> None:
    config = pb.Config(id=tx.new_id())
    config.spec.name = name
    config.spec.data = random.randbytes(size)
    tx.create(config)


def _change(id_: str, tx: Transaction) -> None:
    config = pb.Config()
    config.CopyFrom(tx.get(pb.Config, id_) or pb.Config())
    config.spec.data = random.randbytes(len(config.spec.data))
    tx.update(config)


def tell(**what: object) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


async def _main() -> None:
    name, directory, port, first = sys.argv[1:]
    await Member(name, Path(directory), int(port), first == "first").run()


if __name__ == "__main__":
    run(_main())
