"""The write-ahead log (WAL, or journal): entries, term, vote and commit index in one append-only file.

An entry is acknowledged only after it has been synced to disk (fsync).

Used by `core`. What is added is in memory at once and on disk after `sync`, which is the
only method that touches the file after opening and may run in a thread while nothing else
uses the journal. A message that reflects the log or the term may only be sent after `sync`.

File: a header that names the key (`encryption`), then frames. A frame holds everything that
one sync made durable: `magic u32, crc32 u32, length u64, sequence u64`, then `length`
bytes of records, sealed in pieces. A frame is begun only after the one before it was
synced, so an unreadable last frame is a write that a crash cut short and that was never
confirmed: it is moved to a file of its own. But if the `watermark` says that it was
synced, it is damage, and opening is refused. The CRC covers the sealed bytes, so checking it takes no key.
An unreadable frame with a readable one behind it is corruption: opening is refused.
Behind the last frame are zeros: a file that does not grow is synced in two thirds of
the time, as the file system has no new size to record.

The file grows until it is rewritten from memory: a shorter one is written beside it
while it stays in use, and replaces it in one sync, by a rename. The new file ends with
an empty frame, so that damage to the rest of it is never taken for a write that was
cut short.
"""

import contextlib
import hashlib
import os
import struct
import time
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import overload

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.ca.keyring import OVERHEAD_BYTES, KeyRing, SealBroken
from swarmlet.raft.encryption import HEADER_BYTES, PIECE_BYTES, FileSeal
from swarmlet.raft.watermark import Watermark, WatermarkFile
from swarmlet.util.files import AtomicFile, pwrite_all, remove_leftovers, replace_file, yield_gil

FILE_MAGIC = b"SWJRNL\x00\x02"
_FRAME_MAGIC = 0x53574A46
_FRAME = struct.Struct("<IIQQ")
_CRC_PART = struct.Struct("<QQ")
_RECORD = struct.Struct("<BQ")
_ENTRY = struct.Struct("<QQ")
_NUMBER = struct.Struct("<Q")
_PLACE = struct.Struct("<QQ?")
_SEALED_PIECE_BYTES = PIECE_BYTES + OVERHEAD_BYTES

_RECORD_ENTRY = 1
_RECORD_TRUNCATE = 2
_RECORD_TERM = 3
_RECORD_COMMIT = 4

REWRITE_FRAME_BYTES = 256 << 10

type Entry = tuple[bytes, int, int]
"""Command, index, term: PySyncObj's order."""

AHEAD_BYTES = 1 << 20
"""Whenever the file has to grow, zeros fill it up to a multiple of this."""

log = structlog.get_logger(__name__)


class JournalCorrupt(SwarmletError):
    """The journal file is damaged; the manager must not take part in Raft with it."""

    def __init__(self, message: str, readable_bytes: int = 0) -> None:
        super().__init__(message)
        self.readable_bytes = readable_bytes
        """The size to which the file can be truncated to make it valid; 0 if there is none."""


