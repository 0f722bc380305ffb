"""When snapshots are taken and the journal is shortened, and what the protocol is told of it."""

import asyncio
import os
from collections import defaultdict
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.snapshot import Snapshot, encoded
from swarmlet.raft.snapshot_transfer import SnapshotManager
from swarmlet.raft.state import IncomingSnapshot, RaftSettings, SnapshotTransfer
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.threads import SimulatedThread
from tests.unit.raft.layouts import (
    KEY,
    entry,
    journal_file,
    names_in,
    no_space,
    snapshot_file,
    snapshot_stream,
)

MEMBERS = [pb.RaftMember(node_id="a")]


class Rig:
    """Stands for the protocol and the state machine. A call in a thread takes a virtual second."""

    def __init__(self, directory, has_snapshot):
        (directory / "journal").write_bytes(journal_file(entry(1) + entry(2) + entry(3)))
        if has_snapshot:
            (directory / "snapshot").write_bytes(snapshot_file(snapshot_stream(b"state")))
        self.directory = directory
        self.files = RaftFiles(directory, KeyRing(KEY))
        self.told = defaultdict(list)
        self.is_due = False
        self.covered = Snapshot(50, 7, [])
        self.parts_to_free = 3
        thread = SimulatedThread(self._in_thread)
        self.work = SnapshotManager(
            files=self.files,
            machine=self,
            settings=RaftSettings(),
            files_thread=thread,
            transfer_thread=thread,
            on_core=lambda event: event(),
        )
        self.work.core = self

    async def _in_thread(self, call):
        await asyncio.sleep(1)
        return call()

    async def round(self):
        self.work.start_due_work()
        self.files.journal.sync()
        await asyncio.sleep(2)

    def send(self, snapshot, state=b"state", announced=None):
        data = b"".join(encoded(snapshot, [state]))
        incoming = IncomingSnapshot(announced or snapshot.last_index, snapshot.last_term, "leader", len(data))
        self.work.write_part(incoming, pb.SnapshotChunk(data=data, last=True))
        return incoming

    def snapshot_is_due(self, kept_bytes):
        self.told["kept_bytes"].append(kept_bytes)
        return self.is_due

    def begin_snapshot(self):
        self.told["begun"].append(self.covered)
        return self.covered, iter([b"newer state"])

    def finish_snapshot(self, index):
        self.told["finished"].append(index)

    def part_not_read(self, peer, transfer):
        self.told["not read"].append(peer)

    def part_written(self, incoming, chunk):
        pass

    def refuse_snapshot(self, incoming):
        self.told["refused"].append(incoming)

    def install(self, sender, snapshot, install_state):
        self.told["installed"].append(snapshot.last_index)

    def begin_restore(self, index):
        return SimpleNamespace(feed=self.told["fed"].append, finish=None, free_some=self._free_some)

    def _free_some(self):
        self.parts_to_free -= 1
        return self.parts_to_free > 0


@pytest.fixture
def play(tmp_path):
    """Runs a story with a rig, whose files have a snapshot of 55 bytes up to entry 42, or none."""

    def run(story, *, has_snapshot=False):
        rig = Rig(tmp_path, has_snapshot)
        try:
            run_virtually(lambda: story(rig))
        finally:
            rig.work.discard_leftovers()
            rig.files.journal.close()
        return rig

    return run


# ---- this manager's own snapshots


@pytest.mark.parametrize(("has_snapshot", "size"), [(False, 0), (True, 55)])
def test_the_check_whether_a_snapshot_is_due_gets_the_snapshots_size_on_disk(play, has_snapshot, size):
    assert play(Rig.round, has_snapshot=has_snapshot).told == {"kept_bytes": [size]}


def test_one_snapshot_is_taken_at_a_time_and_its_size_counts_from_then_on(play):
    async def story(rig):
        rig.is_due = True
        rig.work.start_due_work()
        await rig.round()
        rig.is_due = False
        await rig.round()

    rig = play(story)

    assert rig.told == {"kept_bytes": [0, 61], "begun": [rig.covered], "finished": [50]}
    assert rig.files.snapshot_file.load() == Snapshot(50, 7, [])


@pytest.mark.parametrize(
    ("has_snapshot", "indexes", "kept"),
    [(False, [1], (1, 8)), (True, [41], (42, 7)), (True, [42], (42, 7)), (True, [44, 43], (44, 8))],
)
def test_a_snapshot_replaces_only_an_older_one(play, has_snapshot, indexes, kept):
    async def story(rig):
        rig.is_due = True
        for index in indexes:
            rig.covered = Snapshot(index, 8, [])
            await rig.round()

    rig = play(story, has_snapshot=has_snapshot)

    assert rig.files.snapshot_file.load() == Snapshot(*kept, [])
    assert names_in(rig.directory) == ["journal", "snapshot", "watermark"]


