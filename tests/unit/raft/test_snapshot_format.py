"""A snapshot byte by byte, between managers and on disk."""

import os
import random
import time

import pytest

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotFile, decoded, encoded
from tests.unit.raft.layouts import (
    KEY,
    KEYS,
    MIB,
    names_in,
    no_space,
    open_files,
    snapshot_file,
    snapshot_stream,
)

COVERED = Snapshot(42, 7, [])
STREAM = snapshot_stream(b"state")
NOISE = random.Random(1).randbytes(1009) * 2100
OTHER_KEYS = [SealingKey(b"key-id-4", bytes(32)), SealingKey(b"key-id-6", bytes(32))]


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "urandom", bytes)
    return tmp_path / "snapshot"


def holding(path, content, keys=KEYS):
    path.write_bytes(content)
    return SnapshotFile(path, keys)


# ---- between managers


def test_a_snapshot_is_sent_and_received_in_the_released_format():
    snapshot = Snapshot(42, 7, [pb.RaftMember(node_id="a", address="b")], generation=3)
    stream = snapshot_stream(b"state", bytes.fromhex("0801 102a 1807 2206 0a0161 120162 3003"))

    assert b"".join(encoded(snapshot, [b"st", b"ate"])) == stream
    received, state = decoded([stream], "it")
    assert (received, list(state)) == (snapshot, [b"state"])


def test_a_snapshot_is_decoded_lazily():
    parts = iter([bytes([byte]) for byte in STREAM])
    assert decoded(parts, "it")[0] == COVERED
    assert b"".join(parts) == STREAM[18:]

    _, state = decoded([bytes([byte]) for byte in STREAM], "it")
    assert list(state) == [b"s", b"t", b"a", b"t", b"e"]


@pytest.mark.parametrize(
    ("stream", "message"),
    [
        (STREAM[:11], "it is not a snapshot of this version"),
        (b"SWSTRM\x00\x00" + STREAM[8:], "it is not a snapshot of this version"),
        (b"SWSTRM\x00\x02" + STREAM[8:], "it is not a snapshot of this version"),
        (STREAM[:12], "it ends within its header"),
        (snapshot_stream(b"", b"\x10\x2a"), "it has format 0; this version reads format 1"),
        (snapshot_stream(b"", b"\x08\x02"), "it has format 2; this version reads format 1"),
        (snapshot_stream(b"", b"\xff"), "it has an unreadable header"),
        (STREAM[:14], "it ends within its header"),
        (STREAM[:16], "it ends within its header"),
    ],
    ids=range(9),
)
def test_an_invalid_snapshot_header_is_refused_before_any_state_is_read(stream, message):
    with pytest.raises(SnapshotCorrupt, match=message):
        decoded([stream], "it")


def test_a_snapshot_header_is_limited_to_one_mebibyte():
    def stream(header_bytes):
        member = pb.RaftMember(node_id="a" * (header_bytes - 10))
        return snapshot_stream(b"", pb.SnapshotHeader(format=1, members=[member]).SerializeToString())

    assert list(decoded([stream(MIB)], "it")[1]) == []
    for size in (MIB + 1, MIB + 2):
        with pytest.raises(SnapshotCorrupt, match="unreadable header"):
            decoded([stream(size)], "it")


# ---- on disk


@pytest.mark.parametrize("size", [55, MIB, MIB + 1, 2 * MIB + 7])
def test_a_snapshot_file_is_written_and_read_in_the_released_format(path, size):
    state = NOISE[: size - 50]
    file = SnapshotFile(path, KEYS)

    file.write(COVERED, [state])

    assert path.read_bytes() == snapshot_file(snapshot_stream(state))
    reader = file.open()
    assert (reader.snapshot, reader.size, b"".join(reader.state())) == (COVERED, size, state)


def test_a_read_may_seek_backwards_and_stops_at_a_piece_boundary(path):
    stream = snapshot_stream(NOISE[: MIB + 100])
    reader = holding(path, snapshot_file(stream)).open()

    assert reader.read(MIB + 3, 7) == stream[MIB + 3 : MIB + 10]
    assert reader.read(3, 7) == stream[3:10]
    assert reader.read(MIB - 2, 7) == stream[MIB - 2 : MIB]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"something else", "is not a raft snap of this version$"),
        (snapshot_file(b""), "the checksum of part 0 does not match"),
        (snapshot_file(b"") + bytes(3), "the checksum of part 0 does not match"),
        (snapshot_file(b"") + bytes(4), "is damaged in part 0"),
        (snapshot_file(b"") + b"\x00" * 40, "the checksum of part 0 does not match"),
        (snapshot_file(b"") + b"\xff" * 40, "the checksum of part 0 does not match"),
        (snapshot_file(STREAM[:-32] + b"\x00" * 32), "its checksum does not match"),
        (snapshot_file(STREAM[:-32] + b"\xff" * 32), "its checksum does not match"),
    ],
    ids=range(8),
)
def test_loading_a_damaged_snapshot_reports_the_location_of_the_damage(path, content, message):
    with pytest.raises(SnapshotCorrupt, match=message):
        holding(path, content).load()


def test_loading_leaves_no_file_open(path):
    assert holding(path, snapshot_file(STREAM)).load() == COVERED
    assert open_files(path.parent) == []


def test_a_write_that_fails_leaves_the_old_snapshot_and_nothing_else(path, monkeypatch):
    file = holding(path, snapshot_file(STREAM))
    monkeypatch.setattr(os, "fsync", no_space)

    with pytest.raises(OSError, match="No space"):
        file.write(Snapshot(50, 8, []), [b"newer"])

    assert (file.load(), names_in(path.parent)) == (COVERED, ["snapshot"])


def test_a_writer_lets_other_threads_run_after_every_64_kibibytes(path, monkeypatch):
    pauses, counts = [], []
    monkeypatch.setattr(time, "sleep", pauses.append)
    writer = SnapshotFile(path, KEYS).create()

    for size in (65_535, 1, 65_535, 1, 70_000):
        writer.write(bytes(size))
        counts.append(len(pauses))
    writer.discard()

    assert counts == [0, 1, 1, 2, 3]


@pytest.mark.parametrize("key", [SealingKey(bytes(bytearray(KEY.id)), KEY.key), *OTHER_KEYS])
def test_a_finished_file_is_copied_only_if_the_key_has_changed(path, key):
    keys = KeyRing(KEY)
    file = SnapshotFile(path, keys)
    writer = file.create()
    writer.write(STREAM)
    writer.finish()
    (finished,) = (aside.stat() for aside in path.parent.iterdir())
    keys.renew(key)

    file.keep(writer)

    assert os.path.samestat(path.stat(), finished) == (key == KEY)
    assert (SnapshotFile(path, KeyRing(key)).load(), names_in(path.parent)) == (COVERED, ["snapshot"])


@pytest.mark.parametrize("key", [KEY, *OTHER_KEYS])
def test_resealing_replaces_the_file_only_if_the_key_has_changed(path, key):
    file = holding(path, snapshot_file(STREAM), KeyRing(key, KEY))
    before = path.stat()

    file.reseal()

    assert os.path.samestat(path.stat(), before) == (key == KEY)
    assert SnapshotFile(path, KeyRing(key)).load() == COVERED


def test_resealing_without_a_snapshot_creates_no_file(path):
    SnapshotFile(path, KEYS).reseal()

    assert names_in(path.parent) == []
