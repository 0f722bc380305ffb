"""The snapshot file: the state machine's state, the members, and the last log entry that it covers.

The wire format is `magic, header length u32, header, state, SHA-256 of everything before`. On disk the same
bytes are stored in sealed pieces of one MiB (the last is shorter), each after its CRC (see `encryption`):
every manager seals with its own key. The file is replaced atomically, so there is always one whole snapshot
or none. Nothing in here holds more than a few pieces in memory.
"""

import hashlib
import os
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Protocol

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.ca.keyring import OVERHEAD_BYTES, KeyRing, SealBroken
from swarmlet.raft.encryption import HEADER_BYTES, PIECE_BYTES, FileSeal
from swarmlet.util.files import YIELD_BYTES, AtomicFile, remove_leftovers, yield_gil

FILE_MAGIC = b"SWSNAP\x00\x02"
STREAM_MAGIC = b"SWSTRM\x00\x01"
FORMAT = 1
HEADER_BYTES_MAX = 1 << 20
_LENGTH = struct.Struct("<I")
_CRC = struct.Struct("<I")
_PLACE = struct.Struct("<Q?")
_DIGEST_BYTES = 32
_SLOT_BYTES = _CRC.size + OVERHEAD_BYTES + PIECE_BYTES


class SnapshotCorrupt(SwarmletError):
    """The snapshot file is damaged; the manager must not take part in Raft with it."""


@dataclass(frozen=True)
class Snapshot:
    """A snapshot's metadata. The encoded state is never in memory as a whole."""

    last_index: int
    last_term: int
    members: Sequence[pb.RaftMember]
    generation: int = 0
    """How often the group was re-created from one manager."""


def encoded(snapshot: Snapshot, state: Iterable[bytes]) -> Iterator[bytes]:
    """Yields a snapshot in the wire format, in parts about as large as those of `state`."""
    header = pb.SnapshotHeader(
        format=FORMAT,
        last_index=snapshot.last_index,
        last_term=snapshot.last_term,
        members=snapshot.members,
        generation=snapshot.generation,
    ).SerializeToString()
    digest = hashlib.sha256()
    beginning = b"".join((STREAM_MAGIC, _LENGTH.pack(len(header)), header))
    digest.update(beginning)
    yield beginning
    for part in state:
        digest.update(part)
        yield part
    yield digest.digest()


def decoded(parts: Iterable[bytes], source: str) -> tuple[Snapshot, Iterator[bytes]]:
    """Parses the wire format. Returns the snapshot's metadata, and its state in parts.

    The state is valid only if the iterator comes to its end without raising
    SnapshotCorrupt, which names `source`.
    """
    stream = iter(parts)
    start = len(STREAM_MAGIC) + _LENGTH.size
    buffer = _take(stream, b"", start)
    if len(buffer) < start or buffer[: len(STREAM_MAGIC)] != STREAM_MAGIC:
        raise SnapshotCorrupt(f"{source} is not a snapshot of this version")
    (header_bytes,) = _LENGTH.unpack_from(buffer, len(STREAM_MAGIC))
    if header_bytes > HEADER_BYTES_MAX:
        raise SnapshotCorrupt(f"{source} has an unreadable header")
    buffer = _take(stream, buffer, start + header_bytes)
    if len(buffer) < start + header_bytes:
        raise SnapshotCorrupt(f"{source} ends within its header")
    try:
        header = pb.SnapshotHeader.FromString(buffer[start : start + header_bytes])
    except DecodeError as error:
        raise SnapshotCorrupt(f"{source} has an unreadable header") from error
    if header.format != FORMAT:
        raise SnapshotCorrupt(f"{source} has format {header.format}; this version reads format {FORMAT}")
    digest = hashlib.sha256(buffer[: start + header_bytes])
    snapshot = Snapshot(header.last_index, header.last_term, list(header.members), header.generation)
    return snapshot, _verified(stream, buffer[start + header_bytes :], digest, source)


def _take(stream: Iterator[bytes], buffer: bytes, size: int) -> bytes:
    """Extends `buffer` from `stream` to at least `size` bytes, or by all that is left."""
    while len(buffer) < size:
        part = next(stream, None)
        if part is None:
            break
        buffer += part
    return buffer


def _verified(stream: Iterator[bytes], held: bytes, digest: hashlib._Hash, source: str) -> Iterator[bytes]:
    """Yields the stream without its trailing digest, then verifies that. Raises SnapshotCorrupt."""
    for part in chain([b""], stream):
        held += part
        if len(held) > _DIGEST_BYTES:
            state, held = held[:-_DIGEST_BYTES], held[-_DIGEST_BYTES:]
            digest.update(state)
            yield state
    if held != digest.digest():
        raise SnapshotCorrupt(f"{source} is damaged: its checksum does not match")


class SnapshotSource(Protocol):
    """A snapshot that can be read even after a newer one has replaced it. One thread at a time."""

    @property
    def snapshot(self) -> Snapshot: ...

    @property
    def size(self) -> int:
        """The snapshot's size in bytes, in the wire format."""

    def read(self, offset: int, size: int) -> bytes:
        """Returns between one and `size` bytes from `offset` on. Raises SnapshotCorrupt or OSError."""

    def state(self) -> Iterator[bytes]:
        """Yields the encoded state in parts. Raises SnapshotCorrupt, at the latest at its end, or OSError."""


