"""The journal's file byte by byte, and what each call of a journal does to it."""

import os
import struct
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet.raft.wal import Journal, JournalCorrupt
from swarmlet.raft.watermark import WatermarkFile
from tests.unit.raft.layouts import (
    KEYS,
    MIB,
    entry,
    frame,
    journal_file,
    names_in,
    no_space,
    open_files,
    record,
    u64,
    watermark_file,
)

THREE = entry(1005) + entry(1006) + entry(1007)


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "urandom", bytes)
    return tmp_path / "journal"


@pytest.fixture
def journal(path):
    with opened(path, journal_file(THREE)) as journal:
        yield journal


@pytest.fixture
def writes(monkeypatch):
    """The size of each write to a journal in use."""
    sizes, pwrite = [], os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: sizes.append(len(data)) or pwrite(fd, data, at))
    return sizes


def opened(path, content, **options):
    path.write_bytes(content)
    return closing(Journal(path, KEYS, **options))


def refusal(path, content, **options):
    path.write_bytes(content)
    with pytest.raises(JournalCorrupt) as raised:
        Journal(path, KEYS, **options)
    assert open_files(path.parent) == []
    return raised.value.message.removeprefix(str(path)), raised.value.readable_bytes


def indexes(journal):
    return [index for _, index, _ in journal[:]]


def on_disk(path):
    with closing(Journal(path, KEYS, read_only=True)) as journal:
        return indexes(journal)


def written(journal):
    rewrite = journal.begin_rewrite()
    rewrite.write()
    return rewrite


# ---- the released format

RELEASED = (
    record(3, u64(4) + b"me") + entry(7, 3, b"seven") + entry(8, 3, b"eight"),
    record(2, u64(8)) + entry(8, 4, b"other") + record(4, u64(7)),
)


def test_a_journal_is_written_in_the_released_format(path):
    with closing(Journal(path, KEYS)) as journal:
        journal.setCurrentTerm(4, "me")
        journal.add(b"seven", 7, 3)
        journal.add(b"eight", 8, 3)
        journal.sync()
        journal.truncate_from(8)
        journal.add(b"other", 8, 4)
        journal.commit_index = 7
        journal.note_commit()
        journal.sync()

    assert path.read_bytes() == journal_file(*RELEASED).ljust(MIB, b"\0")


def test_a_journal_in_the_released_format_is_read(path):
    with opened(path, journal_file(*RELEASED)) as journal:
        assert journal[:] == [(b"seven", 7, 3), (b"other", 8, 4)]
        assert (journal.term, journal.vote, journal.commit_index) == (4, "me", 7)
        assert (journal.key_id, journal.held_bytes, journal.unfinished_bytes) == (b"key-id-5", 311, 0)


@pytest.mark.parametrize(
    ("size", "expected"), [(MIB + 5, [24, MIB + 28, 58]), (2 * MIB + 5, [24, MIB + 28, MIB + 28, 58])]
)
def test_a_large_frame_is_sealed_and_written_a_mebibyte_at_a_time(path, writes, size, expected):
    with closing(Journal(path, KEYS)) as journal:
        journal.add(b"x" * size, 1, 1)
        journal.sync()

    assert writes[:-1] == expected
    assert path.read_bytes().startswith(journal_file(entry(1, 1, b"x" * size)))
    with closing(Journal(path, KEYS)) as journal:
        assert journal[:] == [(b"x" * size, 1, 1)]


def test_a_short_read_is_continued(path, monkeypatch):
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, at: pread(fd, min(size, 67), at))

    with opened(path, journal_file(entry(1, 1, b"x" * 500), entry(2))) as journal:
        assert indexes(journal) == [1, 2]


def test_hundreds_of_frames_are_read(path):
    with opened(path, journal_file(*[b""] * 300, entry(1))) as journal:
        assert indexes(journal) == [1]


def test_a_rewritten_journal_has_term_entries_commit_index_an_empty_frame_and_later_entries(path, journal):
    journal.setCurrentTerm(4, "me")
    journal.commit_index = 1006
    journal.forget_before(1007)
    rewrite = written(journal)
    journal.add(b"x", 1008, 1)
    journal.finish_rewrite(rewrite)
    journal.sync()

    whole = record(3, u64(4) + b"me") + entry(1007) + record(4, u64(1006))
    assert path.read_bytes() == journal_file(whole, b"", entry(1008))
    assert journal.held_bytes == 280
    assert open_files(path.parent) == ["journal"]


