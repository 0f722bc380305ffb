"""Forcing a new group from one manager's files keeps all entries, and is atomic under crashes."""

import errno
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.core import Core
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.recovery import Replayed, found_group, replay, reset_members
from swarmlet.raft.snapshot import Snapshot, SnapshotFile, SnapshotSource, encoded
from swarmlet.raft.snapshot_transfer import restore_at_once
from swarmlet.raft.state import DATA, LEADER, MEMBERSHIP, NOOP, RaftSettings, SnapshotCarrier
from swarmlet.raft.wal import Journal, JournalCorrupt
from tests.restoring import Whole
from tests.sim.harness.world.disks import DiskSnapshotReader

KEYS = KeyRing(SealingKey.generate())
SURVIVOR = pb.RaftMember(node_id="a", address="a:2")


class ListMachine:
    """What was applied, in order; "boom" fails."""

    def __init__(self) -> None:
        self.operations: list[bytes] = []

    def apply(self, index: int, data: bytes) -> None:
        if data == b"boom":
            raise KeyError("boom")
        self.operations.append(data)

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"\n".join(self.operations)])

    def begin_restore(self, index: int) -> Whole:
        return Whole(self._install)

    def _install(self, data: bytes) -> None:
        self.operations = data.split(b"\n")


def a_journal(path: Path, *, writes: int = 3, commit: int = 4) -> Path:
    """Of a group a, b, c in term 5; what is behind `commit` was never heard to be committed."""
    journal = Journal(path, KEYS)
    journal.add(NOOP, 1, 0)
    for number, name in enumerate("abc"):
        change = pb.MembershipChange(member=pb.RaftMember(node_id=name, address=f"{name}:1"))
        journal.add(MEMBERSHIP + change.SerializeToString(), number + 2, 1)
    journal.setCurrentTerm(5, "b")
    journal.sync()
    for number in range(writes):
        journal.add(DATA + b"write%d" % number, number + 5, 5)
        journal.sync()
    journal.commit_index = commit
    journal.note_commit()
    journal.sync()
    journal.close()
    return path


def a_source(snapshot: Snapshot, state: bytes) -> SnapshotSource:
    return DiskSnapshotReader(b"".join(encoded(snapshot, [state])), "here")


def read(path: Path, snapshot: SnapshotSource | None = None) -> tuple[Replayed, list[bytes]]:
    journal, machine = Journal(path, KEYS), ListMachine()
    try:
        return replay(journal, snapshot, machine), machine.operations
    finally:
        journal.close()


def reset(path: Path, snapshot: SnapshotSource | None = None) -> None:
    journal = Journal(path, KEYS)
    try:
        replayed = replay(journal, snapshot, ListMachine())
        reset_members(journal, replayed, SURVIVOR, [b"others are workers"])
    finally:
        journal.close()


def core_of(files: RaftFiles, machine: ListMachine) -> Core:
    if (source := files.snapshot_file.open()) is not None:
        restore_at_once(machine, source)
    return Core(
        node_id="a",
        journal=files.journal,
        snapshot=files.snapshot,
        machine=machine,
        settings=RaftSettings(),
        rng=random.Random(1),
        send=lambda *_: pytest.fail("there is nobody to speak with"),
        carrier=cast(SnapshotCarrier, None),
    )


def lead_alone(core: Core) -> None:
    for _ in range(4):
        core.election_deadline = core.now()
        core.replicate()
        core.advance()