@pytest.mark.parametrize("work", ["snapshot", "rewrite"])
@pytest.mark.parametrize(("seconds", "attempts"), [(9.99, 1), (10.01, 2)])
def test_a_failed_snapshot_or_rewrite_is_retried_after_ten_seconds(
    play, monkeypatch, work, seconds, attempts
):
    async def story(rig):
        monkeypatch.setattr(os, "fsync", no_space)
        if work == "snapshot":
            rig.is_due = True
        else:
            rig.files.journal.forget_before(3)
        rig.work.start_due_work()
        await asyncio.sleep(1 + seconds)
        await rig.round()

    with capture_logs() as logs:
        rig = play(story)

    assert [(line["log_level"], "exc_info" in line) for line in logs] == [("error", False)] * attempts
    assert (rig.told["finished"], names_in(rig.directory)) == ([], ["journal", "watermark"])


def test_an_exception_while_taking_a_snapshot_is_logged_with_its_traceback(play):
    async def story(rig):
        rig.is_due, rig.covered = True, None
        await rig.round()

    with capture_logs() as logs:
        play(story)

    assert [(line["event"], line["exc_info"]) for line in logs] == [("cannot write a snapshot", True)]


# ---- the journal


@pytest.mark.parametrize(("first", "size"), [(1, 194), (3, 200)])
def test_the_journal_is_rewritten_once_if_it_holds_compacted_entries(play, monkeypatch, first, size):
    syncs = []

    async def story(rig):
        monkeypatch.setattr(os, "fsync", syncs.append)
        rig.files.journal.forget_before(first)
        rig.work.start_due_work()
        await rig.round()
        await rig.round()

    rig = play(story)

    assert (rig.files.journal.held_bytes, rig.told["begun"]) == (size, [])
    assert len(syncs) == (2 if first == 3 else 0), "the new file and its directory"


@pytest.mark.parametrize("key_id", [b"key-id-4", b"key-id-6"])
@pytest.mark.parametrize("is_rewriting", [False, True])
def test_resealing_ends_with_both_files_under_the_new_key(play, key_id, is_rewriting):
    key = SealingKey(key_id, bytes(32))

    async def story(rig):
        if is_rewriting:
            rig.files.journal.forget_before(3)
            rig.work.start_due_work()
            await asyncio.sleep(0.5)
        rig.files.keys.renew(key)
        await asyncio.wait_for(rig.work.reseal(rig.round), 60)

    rig = play(story, has_snapshot=True)

    files = RaftFiles(rig.directory, KeyRing(key))
    files.journal.close()
    assert (files.snapshot.last_index, files.journal[-1][1]) == (42, 3)


def test_resealing_reports_a_full_disk(play, monkeypatch):
    async def story(rig):
        monkeypatch.setattr(os, "fsync", no_space)
        rig.files.keys.renew(SealingKey.generate())
        await asyncio.wait_for(rig.work.reseal(rig.round), 60)

    with pytest.raises(OSError, match="No space"):
        play(story)


def test_a_round_that_comes_after_the_stop_begins_no_rewrite(play):
    async def story(rig):
        events = []
        rig.work.on_core = events.append
        rig.files.journal.forget_before(3)
        rig.files.keys.renew(SealingKey.generate())
        resealing = asyncio.create_task(rig.work.reseal(rig.round))
        await asyncio.sleep(1)

        await rig.work.close()
        events.pop()()

        with pytest.raises(Unavailable, match="stopping"):
            await resealing

    assert play(story).files.journal.may_shrink


# ---- between managers


def test_a_deleted_snapshot_cannot_be_read_for_a_follower(play):
    async def story(rig):
        rig.work.read_part("b", SnapshotTransfer(42, 7))
        await asyncio.sleep(2)

    assert play(story).told == {"not read": ["b"]}


def test_a_snapshot_is_parsed_64_kibibytes_at_a_time_and_the_old_state_is_freed(play):
    async def story(rig):
        rig.send(Snapshot(50, 7, MEMBERS), bytes(200_000))
        await asyncio.sleep(20)
        await rig.round()

    rig = play(story)

    assert [len(part) for part in rig.told["fed"]] == [65_536, 65_536, 65_536, 3392]
    assert (rig.told["installed"], rig.parts_to_free, rig.told["kept_bytes"]) == ([50], 0, [200_055])


def test_a_snapshot_that_is_not_the_one_announced_is_refused(play):
    async def story(rig):
        incoming = rig.send(Snapshot(50, 7, MEMBERS), announced=51)
        await asyncio.sleep(20)

        assert rig.told == {"refused": [incoming]}
        assert names_in(rig.directory) == ["journal", "watermark"]

    play(story)


def test_a_complete_but_superseded_snapshot_is_not_installed(play):
    async def story(rig):
        async def answer_late(call):
            result = call()
            await asyncio.sleep(1)
            return result

        rig.work.transfer_thread = SimulatedThread(answer_late)
        rig.send(Snapshot(50, 7, MEMBERS))
        rig.send(Snapshot(60, 7, MEMBERS))
        await asyncio.sleep(20)

        assert names_in(rig.directory) == ["journal", "snapshot", "watermark"]

    assert play(story).told["installed"] == [60]
