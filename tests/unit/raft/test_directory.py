"""A manager's files together: opened, salvaged and replayed."""

import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.api.features import VersionTooOld
from swarmlet.raft.directory import LogDiverged, RaftFiles, note_diverged
from swarmlet.raft.recovery import Replayed, found_group, replay, reset_members, salvage
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.wal import Journal
from swarmlet.raft.watermark import Watermark, WatermarkFile
from tests.unit.raft.layouts import (
    KEYS,
    entry,
    frame,
    journal_file,
    names_in,
    no_space,
    open_files,
    record,
    snapshot_file,
    snapshot_stream,
    u64,
    watermark_file,
)

EMPTY = journal_file()
UP_TO_7 = journal_file(entry(5) + entry(6) + entry(7))
SNAPSHOT_AT_42 = snapshot_file(snapshot_stream(b"state"))


def put(directory, **files):
    for name, content in files.items():
        (directory / name).write_bytes(content)


def files_in(directory):
    files = RaftFiles(directory, KEYS)
    files.journal.close()
    return files


def membership(node_id, generation=0):
    change = pb.MembershipChange(member=pb.RaftMember(node_id=node_id, address="x:1"), generation=generation)
    return b"\x02" + change.SerializeToString()


# ---- opening


def test_a_new_directory_is_created_with_its_parents_and_owner_only_permissions(tmp_path):
    directory = tmp_path / "state" / "raft"

    files_in(directory)

    modes = {path.name: path.stat().st_mode & 0o777 for path in (directory, *directory.iterdir())}
    assert modes == {"raft": 0o700, "journal": 0o600, "watermark": 0o600}


@pytest.mark.parametrize(
    ("files", "is_empty"),
    [
        ({"journal": EMPTY}, True),
        ({"journal": journal_file(entry(1))}, False),
        ({"journal": EMPTY, "snapshot": SNAPSHOT_AT_42}, False),
    ],
)
def test_the_raft_files_count_as_empty_without_an_entry_or_a_snapshot(tmp_path, files, is_empty):
    put(tmp_path, **files)

    assert files_in(tmp_path).is_empty == is_empty


def test_opening_removes_leftover_temporary_files(tmp_path):
    put(tmp_path, **{"journal": EMPTY, "journal.1.tmp": b"", "snapshot.2.tmp": b""})

    files_in(tmp_path)

    assert names_in(tmp_path) == ["journal", "watermark"]


def test_a_log_that_has_diverged_is_not_opened_again(tmp_path):
    note_diverged(tmp_path, LogDiverged("entry 7 differs"))

    with pytest.raises(LogDiverged, match="entry 7 differs"):
        RaftFiles(tmp_path, KEYS)
    assert names_in(tmp_path) == ["diverged"]


def test_founding_a_group_is_refused_in_a_directory_with_raft_state(tmp_path):
    put(tmp_path, journal=UP_TO_7)

    with pytest.raises(AssertionError, match="holds the state of a manager"):
        found_group(tmp_path, KEYS, Snapshot(42, 7, []), [b"state"])
    assert "snapshot" not in names_in(tmp_path)


# ---- the watermark


def test_a_watermark_is_overwritten_through_one_descriptor_until_it_is_closed(tmp_path):
    file = WatermarkFile(tmp_path / "watermark")

    file.write(Watermark(b"i" * 32, 100, 1))
    file.write(Watermark(b"i" * 32, 200, 2))
    assert open_files(tmp_path) == ["watermark"]
    file.close()
    file.close()

    assert open_files(tmp_path) == []
    assert file.path.read_bytes() == watermark_file(200, 2, b"i" * 32)
    assert file.read() == (b"i" * 32, 200, 2)


@pytest.mark.parametrize("checksum", [b"", b"\x00" * 4, b"\xff" * 4])
def test_a_watermark_with_a_wrong_checksum_is_ignored(tmp_path, checksum):
    put(tmp_path, watermark=watermark_file(200, 2)[:48] + checksum)

    assert WatermarkFile(tmp_path / "watermark").read() is None