class Journal:
    """The log's entries, contiguous by index, with term, vote and commit index. One user at a time."""

    def __init__(
        self, path: Path, keys: KeyRing, *, read_only: bool = False, watermark: WatermarkFile | None = None
    ) -> None:
        """Opens or creates the file; `read_only`: leaves it as it is, and must not be synced.

        Raises JournalCorrupt, SealBroken or OSError.
        """
        self._path = path
        self._keys = keys
        self._watermark = watermark
        self._entries: list[Entry] = []
        self.term = 0
        self.vote: str | None = None
        """The vote in this term."""
        self.commit_index = 1
        """The commit index. The file has its value as of the last `note_commit`."""
        self._pending: list[bytes] = []
        self.term_pending = False
        """Whether the term or the vote is not on disk yet."""
        self._must_rewrite = False
        self._may_shrink = False
        self._rewrite: JournalRewrite | None = None
        self._sequence = 0
        if not (read_only or path.exists()):
            replace_file(path, [FileSeal.new(FILE_MAGIC, keys.current).header()])
        self._end = 0
        self._file_bytes = 0
        self.unfinished_bytes = 0
        """Size of a write that a crash cut short, found at the end of the file when it was opened."""
        self._fd = os.open(path, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC)
        try:
            self._load()
            self._check_watermark()
            if not read_only:
                self._clean_up()
        except BaseException:
            os.close(self._fd)
            raise
        self._commit_noted = self.commit_index

    @property
    def dirty(self) -> bool:
        """Whether a sync is needed: there are unsynced changes, or a rewritten file is ready."""
        return bool(self._pending) or self._must_rewrite or self._written_rewrite is not None

    @property
    def key_id(self) -> bytes:
        """The id of the key that seals the file, including what is added to it, until it is rewritten."""
        return self._seal.key.id

    @property
    def held_bytes(self) -> int:
        """The size of the file without the zeros at its end."""
        return self._end

    def sync(self) -> None:
        """Makes everything durable. Raises OSError; the journal must then not be used any more."""
        if self._must_rewrite:
            rewrite = self.begin_rewrite()
            rewrite.write()
            self._switch(rewrite)
            self._must_rewrite = False
        elif not self._try_switch() and self._pending:
            self._sequence += 1
            self._append_durably(_encode_frame(self._seal, self._sequence, b"".join(self._pending)))
        self._pending.clear()
        self.term_pending = False
        self._write_watermark()

    def _write_watermark(self) -> None:
        if self._watermark is not None:
            self._watermark.write(Watermark(self._file_id, self._end, self._last_index))

    @property
    def _file_id(self) -> bytes:
        return hashlib.sha256(self._seal.names).digest()

    @property
    def _last_index(self) -> int:
        return self._entries[-1][1] if self._entries else 0

    def close(self) -> None:
        os.close(self._fd)
        if self._watermark is not None:
            self._watermark.close()
        if self._rewrite is not None:
            self._rewrite.discard()

    @property
    def may_shrink(self) -> bool:
        """Whether the file holds entries that were dropped since the last rewriting began."""
        return self._may_shrink and self._rewrite is None

    @property
    def _written_rewrite(self) -> JournalRewrite | None:
        """Returns the rewritten journal file if it lacks only the records added during the rewrite."""
        return self._rewrite if self._rewrite is not None and self._rewrite.is_written else None

    def begin_rewrite(self) -> JournalRewrite:
        """Begins a new file with the entries in memory, sealed with the current key. Ends an older rewrite.

        Call its `write` in any thread, while the journal stays in use; then `finish_rewrite`, or
        `abandon_rewrite` if that failed.
        """
        if self._written_rewrite is not None:
            self._written_rewrite.discard()
        self._may_shrink = False
        beginning = _encode_record(_RECORD_TERM, _NUMBER.pack(self.term), (self.vote or "").encode())
        end = _encode_record(_RECORD_COMMIT, _NUMBER.pack(self.commit_index))
        self._rewrite = JournalRewrite(self._path, self._keys, beginning, self._entries.copy(), end)
        return self._rewrite

    def finish_rewrite(self, rewrite: JournalRewrite) -> None:
        """Makes the next sync put the new file in the journal's place, unless a newer rewrite has begun."""
        if rewrite is self._rewrite:
            rewrite.is_written = True
        else:
            rewrite.discard()

    def abandon_rewrite(self, rewrite: JournalRewrite) -> None:
        """Discards a new file that could not be written. The journal's file stays as it is."""
        rewrite.discard()
        if rewrite is self._rewrite:
            self._rewrite = None
            self._may_shrink = True

    def _try_switch(self) -> bool:
        """Switches to the rewritten file, if one is ready, and returns whether it did.

        If that file cannot be completed, the old one is still good.
        """
        rewrite = self._written_rewrite
        if rewrite is None:
            return False
        try:
            rewrite.complete()
        except OSError as error:
            log.warning(
                "cannot complete the rewritten journal, keeping the old one",
                path=str(self._path),
                error=str(error),
            )
            self.abandon_rewrite(rewrite)
            return False
        self._switch(rewrite)
        return True

    def _switch(self, rewrite: JournalRewrite) -> None:
        """Replaces the journal's file with the rewritten one, and continues in that."""
        old = self._fd
        self._fd, self._seal, self._sequence = rewrite.commit(), rewrite.seal, rewrite.sequence
        self._end = self._file_bytes = os.fstat(self._fd).st_size
        self._rewrite = None
        os.close(old)

    def add(self, command: bytes, idx: int, term: int) -> None:
        if self._entries and idx != self._entries[-1][1] + 1:
            raise ValueError(f"entry {idx} does not follow entry {self._entries[-1][1]}")
        self._entries.append((command, idx, term))
        self._queue_record(_RECORD_ENTRY, _ENTRY.pack(idx, term), command)

    def clear(self) -> None:
        self._entries.clear()
        self._must_rewrite = True

    def truncate_from(self, index: int) -> None:
        """Drops the entry at `index`, which must be there, and all later ones."""
        del self._entries[index - self._entries[0][1] :]
        self._queue_record(_RECORD_TRUNCATE, _NUMBER.pack(index))

    def forget_before(self, index: int) -> None:
        """Drops the entries before `index`: they are in a snapshot.

        The file keeps them until it is rewritten.
        """
        if index > self._entries[0][1]:
            del self._entries[: index - self._entries[0][1]]
            self._may_shrink = True

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802 - PySyncObj calls it
        if (term, vote) == (self.term, self.vote):
            return
        self.term, self.vote = term, vote
        self.term_pending = True
        self._queue_record(_RECORD_TERM, _NUMBER.pack(term), (vote or "").encode())

    def note_commit(self) -> None:
        """Queues the commit index for the next sync, so that a restart can apply entries without a leader."""
        if self.commit_index != self._commit_noted:
            self._commit_noted = self.commit_index
            self._queue_record(_RECORD_COMMIT, _NUMBER.pack(self.commit_index))

    def _queue_record(self, kind: int, *parts: bytes) -> None:
        record = _encode_record(kind, *parts)
        self._pending.append(record)
        if self._rewrite is not None:
            self._rewrite.since.append(record)

    def _append_durably(self, frame: list[bytes]) -> None:
        end = self._end + sum(map(len, frame))
        try:
            position = self._end
            for part in frame:
                pwrite_all(self._fd, part, position)
                position += len(part)
            if end > self._file_bytes:
                self._preallocate(end)
            os.fdatasync(self._fd)
        except OSError:
            # After a failed sync the frame may be readable, but not on disk: a restart must not find it.
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, self._end)
            raise
        self._end = end

    def _preallocate(self, end: int) -> None:
        """Pads the file with zeros to a multiple of AHEAD_BYTES, unless the disk lacks the space."""
        self._file_bytes = end
        zeros = AHEAD_BYTES - end % AHEAD_BYTES
        try:
            pwrite_all(self._fd, bytes(zeros), end)
        except OSError:
            os.ftruncate(self._fd, end)
        else:
            self._file_bytes += zeros

    def _load(self) -> None:
        self._seal = FileSeal.read(
            os.pread(self._fd, HEADER_BYTES, 0), FILE_MAGIC, self._keys, self._path, JournalCorrupt
        )
        position, size = HEADER_BYTES, os.fstat(self._fd).st_size
        while position < size and (sealed := self._read_frame(position, size)) is not None:
            self._replay(self._decrypt_frame(sealed, position), position)
            position += _FRAME.size + len(sealed)
        self._end, self._file_bytes = position, size
        if position < size:
            self._check_tail(position, size)

    def _check_watermark(self) -> None:
        """Raises JournalCorrupt if the file ends before the position that was recorded as synced."""
        mark = self._watermark.read() if self._watermark is not None else None
        if mark is not None and mark.file_id == self._file_id and mark.synced_bytes > self._end:
            raise JournalCorrupt(
                f"{self._path} has lost writes that this manager had acknowledged: it is readable up to "
                f"entry {self._last_index} ({self._end} bytes), but was synced up to entry {mark.last_index} "
                f"({mark.synced_bytes} bytes)",
                self._end,
            )

    def _clean_up(self) -> None:
        """Removes temporary files, moves a torn last write to a file of its own, and syncs the journal."""
        remove_leftovers(self._path)
        if self.unfinished_bytes:
            # The watermark may be behind, so that these were acknowledged all the same.
            saved_path = self._path.with_name(f"{self._path.name}.removed-{time.time_ns()}")
            replace_file(saved_path, [_pread_all(self._fd, self.unfinished_bytes, self._end).rstrip(b"\0")])
            log.warning(
                "removed an unfinished write",
                path=str(self._path),
                offset=self._end,
                last_entry=self._last_index,
                saved_to=str(saved_path),
            )
            os.ftruncate(self._fd, self._end)
            self._file_bytes = self._end
        # What a killed process wrote but did not sync was just read too, from the page cache.
        os.fsync(self._fd)
        self._write_watermark()

    def _read_frame(self, position: int, size: int) -> bytes | None:
        """The frame's sealed records, or None when there is no valid frame at `position`."""
        header = os.pread(self._fd, _FRAME.size, position)
        if len(header) < _FRAME.size:
            return None
        magic, crc, length, sequence = _FRAME.unpack(header)
        start = position + _FRAME.size
        if magic != _FRAME_MAGIC or start + length > size:
            return None
        sealed = _pread_all(self._fd, length, start)
        if zlib.crc32(sealed, zlib.crc32(_CRC_PART.pack(length, sequence))) != crc:
            return None
        if sequence != self._sequence + 1:
            raise JournalCorrupt(
                f"{self._path}: frame {sequence} at offset {position} follows {self._sequence}", position
            )
        self._sequence = sequence
        return sealed

    def _decrypt_frame(self, sealed: bytes, position: int) -> bytes:
        pieces = []
        starts = range(0, len(sealed), _SEALED_PIECE_BYTES)
        try:
            for number, start in enumerate(starts):
                piece_label = _PLACE.pack(self._sequence, number, number == len(starts) - 1)
                pieces.append(self._seal.open(sealed[start : start + _SEALED_PIECE_BYTES], piece_label))
        except SealBroken as error:
            raise JournalCorrupt(
                f"{self._path}: the frame at offset {position} cannot be opened: {error.message}", position
            ) from None
        return b"".join(pieces)

    def _check_tail(self, position: int, size: int) -> None:
        """Records a torn write after the last readable frame. Raises JournalCorrupt if a frame follows it."""
        tail = _pread_all(self._fd, size - position, position)
        if tail.count(0) == len(tail):
            return
        marker = _FRAME_MAGIC.to_bytes(4, "little")
        behind = tail.find(marker, 1)
        while behind != -1:
            if self._is_valid_frame(position + behind, size):
                raise JournalCorrupt(
                    f"{self._path} is damaged at offset {position} with intact data behind it", position
                )
            behind = tail.find(marker, behind + 1)
        self.unfinished_bytes = size - position

    def _is_valid_frame(self, position: int, size: int) -> bool:
        before = self._sequence
        try:
            return self._read_frame(position, size) is not None
        except JournalCorrupt:
            return True
        finally:
            self._sequence = before

    def _replay(self, payload: bytes, position: int) -> None:
        """Applies the records of one frame to the state in memory. Raises JournalCorrupt."""
        try:
            for kind, body in _decode_records(payload):
                self._replay_record(kind, body)
        except (struct.error, ValueError, UnicodeDecodeError) as error:
            raise JournalCorrupt(
                f"{self._path}: bad record in the frame at offset {position}: {error}", position
            ) from error

    def _replay_record(self, kind: int, body: bytes) -> None:
        if kind == _RECORD_ENTRY:
            index, term = _ENTRY.unpack_from(body)
            if self._entries and index != self._entries[-1][1] + 1:
                raise ValueError(f"entry {index} follows entry {self._entries[-1][1]}")
            self._entries.append((body[_ENTRY.size :], index, term))
        elif kind == _RECORD_TRUNCATE:
            (index,) = _NUMBER.unpack(body)
            if not self._entries or not self._entries[0][1] <= index <= self._entries[-1][1]:
                raise ValueError(f"truncation to {index} outside of the log")
            del self._entries[index - self._entries[0][1] :]
        elif kind == _RECORD_TERM:
            (self.term,) = _NUMBER.unpack_from(body)
            self.vote = body[_NUMBER.size :].decode() or None
        elif kind == _RECORD_COMMIT:
            (self.commit_index,) = _NUMBER.unpack(body)
        else:
            raise ValueError(f"record of unknown kind {kind}")