def test_a_member_reset_keeps_all_entries_including_uncommitted_ones(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal", writes=4, commit=5)

    reset(path)

    replayed, operations = read(path)
    assert operations == [b"write0", b"write1", b"write2", b"write3", b"others are workers"]
    assert replayed.members == {"a": "a:2"}
    assert replayed.generation == 1
    journal = Journal(path, KEYS)
    assert journal.commit_index == replayed.last_index == 10
    assert (journal.term, journal.vote) == (6, None)
    journal.close()


def test_the_surviving_manager_leads_alone_and_applies_all_entries(tmp_path: Path) -> None:
    a_journal(tmp_path / "journal")
    reset(tmp_path / "journal")
    files, machine = RaftFiles(tmp_path, KEYS), ListMachine()

    core = core_of(files, machine)
    lead_alone(core)

    assert core.state == LEADER
    assert dict(core.members) == {"a": "a:2"}
    assert machine.operations[-1] == b"others are workers"
    files.journal.close()


def held(path: Path) -> bytes:
    """The file without the zeros behind what it holds."""
    journal = Journal(path, KEYS)
    try:
        return path.read_bytes()[: journal.held_bytes]
    finally:
        journal.close()


@pytest.mark.integration
def test_a_crash_at_any_byte_of_a_member_reset_leaves_the_old_or_the_new_group(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")
    old = held(path)
    before = read(path)
    reset(path)
    new = held(path)
    after = read(path)
    assert new[: len(old)] == old

    for end in range(len(old), len(new) + 1):
        path.write_bytes(new[:end])
        assert read(path) == (after if end == len(new) else before)


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EIO])
def test_a_disk_error_during_a_member_reset_keeps_the_old_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    path = a_journal(tmp_path / "journal")
    before = read(path)
    journal = Journal(path, KEYS)
    replayed = replay(journal, None, ListMachine())

    def fail(_: int) -> None:
        raise OSError(error, os.strerror(error))

    with monkeypatch.context() as broken:
        broken.setattr(os, "fdatasync", fail)
        with pytest.raises(OSError):
            reset_members(journal, replayed, SURVIVOR, [])
    journal.close()

    assert read(path) == before


def test_the_journal_is_read_from_where_the_snapshot_ends(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")
    snapshot = a_source(Snapshot(6, 5, [pb.RaftMember(node_id="a", address="a:1")], generation=3), b"folded")

    replayed, operations = read(path, snapshot)

    assert operations == [b"folded", b"write2"]
    assert (replayed.last_index, replayed.generation) == (7, 3)


def test_recovery_continues_from_a_snapshot_that_is_ahead_of_the_journal(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")
    snapshot = Snapshot(20, 7, [pb.RaftMember(node_id="b", address="b:1")])

    reset(path, a_source(snapshot, b"installed"))

    SnapshotFile(tmp_path / "snapshot", KEYS).write(snapshot, [b"installed"])
    files, machine = RaftFiles(tmp_path, KEYS), ListMachine()
    lead_alone(core_of(files, machine))
    assert machine.operations == [b"installed", b"others are workers"]
    files.journal.close()


def test_a_gap_between_snapshot_and_journal_is_refused(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")
    journal = Journal(path, KEYS)
    journal.forget_before(5)
    rewrite = journal.begin_rewrite()
    rewrite.write()
    journal.finish_rewrite(rewrite)
    journal.sync()
    journal.close()

    with pytest.raises(JournalCorrupt, match="begins at entry 5"):
        read(path)
    with pytest.raises(JournalCorrupt, match="begins at entry 5"):
        read(path, a_source(Snapshot(3, 1, []), b""))


def test_an_entry_on_which_the_state_machine_fails_is_skipped_and_reported(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")
    journal = Journal(path, KEYS)
    journal.add(DATA + b"boom", 8, 5)
    journal.add(DATA + b"after", 9, 5)
    journal.sync()
    journal.close()

    replayed, operations = read(path)

    assert operations[-1] == b"after"
    assert len(replayed.failures) == 1 and "entry 8" in replayed.failures[0]


def test_each_member_reset_increments_the_generation(tmp_path: Path) -> None:
    path = a_journal(tmp_path / "journal")

    reset(path)
    reset(path)

    assert read(path)[0].generation == 2


@pytest.mark.integration
@settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(writes=st.integers(0, 20), commit=st.integers(1, 24))
def test_a_member_reset_keeps_all_writes_for_any_commit_index(
    tmp_path_factory: pytest.TempPathFactory, writes: int, commit: int
) -> None:
    path = a_journal(tmp_path_factory.mktemp("journal") / "journal", writes=writes, commit=commit)

    reset(path)

    assert read(path)[1] == [*(b"write%d" % n for n in range(writes)), b"others are workers"]


def test_a_group_founded_from_a_snapshot_continues_at_the_next_index(tmp_path: Path) -> None:
    found_group(tmp_path / "raft", KEYS, Snapshot(40, 9, [SURVIVOR], generation=2), [b"saved"])
    files, machine = RaftFiles(tmp_path / "raft", KEYS), ListMachine()

    core = core_of(files, machine)
    lead_alone(core)

    assert core.state == LEADER
    assert machine.operations == [b"saved"]
    assert core.last_index == 41 and core.term == 10 and core.generation == 2
    files.journal.close()