def test_a_failed_watermark_write_raises_no_error(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "pwrite", no_space)

    with closing(WatermarkFile(tmp_path / "watermark")) as file:
        file.write(Watermark(b"i" * 32, 100, 1))

        assert file.read() is None


# ---- salvage


@pytest.mark.parametrize(
    ("files", "lost", "entries"),
    [
        ({"journal": UP_TO_7}, "", 3),
        ({"journal": UP_TO_7, "diverged": b"why"}, "", 3),
        ({"journal": UP_TO_7, "snapshot": SNAPSHOT_AT_42[:-1]}, "", 3),
        ({"journal": UP_TO_7, "watermark": watermark_file(9, 6)}, "", 3),
        ({"journal": UP_TO_7, "watermark": watermark_file(9, 7)}, "", 3),
        ({"journal": UP_TO_7, "watermark": watermark_file(999, 8)}, "log entries 8 to 8 are lost", 3),
        ({"journal": UP_TO_7 + b"torn"}, "log entries after 7 may be lost", 3),
        ({"journal": UP_TO_7 + frame(3, entry(9))}, "log entries after 7 may be lost", 3),
        ({"journal": b"no journal"}, "log entries after 0 may be lost", 0),
        ({"snapshot": SNAPSHOT_AT_42}, "log entries after 42 may be lost", 0),
        (
            {"snapshot": SNAPSHOT_AT_42, "watermark": watermark_file(9, 50)},
            "log entries 43 to 50 are lost",
            0,
        ),
    ],
)
def test_salvage_reports_what_is_lost_and_leaves_files_that_can_be_opened(tmp_path, files, lost, entries):
    put(tmp_path, **files)

    assert salvage(tmp_path, KEYS) == lost
    assert len(files_in(tmp_path).journal) == entries


def test_salvage_creates_a_missing_directory_with_owner_only_permissions(tmp_path):
    assert salvage(tmp_path / "raft", KEYS) == "log entries after 0 may be lost"
    assert (tmp_path / "raft").stat().st_mode & 0o777 == 0o700


# ---- replay


def test_replay_applies_only_data_entries_to_the_state_machine(tmp_path):
    commands = [membership("a", 3), b"\x00one", b"\x01", b"", b"\x03new", membership("b"), b"\x00two"]
    put(tmp_path, journal=journal_file(*(entry(index, 4, each) for index, each in enumerate(commands, 1))))
    applied = []

    replayed = replay(files_in(tmp_path).journal, None, SimpleNamespace(apply=lambda *a: applied.append(a)))

    assert applied == [(2, b"one"), (7, b"two")]
    assert replayed == Replayed(7, 4, 3, {"a": "x:1", "b": "x:1"})


def test_replay_of_an_empty_log_ends_at_index_one(tmp_path):
    assert replay(files_in(tmp_path).journal, None, None) == Replayed(1, 0, 0, {})


def test_replay_stops_at_an_entry_that_only_a_newer_version_can_apply(tmp_path):
    def apply(*_):
        raise VersionTooOld("level 99")

    put(tmp_path, journal=journal_file(entry(1, 1, b"\x00new")))

    with pytest.raises(VersionTooOld):
        replay(files_in(tmp_path).journal, None, SimpleNamespace(apply=apply))


@pytest.mark.parametrize(("voted_in", "last_term"), [(7, 4), (4, 7)])
def test_resetting_the_members_starts_the_next_term_and_generation(tmp_path, voted_in, last_term):
    put(tmp_path, journal=journal_file(record(3, u64(voted_in) + b"b") + entry(5, last_term)))

    with closing(Journal(tmp_path / "journal", KEYS)) as journal:
        reset_members(journal, Replayed(5, last_term, 3, {}), pb.RaftMember(node_id="a"), [b"more"])

    journal = files_in(tmp_path).journal
    assert (journal.term, journal.vote, journal.commit_index) == (8, None, 7)
    assert journal[1:] == [(b"\x02\x08\x03\x12\x03\x0a\x01a\x18\x04", 6, 8), (b"\x00more", 7, 8)]