class JournalRewrite:
    """A new journal file, written beside the one in use. Its methods raise OSError."""

    def __init__(self, path: Path, keys: KeyRing, beginning: bytes, entries: list[Entry], end: bytes) -> None:
        self.seal = FileSeal.new(FILE_MAGIC, keys.current)
        self.sequence = 0
        self._beginning, self._entries, self._end = beginning, entries, end
        self._path = path
        self._file: AtomicFile | None = None
        self.is_written = False
        self.since: list[bytes] = []
        """Records that the journal got since this rewrite began."""

    def write(self) -> None:
        """Writes and syncs the new file, beside the one in use."""
        self._file = AtomicFile(self._path)
        self._file.write(self.seal.header())
        payload: list[bytes] = []
        size = 0
        for record in self._records():
            payload.append(record)
            size += len(record)
            if size >= REWRITE_FRAME_BYTES:
                self._write_frame(payload)
                yield_gil()
                payload, size = [], 0
        self._write_frame(payload)
        self._write_frame([])
        self._file.sync()
        self._entries = []

    def complete(self) -> None:
        """Appends and syncs the records added since the rewrite began. Does not replace the old file."""
        if self.since:
            self._write_frame(self.since)
            assert self._file is not None
            self._file.sync()

    def commit(self) -> int:
        """Replaces the journal's file with the new one, and returns a descriptor of it."""
        assert self._file is not None
        descriptor = self._file.descriptor()
        try:
            self._file.commit()
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def discard(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.discard()

    def _records(self) -> Iterable[bytes]:
        """Yields the encoded records of the new file: term and vote, entries, commit index."""
        yield self._beginning
        for command, index, term in self._entries:
            yield _encode_record(_RECORD_ENTRY, _ENTRY.pack(index, term), command)
        yield self._end

    def _write_frame(self, payload: list[bytes]) -> None:
        assert self._file is not None
        self.sequence += 1
        for part in _encode_frame(self.seal, self.sequence, b"".join(payload)):
            self._file.write(part)


def _encode_record(kind: int, *parts: bytes) -> bytes:
    return b"".join((_RECORD.pack(kind, sum(map(len, parts))), *parts))


def _decode_records(payload: bytes) -> Iterator[tuple[int, bytes]]:
    position = 0
    while position < len(payload):
        kind, length = _RECORD.unpack_from(payload, position)
        position += _RECORD.size
        if position + length > len(payload):
            raise ValueError("record reaches beyond its frame")
        yield kind, payload[position : position + length]
        position += length


def _encode_frame(seal: FileSeal, sequence: int, payload: bytes) -> list[bytes]:
    """Returns a sealed frame in parts, to be written in order; a small frame is a single part."""
    starts = range(0, len(payload), PIECE_BYTES)
    sealed = [
        seal.seal(
            payload[start : start + PIECE_BYTES], _PLACE.pack(sequence, number, number == len(starts) - 1)
        )
        for number, start in enumerate(starts)
    ]
    length = sum(map(len, sealed))
    crc = zlib.crc32(_CRC_PART.pack(length, sequence))
    for piece in sealed:
        crc = zlib.crc32(piece, crc)
    header = _FRAME.pack(_FRAME_MAGIC, crc, length, sequence)
    return [header + b"".join(sealed)] if len(sealed) <= 1 else [header, *sealed]


def _pread_all(fd: int, size: int, position: int) -> bytes:
    """Reads `size` bytes at `position`, or up to the end of the file. One pread gives at most 2 GiB."""
    parts = []
    while size and (part := os.pread(fd, min(size, PIECE_BYTES), position)):
        parts.append(part)
        position += len(part)
        size -= len(part)
    return b"".join(parts)
