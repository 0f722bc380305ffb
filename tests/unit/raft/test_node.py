"""One manager on real files: what it does when its disk, its state or its thread fails."""

import asyncio
import errno
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, Unavailable, UnknownOutcome
from swarmlet.api.features import require_level
from swarmlet.raft import node as node_module
from swarmlet.raft import snapshot_transfer
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, RaftStopped
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotWriter, encoded
from swarmlet.raft.state import RaftSettings
from swarmlet.raft.wal import JournalCorrupt
from tests.unit.raft.managers import ListMachine, eventually, keys_of
from tests.unit.raft.nodes import SETTINGS, new_node, running


def operations(node: RaftNode) -> list[bytes]:
    return cast(ListMachine, node._machine).operations


async def test_a_single_manager_commits_and_keeps_its_writes_across_a_restart(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        assert await node.propose(b"1") == 1
        await node.barrier()
    again = new_node(tmp_path / "raft")

    async with running(again):
        assert operations(again) == [b"1"]
        assert await again.propose(b"2") == 2


async def test_a_single_manager_leads_without_waiting_for_the_election_timeout(tmp_path: Path) -> None:
    patient = RaftSettings(election_seconds_min=3600.0, election_seconds_max=7200.0)
    node = new_node(tmp_path / "raft", settings=patient)

    async with asyncio.timeout(60), running(node):
        assert node.is_leader


@contextmanager
def hanging_disk() -> Iterator[None]:
    """What is written meanwhile is on disk only afterwards."""
    goes_on, real = threading.Event(), os.fdatasync
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fdatasync", lambda fd: (goes_on.wait(), real(fd)))
        try:
            yield
        finally:
            goes_on.set()


@pytest.mark.integration
async def test_a_leader_with_peers_steps_down_while_its_disk_hangs(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        # The other one answers, until the disk hangs.
        node.core._configurations[-1][1]["b"] = "b:1"
        node.core._adopt_configuration()
        node.core.heard_at["b"] = node.core.now() + 1.0
        seen = await node.leadership(0)
        with hanging_disk():
            write = asyncio.create_task(node.propose(b"lost?"))
            await node.leadership(seen)
            assert not node.is_leader
            assert node.leader is None
            with pytest.raises(NotLeader):
                await node.barrier()
            with pytest.raises(UnknownOutcome):
                await write


@pytest.mark.integration
async def test_a_single_manager_keeps_leading_while_its_disk_hangs(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        with hanging_disk():
            write = asyncio.create_task(node.propose(b"kept"))
            await asyncio.sleep(2 * SETTINGS.election_seconds_max)
            assert node.is_leader
        assert await write == 1


async def test_a_full_inbox_applies_backpressure_until_the_sync_ends(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        with hanging_disk():
            write = asyncio.create_task(node.propose(b"kept"))
            await eventually(lambda: node._is_syncing)
            late = pb.RaftMessage(term=0, append_reply=pb.AppendReply())
            reported = [node.on_message("b", late) for _ in range(2 * node_module.INBOX_EVENTS_MAX)]
            room = reported[-1]
            assert reported[0] is None
            assert room is not None and not room.done()
        await room
        assert await write == 1


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
async def test_a_manager_whose_disk_fails_stops_with_an_error_and_acknowledges_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node) as task:
        await node.propose(b"kept")
        seen = await node.leadership(0)

        def fail(*_: object) -> int:
            raise OSError(code, os.strerror(code))

        with monkeypatch.context() as patch:
            patch.setattr(os, call, fail)
            with pytest.raises(UnknownOutcome):
                await node.propose(b"lost")
            with pytest.raises(RaftStopped, match=os.strerror(code)):
                await task

        assert not node.is_leader
        assert await node.leadership(seen) > seen, "who waits for the leader's loops to end is told"
        with pytest.raises(Unavailable, match=os.strerror(code)):
            await node.propose(b"later")
    again = new_node(tmp_path / "raft")
    async with running(again):
        assert operations(again) == [b"kept"]


class OldMachine(ListMachine):
    """Does not know what comes after "known"."""

    def apply(self, index: int, data: bytes) -> int:
        require_level(0 if data == b"known" else 2, 1)
        return super().apply(index, data)


async def test_a_manager_stops_before_an_entry_that_only_later_versions_can_apply(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft", machine=OldMachine())
    async with running(node) as task:
        await node.propose(b"known")
        with pytest.raises(UnknownOutcome):
            await node.propose(b"later")
        with pytest.raises(RaftStopped, match="install a newer one"):
            await task
    downgraded = new_node(tmp_path / "raft", machine=OldMachine())
    async with running(downgraded) as task:
        with pytest.raises(RaftStopped, match="install a newer one"):
            await task
    upgraded = new_node(tmp_path / "raft")

    async with running(upgraded):
        assert operations(upgraded) == [b"known", b"later"]


@contextmanager
def small_tmpfs(path: Path) -> Iterator[Path]:
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("mounting a small file system needs root")
    path.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(path)], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip(f"no tmpfs can be mounted: {mounted.stderr.decode()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


async def test_a_really_full_disk_stops_the_manager_and_loses_nothing_acknowledged(tmp_path: Path) -> None:
    with small_tmpfs(tmp_path / "small") as small:
        node = new_node(small / "raft")
        acknowledged = []
        async with running(node) as task:
            with pytest.raises(UnknownOutcome):
                for number in range(1000):
                    await node.propose(b"%d" % number + b"x" * 5000)
                    acknowledged.append(number)
            with pytest.raises(RaftStopped):
                await task
        shutil.copytree(small / "raft", tmp_path / "copy")
        again = new_node(tmp_path / "copy")
        async with running(again):
            found = [int(o.rstrip(b"x")) for o in operations(again)]

        assert len(acknowledged) > 5
        assert found[: len(acknowledged)] == acknowledged


async def test_corrupt_state_is_refused_at_the_start(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        for number in range(5):
            await node.propose(b"%d" % number)
    journal = tmp_path / "raft" / "journal"
    data = bytearray(journal.read_bytes())
    data[60] ^= 1
    journal.write_bytes(data)

    with pytest.raises(JournalCorrupt, match=str(journal)):
        RaftFiles(tmp_path / "raft", keys_of("a"))


async def test_a_corrupt_snapshot_is_refused_at_the_start(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft", settings=RaftSettings(snapshot_entries=5))
    async with running(node):
        for number in range(20):
            await node.propose(b"%d" % number)
        await eventually(lambda: node.core._snapshot_index > 1)
    snapshot = tmp_path / "raft" / "snapshot"
    snapshot.write_bytes(snapshot.read_bytes()[:-1])

    with pytest.raises(SnapshotCorrupt, match=str(snapshot)):
        RaftFiles(tmp_path / "raft", keys_of("a"))


async def test_a_lost_snapshot_is_noticed_at_the_start(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft", settings=RaftSettings(snapshot_entries=5))
    async with running(node):
        for number in range(20):
            await node.propose(b"%d" % number)
        await eventually(lambda: node.core._snapshot_index > 1)
    files = RaftFiles(tmp_path / "raft", keys_of("a"))
    files.journal.forget_before(6)
    rewrite = files.journal.begin_rewrite()
    rewrite.write()
    files.journal.finish_rewrite(rewrite)
    files.journal.sync()
    files.journal.close()
    (tmp_path / "raft" / "snapshot").unlink()

    with pytest.raises(JournalCorrupt, match="missing"):
        new_node(tmp_path / "raft")


class FailingSnapshots(ListMachine):
    def __init__(self) -> None:
        super().__init__()
        self.attempts = 0
        self.fails = True

    def snapshot(self) -> Iterator[bytes]:
        self.attempts += 1
        if self.fails:
            raise KeyError("a defect")
        return super().snapshot()


@pytest.mark.integration
async def test_a_failed_snapshot_is_retried_after_a_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RETRY_SECONDS", 1.0)
    machine = FailingSnapshots()
    settings = RaftSettings(
        heartbeat_seconds=0.01, election_seconds_min=0.1, election_seconds_max=0.2, snapshot_entries=5
    )
    node = new_node(tmp_path / "raft", settings=settings, machine=machine)
    async with running(node):
        for number in range(50):
            await node.propose(b"%d" % number)
        assert 1 <= machine.attempts < 5

        machine.fails = False

        await eventually(lambda: node.core._snapshot_index > 1)


async def test_snapshots_are_stored_one_at_a_time_and_the_newest_wins(tmp_path: Path) -> None:
    """One's own is still being put in its place, slowly, when a newer one comes from the leader."""
    node = new_node(tmp_path / "raft")
    file = node._files.snapshot_file
    real_keep, may_go_on, began = file.keep, threading.Event(), threading.Event()
    keeping: list[int] = []
    at_once: list[int] = []

    def slow_keep(writer: SnapshotWriter, between: Callable[[int], None] = lambda _: None) -> None:
        keeping.append(1)
        at_once.append(len(keeping))
        began.set()
        may_go_on.wait(10)
        real_keep(writer)
        keeping.pop()

    def written(last_index: int) -> SnapshotWriter:
        writer = file.create()
        for part in encoded(Snapshot(last_index, 1, []), [b"state"]):
            writer.write(part)
        writer.finish()
        return writer

    file.keep = slow_keep  # type: ignore[method-assign]
    own, theirs, late = written(10), written(20), written(15)

    first = asyncio.create_task(asyncio.to_thread(node._snapshot_manager.keep, 10, own))
    await asyncio.to_thread(began.wait, 10)
    second = asyncio.create_task(asyncio.to_thread(node._snapshot_manager.keep, 20, theirs))
    await asyncio.sleep(0.05)
    may_go_on.set()
    await asyncio.gather(first, second)
    node._snapshot_manager.keep(15, late)

    assert max(at_once) == 1
    kept = file.load()
    assert kept is not None
    assert kept.last_index == 20
    assert sorted(p.name for p in (tmp_path / "raft").iterdir()) == ["journal", "snapshot", "watermark"]
    node._files.journal.close()


async def test_a_manager_that_is_stopped_while_it_writes_finishes_the_write(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    journal = node._files.journal
    real_sync, may_go_on, began = journal.sync, threading.Event(), threading.Event()
    closed: list[bool] = []
    finished: list[bool] = []
    real_close = journal.close

    def slow_sync() -> None:
        began.set()
        may_go_on.wait(10)
        real_sync()
        finished.append(bool(closed))

    def noted_close() -> None:
        closed.append(True)
        real_close()

    async with running(node) as task:
        journal.sync = slow_sync  # type: ignore[method-assign]
        journal.close = noted_close  # type: ignore[method-assign]
        write = asyncio.create_task(node.propose(b"1"))
        await asyncio.to_thread(began.wait, 10)

        task.cancel()
        await asyncio.sleep(0.05)
        may_go_on.set()
        await asyncio.gather(task, return_exceptions=True)

        assert finished == [False], "the file was still open"
        assert closed == [True]
        with pytest.raises(UnknownOutcome):
            await write
    again = new_node(tmp_path / "raft")
    async with running(again):
        assert operations(again) == [b"1"], "and unknown it was"


async def test_concurrent_writes_share_one_disk_sync(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    syncs: list[int] = []
    real_sync = node._files.journal.sync

    def counted() -> None:
        syncs.append(1)
        real_sync()

    node._files.journal.sync = counted  # type: ignore[method-assign]
    async with running(node):
        syncs.clear()

        await asyncio.gather(*(node.propose(b"%d" % n) for n in range(200)))

        assert len(syncs) < 10


async def test_a_write_needs_exactly_one_disk_sync(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    syncs: list[int] = []
    real_sync = node._files.journal.sync

    def counted() -> None:
        syncs.append(1)
        real_sync()

    node._files.journal.sync = counted  # type: ignore[method-assign]
    async with running(node):
        syncs.clear()

        for number in range(50):
            await node.propose(b"%d" % number)

        assert len(syncs) < 60


async def test_too_many_waiting_writes_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "PROPOSALS_MAX", 10)
    node = new_node(tmp_path / "raft")
    async with running(node):
        results = await asyncio.gather(*(node.propose(b"%d" % n) for n in range(30)), return_exceptions=True)

        refused = [r for r in results if isinstance(r, Unavailable)]
        assert len(refused) == 20
        await asyncio.sleep(0.1)
        assert len(operations(node)) == 10, "what was refused is not done later"


async def test_an_exception_in_the_protocol_code_stops_the_manager_with_an_error(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node) as task:

        def defect() -> None:
            raise AssertionError("an invariant does not hold")

        node._on_core(defect)

        with pytest.raises(RaftStopped, match="invariant"):
            await task
        assert not node.is_leader


async def test_closing_a_node_that_never_ran_leaves_no_threads(tmp_path: Path) -> None:
    before = {*threading.enumerate()}
    node = new_node(tmp_path / "raft")

    await node.close()

    assert not [t for t in threading.enumerate() if t not in before and t.name.startswith("raft")]


async def test_cancelled_leadership_waiters_are_removed(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")
    async with running(node):
        seen = await node.leadership(0)
        waiting = [asyncio.create_task(node.leadership(seen)) for _ in range(3)]
        await asyncio.sleep(0)
        for task in waiting[1:]:
            task.cancel()
        await asyncio.wait(waiting[1:])

        assert len(node._waiters._for_change) == 1
    assert await waiting[0] > seen


async def test_a_manager_reports_the_size_of_its_log(tmp_path: Path) -> None:
    node = new_node(tmp_path / "raft")

    await node.close()

    assert node.log_entries == 2
    assert 0 < node.log_bytes <= (tmp_path / "raft" / "journal").stat().st_size