class SnapshotReader:
    """Implements SnapshotSource over a file, which is closed when the reader is garbage-collected."""

    def __init__(self, fd: int, path: Path, keys: KeyRing) -> None:
        """Takes over `fd`. Raises SnapshotCorrupt, SealBroken or OSError."""
        self._fd = fd
        self._path = path
        self._cached: tuple[int, bytes] = (-1, b"")
        self.file_bytes = os.fstat(fd).st_size
        header = os.pread(fd, HEADER_BYTES, 0)
        self.seal = FileSeal.read(header, FILE_MAGIC, keys, path, SnapshotCorrupt)
        sealed = self.file_bytes - HEADER_BYTES
        self._count = max(1, -(-sealed // _SLOT_BYTES))
        self.size = sealed - self._count * (_CRC.size + OVERHEAD_BYTES)
        self.snapshot, _ = decoded(self.pieces(), str(path))

    def __del__(self) -> None:
        os.close(self._fd)

    def read(self, offset: int, size: int) -> bytes:
        number, start = divmod(offset, PIECE_BYTES)
        return self._piece(number)[start : start + size]

    def pieces(self) -> Iterator[bytes]:
        """Yields the decrypted pieces of the file, which make up the wire format."""
        for number in range(self._count):
            yield self._piece(number)

    def state(self) -> Iterator[bytes]:
        return decoded(self.pieces(), str(self._path))[1]

    def _piece(self, number: int) -> bytes:
        """Reads, verifies and decrypts one piece. The last one read is cached."""
        if self._cached[0] == number:
            return self._cached[1]
        slot = os.pread(self._fd, _SLOT_BYTES, HEADER_BYTES + number * _SLOT_BYTES)
        sealed = slot[_CRC.size :]
        if len(slot) < _CRC.size or zlib.crc32(sealed) != _CRC.unpack_from(slot)[0]:
            raise SnapshotCorrupt(f"{self._path} is damaged: the checksum of part {number} does not match")
        try:
            piece = self.seal.open(sealed, _PLACE.pack(number, number == self._count - 1))
        except SealBroken as error:
            raise SnapshotCorrupt(f"{self._path} is damaged in part {number}: {error.message}") from None
        self._cached = (number, piece)
        return piece


class SnapshotWriter:
    """Writes a snapshot to a temporary file, until it is committed. Blocking; one thread at a time."""

    def __init__(self, path: Path, keys: KeyRing) -> None:
        """Creates the temporary file that will replace `path`. Raises OSError, as every method does."""
        self._path = path
        self._file = AtomicFile(path)
        self.seal = FileSeal.new(FILE_MAGIC, keys.current)
        self._buffer = bytearray()
        self._number = 0
        self._bytes_since_yield = 0
        self._file.write(self.seal.header())

    def write(self, data: bytes) -> None:
        self._bytes_since_yield += len(data)
        if self._bytes_since_yield >= YIELD_BYTES:
            self._bytes_since_yield = 0
            yield_gil()
        self._buffer += data
        # One byte is held back: which piece is the last must be known when it is sealed.
        while len(self._buffer) > PIECE_BYTES:
            self._write_piece(bytes(self._buffer[:PIECE_BYTES]), is_last=False)
            del self._buffer[:PIECE_BYTES]

    def finish(self) -> None:
        """Writes the last piece and syncs the temporary file, without committing it."""
        self._write_piece(bytes(self._buffer), is_last=True)
        self._buffer.clear()
        self._file.sync()

    def reader(self) -> SnapshotReader:
        """Opens the finished file for reading. Raises SnapshotCorrupt."""
        return SnapshotReader(self._file.descriptor(), self._path, KeyRing(self.seal.key))

    def commit(self) -> None:
        """Replaces the old snapshot with this one. Durable on return."""
        self._file.commit()

    def discard(self) -> None:
        """Removes the new file, unless it was committed. Safe to call again."""
        self._file.discard()

    def _write_piece(self, piece: bytes, *, is_last: bool) -> None:
        sealed = self.seal.seal(piece, _PLACE.pack(self._number, is_last))
        self._file.write(_CRC.pack(zlib.crc32(sealed)) + sealed)
        self._number += 1


class SnapshotFile:
    """Where this manager keeps its snapshot. Blocking: called from a thread."""

    def __init__(self, path: Path, keys: KeyRing) -> None:
        self._path = path
        self._keys = keys

    def open(self) -> SnapshotReader | None:
        """Opens the current snapshot, if there is one. Raises SnapshotCorrupt, SealBroken or OSError."""
        try:
            fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        return SnapshotReader(fd, self._path, self._keys)

    def load(self) -> Snapshot | None:
        """Verifies the whole snapshot and returns its metadata; None if there is no snapshot.

        Raises SnapshotCorrupt, SealBroken or OSError.
        """
        reader = self.open()
        if reader is None:
            return None
        for _ in reader.state():
            pass
        return reader.snapshot

    def create(self) -> SnapshotWriter:
        return SnapshotWriter(self._path, self._keys)

    def write(self, snapshot: Snapshot, state: Iterable[bytes]) -> None:
        """Replaces the snapshot. Durable on return. Raises OSError; the old snapshot is then still there."""
        self._write(encoded(snapshot, state))

    def keep(self, writer: SnapshotWriter) -> None:
        """Makes a finished file the snapshot, sealed with the current key. Raises OSError."""
        if writer.seal.key.id == self._keys.current.id:
            writer.commit()
            return
        try:
            self._write(writer.reader().pieces())
        finally:
            writer.discard()

    def reseal(self) -> None:
        """Re-encrypts the snapshot with the current key. Raises SnapshotCorrupt, SealBroken or OSError."""
        reader = self.open()
        if reader is not None and reader.seal.key.id != self._keys.current.id:
            self._write(reader.pieces())

    def remove_leftovers(self) -> None:
        remove_leftovers(self._path)

    def _write(self, parts: Iterable[bytes]) -> None:
        writer = self.create()
        try:
            for part in parts:
                writer.write(part)
            writer.finish()
            writer.commit()
        finally:
            writer.discard()
