"""Sending and receiving snapshots in the background. An incomplete one is never installed or kept."""

import asyncio
import os
import random
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.core import Core
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.snapshot import Snapshot, encoded
from swarmlet.raft.snapshot_transfer import FEED_BYTES, SnapshotManager
from swarmlet.raft.state import IncomingSnapshot, RaftSettings, SnapshotTransfer
from tests.sim.harness.world.threads import SimulatedThread

COVERED = Snapshot(20, 2, [pb.RaftMember(node_id="a", address="a:1")])
SETTINGS = RaftSettings(snapshot_chunk_bytes=100_000)


class Recording:
    """A state machine whose state is bytes, and that notes how it was fed."""

    def __init__(self) -> None:
        self.state = b"old"
        self.fed: list[tuple[int, int]] = []
        self.turns = 0
        self.refuses = False

    def apply(self, index: int, data: bytes) -> object:
        raise AssertionError("nothing is applied here")

    def snapshot(self) -> Iterator[bytes]:
        raise AssertionError("nothing is taken here")

    def begin_restore(self, index: int) -> RecordingRestore:
        return RecordingRestore(self)


class RecordingRestore:
    def __init__(self, machine: Recording) -> None:
        self._machine = machine
        self._data = b""

    def feed(self, data: bytes) -> None:
        if self._machine.refuses:
            raise ValueError("not a state")
        self._machine.fed.append((len(data), self._machine.turns))
        self._data += data

    def finish(self) -> None:
        self._machine.state = self._data

    def free_some(self) -> bool:
        return False