@pytest.mark.parametrize(
    ("commands", "frames"),
    [
        ([262_102, 262_119], [262_172, 262_172, 45, 0]),
        ([262_101, 0, 262_118, 0], [262_196, 262_196, 45, 0]),
    ],
)
def test_a_frame_of_a_rewritten_journal_ends_once_it_has_256_kibibytes(path, commands, frames):
    with closing(Journal(path, KEYS)) as journal:
        journal.clear()
        for index, size in enumerate(commands):
            journal.add(bytes(size), index, 1)
        journal.sync()

    rest, lengths = path.read_bytes()[64:], []
    while rest:
        lengths += struct.unpack_from("<Q", rest, 8)
        rest = rest[24 + lengths[-1] :]
    assert lengths == frames


# ---- what is refused

OTHER_FILE = " is not a raft jrnl of this version"
OTHER_FORMAT = ": it has format {}, this version reads format 2; start the version of Swarmlet that wrote it"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", OTHER_FILE),
        (b"SWJRNL\x00", OTHER_FILE),
        (b"SWJRNL\x01\x02", OTHER_FILE),
        (b"SWJRNK\x00\x02", OTHER_FILE),
        (b"SWJRNL\x00\x01", OTHER_FILE + OTHER_FORMAT.format(1)),
        (b"SWJRNL\x00\x03" + bytes(99), OTHER_FILE + OTHER_FORMAT.format(3)),
        (b"SWJRNL\x00\x02", " is damaged: it ends within its first bytes"),
        (journal_file()[:63], " is damaged: it ends within its first bytes"),
        (journal_file()[:32] + b"\x00" * 4 + journal_file()[36:], " is damaged in its first bytes"),
        (journal_file()[:32] + b"\xff" * 4 + journal_file()[36:], " is damaged in its first bytes"),
    ],
    ids=range(10),
)
def test_a_file_without_a_valid_header_is_refused_entirely(path, content, message):
    assert refusal(path, content) == (message, 0)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        pytest.param(payload, reason, id=reason)
        for payload, reason in [
            (entry(1009), "entry 1009 follows entry 1007"),
            (entry(1007), "entry 1007 follows entry 1007"),
            (record(2, u64(1004)), "truncation to 1004 outside of the log"),
            (record(2, u64(1008)), "truncation to 1008 outside of the log"),
            (record(2, u64(1005)) * 2, "truncation to 1005 outside of the log"),
            (record(0, u64(1, 1)), "record of unknown kind 0"),
            (record(5, u64(1)), "record of unknown kind 5"),
            (entry(1008)[:-1], "record reaches beyond its frame"),
            (entry(1008, 1, b"long")[:-3], "record reaches beyond its frame"),
            (entry(1008) + b"\x01", "unpack_from requires"),
            (record(4, b"short"), "unpack requires"),
            (record(3, u64(1) + b"\xff"), "'utf-8' codec"),
        ]
    ],
)
def test_a_malformed_record_is_refused_with_the_offset_of_its_frame(path, payload, reason):
    message, readable_bytes = refusal(path, journal_file(THREE, payload))

    assert message.startswith(f": bad record in the frame at offset 194: {reason}")
    assert readable_bytes == 194


@pytest.mark.parametrize(
    ("tail", "message"),
    [
        (frame(1, entry(2)), ": frame 1 at offset 142 follows 1"),
        (frame(3, entry(2)), ": frame 3 at offset 142 follows 1"),
        (frame(2, entry(2), b"another file"), ": the frame at offset 142 cannot be opened"),
        (b"?" + frame(2, entry(2)), " is damaged at offset 142 with intact data behind it"),
        (b"???" + frame(9, b""), " is damaged at offset 142 with intact data behind it"),
        (b"?" * 101 + b"FJWS" + frame(3, b""), " is damaged at offset 142 with intact data behind it"),
        (b"?" * 102 + b"FJWS" + frame(3, b""), " is damaged at offset 142 with intact data behind it"),
    ],
    ids=["repeated", "gap", "foreign", "shifted", "hole", "false magic, odd", "false magic, even"],
)
def test_an_intact_frame_at_the_wrong_position_is_refused(path, tail, message):
    said, readable_bytes = refusal(path, journal_file(entry(1)) + tail)

    assert said.startswith(message)
    assert readable_bytes == 142


