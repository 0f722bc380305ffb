"""Re-encrypting the journal and the snapshot with a new key loses nothing, even in a crash."""

import asyncio
import errno
import os
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.ca.keyring import KeyRing, SealBroken, SealingKey
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import DATA, NOOP, RaftSettings
from swarmlet.raft.wal import Journal
from tests.sim.harness.world.threads import SimulatedThread
from tests.unit.raft.managers import eventually
from tests.unit.raft.nodes import new_node, running

OLD, NEW = SealingKey.generate(), SealingKey.generate()
COVERED = Snapshot(3, 1, [pb.RaftMember(node_id="a", address="a:1")])
SETTINGS = RaftSettings(
    heartbeat_seconds=0.01, election_seconds_min=0.1, election_seconds_max=0.2, snapshot_entries=5
)


class Crash(BaseException):
    """Like a power loss: nobody cleans up."""


def write_files(directory: Path, ring: KeyRing) -> RaftFiles:
    files = RaftFiles(directory, ring)
    for index in range(1, 7):
        files.journal.add(DATA + b"entry %d" % index if index > 1 else NOOP, index, 1)
        files.journal.setCurrentTerm(1, "a")
        files.journal.sync()
    files.snapshot_file.write(COVERED, [b"state " * 100])
    return files


def reseal(files: RaftFiles) -> None:
    """What a manager does, with a write in between, at once."""
    rewrite = files.journal.begin_rewrite()
    rewrite.write()
    files.journal.add(DATA + b"meanwhile", 7, 1)
    files.journal.finish_rewrite(rewrite)
    files.journal.sync()
    files.snapshot_file.reseal()


def entries_in(directory: Path, *keys: SealingKey) -> list[int]:
    """Of files that must be whole."""
    files = RaftFiles(directory, KeyRing(*keys))
    try:
        assert files.snapshot == COVERED
        source = files.snapshot_file.open()
        assert source is not None and b"".join(source.state()) == b"state " * 100
        return [index for _, index, _ in files.journal[:]]
    finally:
        files.journal.close()


def crash_at_call(patch: pytest.MonkeyPatch, number: int) -> None:
    """Of those that change what is on disk."""
    calls = count(1)

    def crashing(real: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object, **more: object) -> object:
            if next(calls) == number:
                raise Crash
            return real(*args, **more)

        return call

    for module, name in (
        (os, "open"),
        (os, "write"),
        (os, "fsync"),
        (os, "fdatasync"),
        (Path, "replace"),
        (Path, "unlink"),
    ):
        patch.setattr(module, name, crashing(getattr(module, name)))


@pytest.mark.integration
def test_after_a_crash_at_any_write_the_files_open_with_the_old_and_new_keys(tmp_path: Path) -> None:
    for number in count(1):
        directory = tmp_path / str(number)
        ring = KeyRing(OLD)
        files = write_files(directory, ring)
        ring.current, ring.older = NEW, (OLD,)
        crashed = False

        with pytest.MonkeyPatch.context() as patch:
            crash_at_call(patch, number)
            try:
                reseal(files)
            except Crash:
                crashed = True

        found = entries_in(directory, NEW, OLD)
        assert found[:6] == [1, 2, 3, 4, 5, 6] and len(found) <= 7
        assert sorted(p.name for p in directory.iterdir()) == ["journal", "snapshot", "watermark"]
        if not crashed:
            assert number > 15, "many writes were tried"
            assert entries_in(directory, NEW) == [1, 2, 3, 4, 5, 6, 7]
            return


def key_ids(files: RaftFiles) -> set[bytes]:
    """Of the keys without which the files cannot be opened."""
    snapshot = files.snapshot_file.open()
    return {files.journal.key_id, *([snapshot.seal.key.id] if snapshot is not None else [])}


def test_files_record_the_keys_needed_to_open_them(tmp_path: Path) -> None:
    ring = KeyRing(OLD)
    files = write_files(tmp_path, ring)
    assert key_ids(files) == {OLD.id}

    ring.current, ring.older = NEW, (OLD,)
    files.snapshot_file.reseal()
    assert key_ids(files) == {OLD.id, NEW.id}

    reseal(files)
    assert key_ids(files) == {NEW.id}
    files.journal.close()


def test_a_wrong_key_raises_seal_broken_and_changes_no_file(tmp_path: Path) -> None:
    write_files(tmp_path, KeyRing(OLD)).journal.close()
    before = {p.name: p.read_bytes() for p in tmp_path.iterdir()}

    for key in (NEW, SealingKey(OLD.id, NEW.key)):
        with pytest.raises(SealBroken, match=f"{tmp_path}/snapshot cannot be opened"):
            RaftFiles(tmp_path, KeyRing(key))
        with pytest.raises(SealBroken, match=f"{tmp_path}/journal cannot be opened"):
            Journal(tmp_path / "journal", KeyRing(key))

    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == before


async def change_keys(node: RaftNode, new: SealingKey) -> None:
    ring = node._files.keys
    ring.older = (ring.current, *ring.older)
    ring.current = new
    await node.reseal()


async def test_resealing_during_writes_loses_no_entry(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft", settings=SETTINGS, keys=KeyRing(OLD))
    async with running(node):
        for number in range(20):
            await node.propose(b"%d" % number)
        await eventually(lambda: node.core._snapshot_index > 1)
        writes = [asyncio.create_task(node.propose(b"meanwhile %d" % number)) for number in range(50)]

        await change_keys(node, NEW)

        await asyncio.gather(*writes)
    files = RaftFiles(tmp_path / "raft", KeyRing(NEW))
    files.journal.close()
    again = new_node(tmp_path / "raft", settings=SETTINGS, keys=KeyRing(NEW))
    async with running(again):
        await eventually(lambda: len(again._machine.operations) == 70)  # type: ignore[attr-defined]


async def test_a_disk_error_fails_the_reseal_and_leaves_the_files_under_the_old_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = new_node(tmp_path / "raft", settings=SETTINGS, keys=KeyRing(OLD))
    async with running(node):
        await node.propose(b"1")

        def fail(*_: object) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail)
            with pytest.raises(OSError, match="No space"):
                await change_keys(node, NEW)

        await node.propose(b"2")
        assert key_ids(node._files) == {OLD.id}
        await node.reseal()
        assert key_ids(node._files) == {NEW.id}


async def test_resealing_raises_unavailable_if_the_manager_stops(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft", settings=SETTINGS, keys=KeyRing(OLD))
    async with running(node) as task:
        node._snapshot_manager.files_thread = SimulatedThread(lambda _: asyncio.Event().wait())
        resealing = asyncio.create_task(change_keys(node, NEW))
        await eventually(lambda: bool(node._snapshot_manager._background.tasks))

        task.cancel()

        with pytest.raises(Unavailable):
            await resealing