class FakeCore:
    """What the carrier tells the protocol."""

    def __init__(self) -> None:
        self.read: list[bytes] = []
        self.written = 0
        self.installed: list[Snapshot] = []
        self.refused = 0
        self.ended = asyncio.Event()

    def part_read(self, peer: str, transfer: SnapshotTransfer, offset: int, data: bytes) -> None:
        assert offset == transfer.acknowledged
        self.read.append(data)
        transfer.acknowledged += len(data)
        self.ended.set()

    def part_written(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        incoming.size += len(chunk.data)
        self.written += 1
        if not chunk.last:
            self.ended.set()

    def install(self, sender: str, snapshot: Snapshot, install_state: Callable[[], None]) -> None:
        install_state()
        self.installed.append(snapshot)
        self.ended.set()

    def refuse_snapshot(self, incoming: IncomingSnapshot) -> None:
        self.refused += 1
        self.ended.set()


class Rig:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files = RaftFiles(directory, KeyRing(SealingKey.generate()))
        self.machine = Recording()
        self.core = FakeCore()
        self.failures: list[Exception] = []
        thread = SimulatedThread(asyncio.to_thread)
        self.snapshot_manager = SnapshotManager(
            files=self.files,
            machine=self.machine,
            settings=SETTINGS,
            files_thread=thread,
            transfer_thread=thread,
            on_core=self._on_core,
        )
        self.snapshot_manager.core = cast(Core, self.core)

    def _on_core(self, event: Callable[[], None]) -> None:
        try:
            event()
        except Exception as error:
            self.failures.append(error)
            self.core.ended.set()

    async def ended(self, work: Callable[[], None]) -> None:
        self.core.ended.clear()
        work()
        async with asyncio.timeout(20):
            await self.core.ended.wait()

    async def receive(self, data: bytes, *, last: bool = True) -> IncomingSnapshot:
        incoming = IncomingSnapshot(COVERED.last_index, COVERED.last_term, "leader")
        size = SETTINGS.snapshot_chunk_bytes
        for start in range(0, len(data), size):
            part = data[start : start + size]
            chunk = pb.SnapshotChunk(data=part, last=last and start + size >= len(data))
            await self.ended(lambda chunk=chunk: self.snapshot_manager.write_part(incoming, chunk))  # type: ignore[misc]
        return incoming

    def names(self) -> list[str]:
        return sorted(path.name for path in self.directory.iterdir())


@asynccontextmanager
async def rigged(directory: Path) -> AsyncIterator[Rig]:
    rig = Rig(directory)
    try:
        yield rig
    finally:
        await rig.snapshot_manager.close()
        rig.snapshot_manager.discard_leftovers()
        rig.files.journal.close()


def sent(state: bytes) -> bytes:
    return b"".join(encoded(COVERED, [state]))


async def test_a_snapshot_is_restored_in_steps_that_yield_to_the_event_loop(tmp_path: Path) -> None:
    state = random.Random(1).randbytes(3 << 20)
    async with rigged(tmp_path) as rig:

        async def count_turns() -> None:
            while True:
                rig.machine.turns += 1
                await asyncio.sleep(0)

        counting = asyncio.create_task(count_turns())

        await rig.receive(sent(state))

        counting.cancel()
        assert rig.machine.state == state
        assert rig.core.installed == [COVERED]
        assert max(size for size, _ in rig.machine.fed) <= FEED_BYTES
        turns = [turn for _, turn in rig.machine.fed]
        assert len(set(turns)) == len(turns)
        kept = rig.files.snapshot_file.open()
        assert kept is not None and b"".join(kept.state()) == state
        assert rig.names() == ["journal", "snapshot", "watermark"]


async def test_a_damaged_snapshot_changes_no_state_and_leaves_no_files(tmp_path: Path) -> None:
    data = bytearray(sent(b"state" * 100_000))
    data[250_000] ^= 1
    async with rigged(tmp_path) as rig:
        await rig.receive(bytes(data))
        await rig.snapshot_manager.close()

        assert (rig.core.refused, rig.core.installed, rig.failures) == (1, [], [])
        assert rig.machine.state == b"old"
        assert rig.names() == ["journal", "watermark"]


async def test_a_snapshot_that_the_state_machine_refuses_stops_the_manager_and_is_not_kept(
    tmp_path: Path,
) -> None:
    async with rigged(tmp_path) as rig:
        rig.machine.refuses = True

        await rig.receive(sent(b"state"))
        await rig.snapshot_manager.close()

        assert [str(error) for error in rig.failures] == ["not a state"]
        assert rig.core.installed == []
        assert rig.names() == ["journal", "watermark"]


@pytest.mark.parametrize("call", ["write", "fsync"])
async def test_a_disk_that_cannot_keep_a_snapshot_stops_the_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def fail(*_: object) -> int:
        raise OSError(28, "No space left on device")

    async with rigged(tmp_path) as rig:
        with monkeypatch.context() as patch:
            patch.setattr(os, call, fail)
            await rig.receive(sent(b"state"))
            await rig.snapshot_manager.close()

        assert len(rig.failures) == 1 and isinstance(rig.failures[0], OSError)
        assert (rig.core.installed, rig.machine.state) == ([], b"old")


async def test_a_manager_that_stops_closes_no_file_that_a_thread_still_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped, synced = threading.Event(), asyncio.Event()
    loop, syncing, sync = asyncio.get_running_loop(), asyncio.Event(), os.fsync
    failures: list[OSError] = []

    def sync_when_stopped(descriptor: int) -> None:
        loop.call_soon_threadsafe(syncing.set)
        stopped.wait()
        try:
            sync(descriptor)
        except OSError as error:
            failures.append(error)
        loop.call_soon_threadsafe(synced.set)

    async with rigged(tmp_path) as rig:
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", sync_when_stopped)
            incoming = IncomingSnapshot(COVERED.last_index, COVERED.last_term, "leader")
            rig.snapshot_manager.write_part(incoming, pb.SnapshotChunk(data=sent(b"state"), last=True))
            await syncing.wait()

            await rig.snapshot_manager.close()
            stopped.set()
            await synced.wait()
        rig.snapshot_manager.discard_leftovers()

        assert failures == []
        assert rig.names() == ["journal", "watermark"]


async def test_an_unfinished_snapshot_is_discarded_when_another_arrives(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        await rig.receive(sent(b"first" * 50_000), last=False)

        await rig.receive(sent(b"second" * 50_000))
        await rig.snapshot_manager.close()

        assert rig.machine.state == b"second" * 50_000
        assert rig.names() == ["journal", "snapshot", "watermark"]


async def test_a_snapshot_transfer_completes_although_a_newer_snapshot_replaced_it(tmp_path: Path) -> None:
    state = random.Random(2).randbytes(350_000)
    async with rigged(tmp_path) as rig:
        rig.files.snapshot_file.write(COVERED, [state])
        transfer = SnapshotTransfer(COVERED.last_index, COVERED.last_term)
        await rig.ended(lambda: rig.snapshot_manager.read_part("b", transfer))

        rig.files.snapshot_file.write(Snapshot(30, 2, []), [b"newer"])

        assert transfer.source is not None
        while transfer.acknowledged < transfer.source.size:
            await rig.ended(lambda: rig.snapshot_manager.read_part("b", transfer))
        assert b"".join(rig.core.read) == sent(state)
        assert max(map(len, rig.core.read)) <= SETTINGS.snapshot_chunk_bytes
