"""The write-ahead log keeps synced data, refuses corruption, and truncates a torn tail."""

import errno
import os
import random
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.encryption import FileSeal
from swarmlet.raft.wal import FILE_MAGIC, Entry, Journal, JournalCorrupt, JournalRewrite

KEYS = KeyRing(SealingKey.generate())


@dataclass
class Model:
    """What a journal holds, without a disk."""

    entries: list[Entry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    commit: int = 1


def contents(journal: Journal) -> Model:
    return Model(journal[:], journal.term, journal.vote, journal.commit_index)


def reopened(path: Path) -> Model:
    journal = Journal(path, KEYS)
    try:
        return contents(journal)
    finally:
        journal.close()


def write_frames(path: Path) -> list[int]:
    """A journal of several frames, one sync each, nothing behind them; returns its size after each."""
    journal = Journal(path, KEYS)
    sizes = [journal.held_bytes]
    for number in range(1, 5):
        journal.setCurrentTerm(number, f"node{number}")
        journal.add(b"entry %d" % number * number, number, number)
        journal.sync()
        sizes.append(journal.held_bytes)
    journal.close()
    os.truncate(path, sizes[-1])
    return sizes


def rewrite(journal: Journal) -> None:
    """What a driver does with a thread, at once."""
    rewriting = journal.begin_rewrite()
    rewriting.write()
    journal.finish_rewrite(rewriting)
    journal.sync()


def name_of(fd: int) -> str:
    return str(Path(f"/proc/self/fd/{fd}").readlink())


# ---- what was synced is there


def test_an_empty_journal_is_made_and_opened_again(tmp_path: Path) -> None:
    Journal(tmp_path / "journal", KEYS).close()

    assert reopened(tmp_path / "journal") == Model()


def test_synced_entries_term_vote_and_commit_index_survive_reopening(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal", KEYS)
    journal.add(b"", 1, 0)
    journal.add(b"two", 2, 3)
    journal.setCurrentTerm(3, "me")
    journal.commit_index = 2
    journal.note_commit()
    journal.sync()
    journal.close()

    assert reopened(tmp_path / "journal") == Model([(b"", 1, 0), (b"two", 2, 3)], 3, "me", 2)


def test_unsynced_changes_are_lost_on_reopening(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal", KEYS)
    journal.add(b"one", 1, 1)
    journal.sync()
    journal.add(b"two", 2, 1)
    journal.setCurrentTerm(5, "other")
    assert journal.dirty
    assert journal.term_pending
    journal.close()

    assert reopened(tmp_path / "journal") == Model([(b"one", 1, 1)])


def test_a_new_term_without_a_vote_clears_the_stored_vote(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal", KEYS)
    journal.setCurrentTerm(2, "a")
    journal.sync()
    journal.setCurrentTerm(3, None)
    journal.sync()
    journal.close()

    assert reopened(tmp_path / "journal") == Model(term=3)


def test_journal_entries_must_have_consecutive_indexes(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal", KEYS)
    journal.add(b"", 5, 1)

    with pytest.raises(ValueError, match="does not follow"):
        journal.add(b"", 7, 1)
    journal.close()


actions = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.binary(max_size=40), st.integers(0, 3)),
        st.tuples(st.just("from"), st.integers(0, 30), st.just(0)),
        st.tuples(st.just("to"), st.integers(0, 30), st.just(0)),
        st.tuples(st.just("term"), st.sampled_from([None, "a", "node-ü"]), st.integers(0, 1 << 40)),
        st.tuples(st.just("commit"), st.just(0), st.integers(1, 1 << 40)),
        st.tuples(st.just("clear"), st.just(0), st.integers(1, 50)),
        st.tuples(st.just("sync"), st.just(0), st.just(0)),
        st.tuples(st.just("begin"), st.just(0), st.just(0)),
        st.tuples(st.just("finish"), st.just(0), st.just(0)),
        st.tuples(st.just("reopen"), st.just(0), st.just(0)),
    ),
    max_size=40,
)


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(actions)
@example([("add", b"", 0), ("to", 1, 0), ("add", b"", 0), ("from", 0, 0), ("add", b"", 0)])
@example([("add", b"", 0), ("sync", 0, 0), ("clear", 0, 5), ("add", b"", 0)])
def test_a_journal_matches_its_model_under_random_operations(steps: list[tuple[str, object, int]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "journal"
        journal, model = Journal(path, KEYS), Model()
        synced = Model()
        next_index = 1
        rewriting: JournalRewrite | None = None
        for kind, what, number in steps:
            if kind == "add":
                assert isinstance(what, bytes)
                journal.add(what, next_index, number)
                model.entries.append((what, next_index, number))
                next_index += 1
            elif kind == "from":
                assert isinstance(what, int)
                if what < len(journal):
                    # A follower continues at the index from which it has truncated.
                    next_index = journal[what][1]
                    journal.truncate_from(next_index)
                del model.entries[what:]
            elif kind == "to":
                assert isinstance(what, int)
                if len(journal):
                    journal.forget_before(journal[0][1] + what)
                del model.entries[:what]
            elif kind == "term":
                assert what is None or isinstance(what, str)
                journal.setCurrentTerm(number, what)
                model.term, model.vote = number, what
            elif kind == "commit":
                journal.commit_index = number
                journal.note_commit()
                model.commit = number
            elif kind == "clear":
                journal.clear()
                model.entries.clear()
                next_index = number
            elif kind == "begin":
                rewriting = journal.begin_rewrite()
                rewriting.write()
            elif kind == "finish" and rewriting is not None:
                journal.finish_rewrite(rewriting)
                rewriting = None
            if kind == "sync":
                journal.sync()
                assert not journal.dirty
                synced = Model(list(model.entries), model.term, model.vote, model.commit)
            elif kind == "reopen":
                journal.close()
                journal, rewriting = Journal(path, KEYS), None
                model = contents(journal)
                assert_holds(model, synced)
                synced = Model(list(model.entries), model.term, model.vote, model.commit)
                next_index = model.entries[-1][1] + 1 if model.entries else 1
            assert contents(journal) == model
        journal.sync()
        journal.close()
        assert_holds(reopened(path), model)


def assert_holds(found: Model, desired: Model) -> None:
    """What was dropped because a snapshot holds it may still be there, in front."""
    assert (found.term, found.vote, found.commit) == (desired.term, desired.vote, desired.commit)
    assert found.entries[len(found.entries) - len(desired.entries) :] == desired.entries
    indexes = [index for _, index, _ in found.entries]
    assert indexes == list(range(indexes[0], indexes[0] + len(indexes))) if indexes else True


def test_opening_a_journal_syncs_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Killed between its write and its sync, it finds the frame again: then that must be on disk too."""
    write_frames(tmp_path / "journal")
    synced = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append(name_of(fd)))
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(name_of(fd)))

    Journal(tmp_path / "journal", KEYS).close()

    assert str(tmp_path / "journal") in synced


# ---- what is damaged


@pytest.mark.integration
def test_a_crash_at_any_byte_of_the_last_frame_leaves_the_frames_before_it(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()
    path.write_bytes(whole[: sizes[-2]])
    before = reopened(path)

    for size in range(sizes[-2], sizes[-1]):
        path.write_bytes(whole[:size])

        assert reopened(path) == before
        assert path.read_bytes() == whole[: sizes[-2]], "the torn tail is removed"


def test_a_crash_that_wrote_the_size_but_not_the_content_is_a_torn_tail(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()

    path.write_bytes(whole[: sizes[-2]] + bytes(sizes[-1] - sizes[-2]))

    assert len(reopened(path).entries) == 3


@pytest.mark.integration
def test_the_journal_file_does_not_grow_with_every_frame(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    sizes = set()
    for index in range(1, 300):
        journal.add(b"x" * 10_000, index, 1)
        journal.sync()
        sizes.add(path.stat().st_size)
    journal.close()

    assert len(sizes) <= 4
    assert [index for _, index, _ in reopened(path).entries] == list(range(1, 300))
    assert path.stat().st_size in sizes, "opening leaves the zeros"


@pytest.mark.integration
def test_a_torn_frame_before_zeros_is_removed_and_appending_continues(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()

    # The encrypted frame may end with zeros by chance, and is whole without those.
    for size in range(sizes[-2] + 1, len(whole.rstrip(b"\0"))):
        torn = whole[:size].rstrip(b"\0")
        path.write_bytes(torn + bytes(4096))
        journal = Journal(path, KEYS)
        journal.add(b"instead", 4, 9)
        journal.sync()
        journal.close()

        assert reopened(path).entries[3] == (b"instead", 4, 9)


def test_frames_are_written_even_if_preallocation_finds_no_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    whole_write = os.pwrite

    def nearly_full(fd: int, data: bytes, position: int) -> int:
        if position + len(data) > 20_000:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return whole_write(fd, data, position)

    monkeypatch.setattr(os, "pwrite", nearly_full)
    for index in range(1, 10):
        journal.add(b"x" * 1000, index, 1)
        journal.sync()
    journal.close()

    assert len(reopened(path).entries) == 9


def test_a_journal_accepts_new_entries_after_a_torn_tail(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    path.write_bytes(path.read_bytes()[: sizes[-1] - 1])

    journal = Journal(path, KEYS)
    journal.add(b"instead", 4, 9)
    journal.sync()
    journal.close()

    assert reopened(path).entries[3] == (b"instead", 4, 9)


@pytest.mark.integration
def test_a_flipped_bit_anywhere_but_in_the_last_frame_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()

    for position in range(sizes[-2]):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << (position % 8)
        path.write_bytes(damaged)

        with pytest.raises(JournalCorrupt, match=str(path)):
            Journal(path, KEYS)
        assert path.read_bytes() == damaged, "what is refused is left as it is"


@pytest.mark.integration
def test_a_flipped_bit_in_the_last_frame_is_a_torn_tail(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()

    for position in range(sizes[-2], sizes[-1]):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << (position % 8)
        path.write_bytes(damaged)

        assert len(reopened(path).entries) == 3


def test_a_flipped_bit_in_a_compacted_file_is_refused_although_nothing_was_written_since(
    tmp_path: Path,
) -> None:
    """It came into being by a rename, whole: nothing in it can be a write that was cut short."""
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    for index in range(1, 6):
        journal.add(b"entry", index, 1)
    journal.setCurrentTerm(1, "a")
    journal.sync()
    journal.forget_before(3)
    rewrite(journal)
    journal.close()
    whole = path.read_bytes()
    frame_bytes = 24

    for position in range(len(whole) - frame_bytes):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << (position % 8)
        path.write_bytes(damaged)

        with pytest.raises(JournalCorrupt):
            Journal(path, KEYS)


def test_a_repeated_frame_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    sizes = write_frames(path)
    whole = path.read_bytes()
    path.write_bytes(whole + whole[sizes[-2] :])

    with pytest.raises(JournalCorrupt):
        Journal(path, KEYS)


@pytest.mark.integration
@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=300), st.booleans())
def test_random_bytes_are_always_either_refused_or_truncated(data: bytes, has_magic: bool) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "journal"
        header = FileSeal.new(FILE_MAGIC, KEYS.current).header()
        path.write_bytes((header if has_magic else b"") + data)
        try:
            journal = Journal(path, KEYS)
        except JournalCorrupt:
            return
        assert has_magic
        journal.close()


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(st.randoms(use_true_random=False))
def test_random_damage_is_refused_or_leaves_a_prefix_of_the_entries(rng: random.Random) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "journal"
        write_frames(path)
        good = reopened(path)
        data = bytearray(path.read_bytes())
        for _ in range(rng.randint(1, 5)):
            at = rng.randrange(len(data))
            data[at : at + rng.randint(0, 30)] = rng.randbytes(rng.randint(0, 30))
        path.write_bytes(data)
        try:
            found = reopened(path)
        except JournalCorrupt:
            return
        assert found.entries == good.entries[: len(found.entries)]


def test_a_record_of_an_unknown_kind_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    journal._queue_record(99, b"from the future")
    journal.sync()
    journal.close()

    with pytest.raises(JournalCorrupt, match="unknown kind"):
        Journal(path, KEYS)


# ---- when writing fails


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failed_write_raises_and_loses_nothing_that_was_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    journal.add(b"one", 1, 1)
    journal.sync()
    journal.add(b"two", 2, 1)

    def fail(*_: object) -> int:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            journal.sync()
    journal.close()

    assert reopened(path).entries == [(b"one", 1, 1)], "what is not on disk is not found again"


def test_a_short_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    journal.add(b"x" * 1000, 1, 1)
    whole_write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, position: whole_write(fd, data[:997], position))

    journal.sync()
    journal.close()

    assert reopened(path).entries == [(b"x" * 1000, 1, 1)]


def test_a_compaction_that_fails_leaves_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    for index in range(1, 6):
        journal.add(b"x", index, 1)
    journal.sync()
    before = path.read_bytes()
    journal.forget_before(4)

    def fail(_: int) -> None:
        raise OSError(errno.EIO, "broken disk")

    rewriting = journal.begin_rewrite()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="broken disk"):
            rewriting.write()
    journal.abandon_rewrite(rewriting)

    assert journal.may_shrink, "it can be tried again"
    assert path.read_bytes() == before
    assert [p.name for p in tmp_path.iterdir()] == ["journal"]
    journal.add(b"y", 6, 1)
    journal.sync()
    journal.close()
    assert [e[1] for e in reopened(path).entries] == [1, 2, 3, 4, 5, 6]


def test_compaction_shrinks_the_journal_file(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEYS)
    for index in range(1, 101):
        journal.add(b"x" * 1000, index, 1)
        journal.sync()

    journal.forget_before(91)
    assert journal.may_shrink
    rewrite(journal)
    journal.close()

    assert path.stat().st_size < 20_000
    assert [e[1] for e in reopened(path).entries] == list(range(91, 101))
