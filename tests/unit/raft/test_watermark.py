"""The watermark distinguishes lost synced data from a torn write at the end of the journal."""

import os
from pathlib import Path

import pytest

from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.encryption import HEADER_BYTES
from swarmlet.raft.recovery import salvage
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.wal import Journal, JournalCorrupt

KEYS = KeyRing(SealingKey.generate())


def write(directory: Path, *indexes: int) -> int:
    journal = RaftFiles(directory, KEYS).journal
    for index in indexes:
        journal.add(b"entry", index, 1)
        journal.sync()
    journal.close()
    return journal.held_bytes


def last_index(directory: Path) -> int:
    journal = RaftFiles(directory, KEYS).journal
    journal.close()
    return journal[-1][1]


@pytest.mark.integration
@pytest.mark.parametrize("filler", [b"", b"\0", b"\xff"])
def test_a_journal_that_lost_synced_bytes_is_refused_and_left_unmodified(
    tmp_path: Path, filler: bytes
) -> None:
    end = write(tmp_path, 1, 2, 3)
    path = tmp_path / "journal"
    whole = path.read_bytes()[:end]

    for size in range(HEADER_BYTES, end - 4):
        damaged = whole[:size] + filler * (end - size)
        path.write_bytes(damaged)

        with pytest.raises(JournalCorrupt, match="synced up to entry 3"):
            RaftFiles(tmp_path, KEYS)
        assert path.read_bytes() == damaged


@pytest.mark.parametrize("witness", ["snapshot", "watermark"])
def test_a_missing_journal_is_refused_if_a_snapshot_or_watermark_exists(tmp_path: Path, witness: str) -> None:
    write(tmp_path, 1)
    if witness == "snapshot":
        files = RaftFiles(tmp_path, KEYS)
        files.snapshot_file.write(Snapshot(1, 1, []), [b"state"])
        files.journal.close()
        (tmp_path / "watermark").unlink()
    (tmp_path / "journal").unlink()

    with pytest.raises(JournalCorrupt, match="is missing"):
        RaftFiles(tmp_path, KEYS)
    assert not (tmp_path / "journal").exists()


def test_a_write_that_was_never_synced_is_moved_aside(tmp_path: Path) -> None:
    before = write(tmp_path, 1)
    mark = (tmp_path / "watermark").read_bytes()
    end = write(tmp_path, 2)
    (tmp_path / "watermark").write_bytes(mark)
    torn = (tmp_path / "journal").read_bytes()[: end - 5]
    (tmp_path / "journal").write_bytes(torn)

    assert last_index(tmp_path) == 1
    assert [path.read_bytes() for path in tmp_path.glob("journal.removed-*")] == [torn[before:].rstrip(b"\0")]


@pytest.mark.parametrize("content", [b"", bytes(52), b"\xff" * 52])
def test_a_watermark_torn_by_a_power_loss_is_ignored(tmp_path: Path, content: bytes) -> None:
    write(tmp_path, 1, 2)
    (tmp_path / "watermark").write_bytes(content)

    assert last_index(tmp_path) == 2


def test_a_journal_rewritten_by_a_version_without_watermarks_can_be_opened(tmp_path: Path) -> None:
    write(tmp_path, *range(1, 30))
    journal = Journal(tmp_path / "journal", KEYS)
    journal.clear()
    journal.add(b"entry", 40, 1)
    journal.sync()
    journal.close()

    assert last_index(tmp_path) == 40


def test_a_commit_costs_one_disk_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = RaftFiles(tmp_path, KEYS).journal
    syncs: list[int] = []
    monkeypatch.setattr(os, "fsync", syncs.append)
    monkeypatch.setattr(os, "fdatasync", syncs.append)

    journal.add(b"entry", 1, 1)
    journal.sync()
    journal.close()

    assert len(syncs) == 1


def test_salvage_keeps_the_entries_before_damage_in_the_middle_of_the_journal(tmp_path: Path) -> None:
    readable = write(tmp_path, 1, 2)
    write(tmp_path, 3, 4, 5)
    content = bytearray((tmp_path / "journal").read_bytes())
    content[readable + 30] ^= 1
    (tmp_path / "journal").write_bytes(content)

    assert salvage(tmp_path, KEYS) == "log entries 3 to 5 are lost"
    assert last_index(tmp_path) == 2