@pytest.mark.parametrize(
    "tail",
    [
        b"\x01",
        b"\x01\x00",
        b"??FJWS" + b"?" * 30,
        frame(2, entry(2))[:23],
        frame(2, entry(2))[:-1],
        b"EJWS" + frame(2, entry(2))[4:],
        b"GJWS" + frame(2, entry(2))[4:],
        b"FJWS\x00\x00\x00\x00" + frame(2, entry(2))[8:],
        b"FJWS\xff\xff\xff\xff" + frame(2, entry(2))[8:],
    ],
    ids=range(9),
)
def test_a_read_only_open_counts_a_torn_tail_and_does_not_remove_it(path, tail):
    content = journal_file(entry(1)) + tail

    with opened(path, content, read_only=True) as journal:
        assert (indexes(journal), journal.unfinished_bytes) == ([1], len(tail))
    assert path.read_bytes() == content
    assert names_in(path.parent) == ["journal"]


def test_zeros_after_the_last_frame_are_not_treated_as_a_torn_write(path):
    with opened(path, journal_file(entry(1)) + bytes(1000)) as journal:
        assert journal.unfinished_bytes == 0


def test_a_read_only_open_creates_no_journal(path):
    with pytest.raises(FileNotFoundError):
        Journal(path, KEYS, read_only=True)


# ---- the watermark


@pytest.mark.parametrize(("payloads", "size", "last"), [((), 64, 0), ((THREE,), 194, 1007)], ids=[0, 3])
def test_opening_writes_the_size_and_last_index_to_the_watermark(path, payloads, size, last):
    mark = WatermarkFile(path.with_name("watermark"))

    with opened(path, journal_file(*payloads), watermark=mark):
        assert mark.path.read_bytes() == watermark_file(size, last)
    assert open_files(path.parent) == []


@pytest.mark.parametrize(
    ("synced_bytes", "file_id"), [(193, None), (194, None), (195, b"\x00" * 32), (195, b"\xff" * 32)]
)
def test_a_watermark_that_is_not_ahead_or_is_about_another_file_is_ignored(path, synced_bytes, file_id):
    mark = WatermarkFile(path.with_name("watermark"))
    mark.path.write_bytes(watermark_file(synced_bytes, 1008, file_id))

    with opened(path, journal_file(THREE), watermark=mark) as journal:
        assert len(journal) == 3


def test_a_journal_that_ends_before_its_watermark_reports_what_is_lost(path):
    mark = WatermarkFile(path.with_name("watermark"))
    mark.path.write_bytes(watermark_file(195, 1008))

    assert refusal(path, journal_file(THREE), watermark=mark) == (
        " has lost writes that this manager had acknowledged: it is readable up to entry 1007 (194 bytes), "
        "but was synced up to entry 1008 (195 bytes)",
        194,
    )


# ---- changes


def test_a_journal_that_was_just_opened_has_nothing_to_write(path, writes):
    with closing(Journal(path, KEYS)) as journal:
        journal.note_commit()

        assert (journal.term, journal.vote, journal.commit_index) == (0, None, 1)
        assert (journal.dirty, journal.term_pending, journal.may_shrink) == (False, False, False)
        journal.sync()
    assert writes == []


@pytest.mark.parametrize(
    ("term", "vote", "is_new"), [(5, "b", False), (5, "a", True), (5, "c", True), (6, None, True)]
)
def test_term_and_vote_wait_for_a_sync_only_if_they_changed(journal, term, vote, is_new):
    journal.setCurrentTerm(5, "b")
    journal.sync()

    journal.setCurrentTerm(term, vote)

    assert (journal.dirty, journal.term_pending) == (is_new, is_new)


@pytest.mark.parametrize(("index", "is_new"), [(1005, True), (1006, False), (1007, True)])
def test_the_commit_index_is_recorded_only_if_it_changed(path, index, is_new):
    with opened(path, journal_file(THREE + record(4, u64(1006)))) as journal:
        journal.commit_index = index
        journal.note_commit()

        assert journal.dirty == is_new


@pytest.mark.parametrize("index", [1007, 1009])
def test_an_entry_that_does_not_follow_the_last_is_refused(journal, index):
    with pytest.raises(ValueError, match=f"^entry {index} does not follow entry 1007$"):
        journal.add(b"x", index, 1)


@pytest.mark.parametrize(("index", "left"), [(1005, []), (1006, [1005]), (1007, [1005, 1006])])
def test_truncation_drops_an_entry_and_all_later_ones_also_on_disk(path, journal, index, left):
    journal.truncate_from(index)
    journal.sync()

    assert indexes(journal) == on_disk(path) == left


