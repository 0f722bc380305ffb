"""Snapshot files: whole or not at all, sealed, and damage is refused."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealBroken, SealingKey
from swarmlet.raft import snapshot as snapshot_module
from swarmlet.raft.encryption import HEADER_BYTES, PIECE_BYTES
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotFile, decoded, encoded

MEMBERS = [pb.RaftMember(node_id=n, address=f"{n}:2377") for n in "abc"]
A_SNAPSHOT = Snapshot(42, 7, MEMBERS)
KEYS = KeyRing(SealingKey.generate())


def bytes_of(snapshot: Snapshot, *state: bytes) -> bytes:
    return b"".join(encoded(snapshot, state))


def read(*parts: bytes, source: str = "from there") -> tuple[Snapshot, bytes]:
    snapshot, state = decoded(parts, source)
    return snapshot, b"".join(state)


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """So that a small file has many."""
    overhead = snapshot_module._SLOT_BYTES - PIECE_BYTES
    monkeypatch.setattr(snapshot_module, "PIECE_BYTES", 64)
    monkeypatch.setattr(snapshot_module, "_SLOT_BYTES", 64 + overhead)
    yield


# ---- as it goes from manager to manager


@settings(max_examples=50, deadline=None)
@given(
    st.integers(0, 1 << 60), st.integers(0, 1 << 60), st.lists(st.binary(max_size=500)), st.integers(1, 700)
)
def test_a_snapshot_survives_encoding_and_decoding_in_parts_of_any_size(
    last_index: int, last_term: int, state: list[bytes], part_bytes: int
) -> None:
    snapshot = Snapshot(last_index, last_term, MEMBERS, 3)
    data = bytes_of(snapshot, *state)

    parts = [data[start : start + part_bytes] for start in range(0, len(data), part_bytes)]

    assert read(*parts) == (snapshot, b"".join(state))


def test_a_truncated_snapshot_is_refused_wherever_it_ends() -> None:
    data = bytes_of(A_SNAPSHOT, b"some state")

    for size in range(len(data)):
        with pytest.raises(SnapshotCorrupt, match="from there"):
            read(data[:size])


def test_a_flipped_bit_is_refused_wherever_it_is() -> None:
    data = bytes_of(A_SNAPSHOT, b"some state")

    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << (position % 8)
        with pytest.raises(SnapshotCorrupt):
            read(bytes(damaged))


def test_trailing_bytes_after_a_snapshot_are_refused() -> None:
    with pytest.raises(SnapshotCorrupt):
        read(bytes_of(A_SNAPSHOT, b"some state"), b"\x00")


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=200))
def test_random_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(SnapshotCorrupt):
        read(data)


# ---- on disk


def a_file(directory: Path, *state: bytes, keys: KeyRing = KEYS) -> SnapshotFile:
    file = SnapshotFile(directory / "snapshot", keys)
    file.write(A_SNAPSHOT, state)
    return file


def state_of(file: SnapshotFile) -> bytes:
    reader = file.open()
    assert reader is not None
    return b"".join(reader.state())


def test_a_missing_file_loads_as_no_snapshot(tmp_path: Path) -> None:
    assert SnapshotFile(tmp_path / "snapshot", KEYS).load() is None


@pytest.mark.integration
@pytest.mark.usefixtures("small_pieces")
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.binary(max_size=200), max_size=8), st.integers(1, 300))
def test_a_snapshot_file_can_be_read_in_parts_of_any_size(
    tmp_path: Path, state: list[bytes], part_bytes: int
) -> None:
    file = a_file(tmp_path, *state)
    reader = file.open()
    assert reader is not None
    sent = b""

    while len(sent) < reader.size:
        sent += reader.read(len(sent), part_bytes)

    assert sent == bytes_of(A_SNAPSHOT, *state)
    assert file.load() == reader.snapshot == A_SNAPSHOT
    assert state_of(file) == b"".join(state)


@pytest.mark.integration
@pytest.mark.usefixtures("small_pieces")
def test_a_file_cut_short_is_refused_wherever_it_ends(tmp_path: Path) -> None:
    file = a_file(tmp_path, b"some state" * 20)
    whole = (tmp_path / "snapshot").read_bytes()

    for size in range(len(whole)):
        (tmp_path / "snapshot").write_bytes(whole[:size])
        with pytest.raises(SnapshotCorrupt, match=str(tmp_path)):
            file.load()


@pytest.mark.integration
@pytest.mark.usefixtures("small_pieces")
def test_a_flipped_bit_in_the_file_is_refused_wherever_it_is(tmp_path: Path) -> None:
    file = a_file(tmp_path, b"some state" * 20)
    whole = (tmp_path / "snapshot").read_bytes()

    for position in range(len(whole)):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << (position % 8)
        (tmp_path / "snapshot").write_bytes(damaged)
        with pytest.raises(SnapshotCorrupt, match=str(tmp_path)):
            file.load()


@pytest.mark.usefixtures("small_pieces")
def test_reordered_snapshot_parts_are_refused(tmp_path: Path) -> None:
    file = a_file(tmp_path, b"some state" * 20)
    whole = (tmp_path / "snapshot").read_bytes()
    slot = snapshot_module._SLOT_BYTES
    at = HEADER_BYTES
    first, second = whole[at : at + slot], whole[at + slot : at + 2 * slot]

    (tmp_path / "snapshot").write_bytes(whole[:at] + second + first + whole[at + 2 * slot :])

    with pytest.raises(SnapshotCorrupt, match="changed"):
        file.load()


def test_a_snapshot_file_holds_no_plaintext(tmp_path: Path) -> None:
    a_file(tmp_path, b"the secret of the house")

    assert b"secret" not in (tmp_path / "snapshot").read_bytes()
    assert b"2377" not in (tmp_path / "snapshot").read_bytes()


def test_a_wrong_key_raises_seal_broken(tmp_path: Path) -> None:
    a_file(tmp_path, b"state")
    stranger = SealingKey.generate()
    impostor = SealingKey(KEYS.current.id, stranger.key)

    for key in (stranger, impostor):
        with pytest.raises(SealBroken, match="cannot be opened"):
            SnapshotFile(tmp_path / "snapshot", KeyRing(key)).load()


def test_a_file_of_another_format_is_refused_with_its_number(tmp_path: Path) -> None:
    (tmp_path / "snapshot").write_bytes(b"SWSNAP\x00\x01" + bytes(200))

    with pytest.raises(SnapshotCorrupt, match="format 1, this version reads format 2"):
        SnapshotFile(tmp_path / "snapshot", KEYS).load()


def test_the_newest_snapshot_written_is_the_one_loaded(tmp_path: Path) -> None:
    a_file(tmp_path, b"old")
    a_file(tmp_path, b"new")

    assert state_of(SnapshotFile(tmp_path / "snapshot", KEYS)) == b"new"


def test_an_open_reader_keeps_the_old_snapshot_after_the_file_is_replaced(tmp_path: Path) -> None:
    file = a_file(tmp_path, b"old")
    reader = file.open()
    assert reader is not None

    a_file(tmp_path, b"new")

    assert b"".join(reader.state()) == b"old"


def test_a_snapshot_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    a_file(tmp_path, b"state")

    assert (tmp_path / "snapshot").stat().st_mode & 0o777 == 0o600


def test_removing_leftovers_deletes_only_unfinished_files(tmp_path: Path) -> None:
    file = a_file(tmp_path, b"state")
    file.create().write(b"unfinished")

    file.remove_leftovers()

    assert [p.name for p in tmp_path.iterdir()] == ["snapshot"]


def test_a_snapshot_begun_before_a_key_change_is_stored_under_the_new_key(tmp_path: Path) -> None:
    old, new = SealingKey.generate(), SealingKey.generate()
    ring = KeyRing(old)
    file = SnapshotFile(tmp_path / "snapshot", ring)
    writer = file.create()
    for part in encoded(A_SNAPSHOT, [b"state"]):
        writer.write(part)
    writer.finish()

    ring.current, ring.older = new, (old,)
    file.keep(writer)

    assert state_of(SnapshotFile(tmp_path / "snapshot", KeyRing(new))) == b"state"
    assert [p.name for p in tmp_path.iterdir()] == ["snapshot"]