@pytest.mark.parametrize(
    ("first", "index", "left", "may_shrink"),
    [
        (1005, 1004, [1005, 1006, 1007], False),
        (1005, 1005, [1005, 1006, 1007], False),
        (1005, 1006, [1006, 1007], True),
        (1, 3, [3], True),
    ],
)
def test_the_journal_file_may_shrink_once_entries_are_compacted(path, first, index, left, may_shrink):
    with opened(path, journal_file(entry(first) + entry(first + 1) + entry(first + 2))) as journal:
        journal.forget_before(index)

        assert (indexes(journal), journal.may_shrink, journal.dirty) == (left, may_shrink, False)


def test_a_cleared_journal_is_replaced_by_the_next_sync(path, journal):
    journal.clear()
    assert journal.dirty

    journal.sync()

    assert (journal.dirty, on_disk(path)) == (False, [])


def test_the_file_grows_by_a_mebibyte_of_zeros_only_when_a_frame_does_not_fit(path, writes):
    sizes = []
    with closing(Journal(path, KEYS)) as journal:
        for index, size in enumerate([1, 1_048_357, 1, 1]):
            journal.add(bytes(size), index, 1)
            journal.sync()
            sizes.append(path.stat().st_size)

    assert sizes == [MIB, MIB, 2 * MIB, 2 * MIB]
    assert writes == [78, 1_048_434, 1_048_434, 78, 1_048_498, 78]


def test_a_write_error_is_raised_even_if_the_truncation_after_it_fails_too(journal, monkeypatch):
    monkeypatch.setattr(os, "pwrite", no_space)
    monkeypatch.setattr(os, "ftruncate", lambda *_: os.close(-1))
    journal.add(b"x", 1008, 1)

    with pytest.raises(OSError, match="No space"):
        journal.sync()


# ---- rewriting


def test_a_rewritten_file_takes_the_journals_place_only_when_it_is_finished(path, journal):
    journal.forget_before(1007)
    rewrite = written(journal)
    assert not journal.dirty
    journal.sync()
    assert on_disk(path) == [1005, 1006, 1007]

    journal.finish_rewrite(rewrite)
    assert journal.dirty
    journal.sync()

    assert (on_disk(path), journal.dirty, journal.may_shrink) == ([1007], False, False)


def test_entries_compacted_during_a_rewrite_make_another_rewrite_due(journal):
    rewrite = written(journal)
    journal.forget_before(1007)
    assert not journal.may_shrink

    journal.finish_rewrite(rewrite)
    journal.sync()

    assert journal.may_shrink


@pytest.mark.parametrize("end", ["finish before", "finish", "abandon"])
def test_a_superseded_rewrite_is_discarded(path, journal, end):
    older = written(journal)
    if end == "finish before":
        journal.finish_rewrite(older)
    journal.forget_before(1007)
    newer = written(journal)
    if end == "finish":
        journal.finish_rewrite(older)
    if end == "abandon":
        journal.abandon_rewrite(older)

    journal.finish_rewrite(newer)
    journal.sync()

    assert (on_disk(path), names_in(path.parent), journal.may_shrink) == ([1007], ["journal"], False)


@pytest.mark.parametrize("begin", [Journal.begin_rewrite, written])
def test_closing_ends_a_rewrite(path, begin):
    with opened(path, journal_file(THREE)) as journal:
        begin(journal)

    assert (names_in(path.parent), open_files(path.parent)) == (["journal"], [])


def test_a_rewrite_that_cannot_be_completed_leaves_the_old_file_with_the_new_entries(
    path, journal, monkeypatch
):
    journal.forget_before(1007)
    journal.finish_rewrite(written(journal))
    journal.add(b"x", 1008, 1)
    monkeypatch.setattr(os, "fsync", no_space)

    journal.sync()

    assert on_disk(path) == [1005, 1006, 1007, 1008]
    assert (names_in(path.parent), journal.may_shrink) == (["journal"], True)


def test_a_rewrite_that_cannot_be_renamed_fails_the_sync(path, journal, monkeypatch):
    journal.finish_rewrite(written(journal))
    monkeypatch.setattr(Path, "replace", no_space)

    with pytest.raises(OSError, match="No space"):
        journal.sync()

    assert open_files(path.parent) == ["journal"]
