"""Writes and reads the store's state as bytes, in steps of a few milliseconds at most.

The bytes are those of one `StoreSnapshot`. Protobuf joins repeated fields, so it may be written as many small
ones, and read field by field.
"""

from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from itertools import chain

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.features import require_level
from swarmlet.store.tables import StoredObject, Tables, unwrap, wrap

PART_BYTES = 32 << 10
FREED_AT_ONCE = 500
RECORD_BYTES_MAX = 64 << 20
_OBJECT_TAG = pb.StoreSnapshot.OBJECTS_FIELD_NUMBER << 3 | 2
_OPERATION_TAG = pb.StoreSnapshot.OPERATIONS_FIELD_NUMBER << 3 | 2
_RECORD_TAG = pb.StoreSnapshot.RECORDS_FIELD_NUMBER << 3 | 2
_REVISION_TAG = pb.StoreSnapshot.REVISIONS_FIELD_NUMBER << 3 | 2
_TAGS = (_OBJECT_TAG, _OPERATION_TAG, _RECORD_TAG, _REVISION_TAG)
_VARINT_BYTES_MAX = 10


def encoded_state(
    objects: Iterable[StoredObject],
    operations: Iterable[tuple[str, int]],
    history: Iterable[pb.StoreSnapshot] = (),
) -> Iterator[bytes]:
    """Yields the encoded state in parts of about PART_BYTES, which only a single large object exceeds."""
    records: list[bytes] = []
    size = 0
    entries = (entry.SerializeToString(deterministic=True) for entry in history)
    for record in chain(_encode_records(objects, operations), entries):
        records.append(record)
        size += len(record)
        if size >= PART_BYTES:
            yield b"".join(records)
            records, size = [], 0
    if records:
        yield b"".join(records)


def _encode_records(
    objects: Iterable[StoredObject], operations: Iterable[tuple[str, int]]
) -> Iterator[bytes]:
    for value in objects:
        yield pb.StoreSnapshot(objects=[wrap(value)]).SerializeToString(deterministic=True)
    for operation_id, index in operations:
        operation = pb.AppliedOperation(operation_id=operation_id, index=index)
        yield pb.StoreSnapshot(operations=[operation]).SerializeToString()


class Restoring:
    """Tables that are built beside those in use. Implements `consensus.Restoring`.

    `install_state` exchanges their contents for those in use; `feature_level` is the highest this manager
    accepts.
    """

    def __init__(self, install_state: Callable[[Tables, dict[str, int]], None], feature_level: int) -> None:
        self._install = install_state
        self._feature_level = feature_level
        self._tables = Tables()
        self._operations: dict[str, int] = {}
        self._unread = b""

    def feed(self, data: bytes) -> None:
        """Decodes the next part of a snapshot.

        Raises ValueError if this is no snapshot of this version, VersionTooOld if it needs a newer one.
        """
        data = self._unread + data if self._unread else data
        position = 0
        while (record := _next_record(data, position)) is not None:
            tag, start, end = record
            self._load_record(tag, data[start:end])
            position = end
        self._unread = data[position:]

    def finish(self) -> None:
        """Installs the decoded state.

        Raises ValueError, with nothing changed, if the last object is incomplete.
        """
        if self._unread:
            raise ValueError("not a snapshot of the store: it ends within an object")
        self._install(self._tables, self._operations)

    def free_some(self) -> bool:
        """Frees a batch of objects of the discarded tables. Returns False when none is left."""
        return any(table.forget_some(FREED_AT_ONCE) for table in self._tables.all_tables())

    def _load_record(self, tag: int, record: bytes) -> None:
        try:
            if tag == _OBJECT_TAG:
                # A message that was parsed takes twice the memory of its copy.
                value = deepcopy(unwrap(pb.StoreObject.FromString(record)))
                if isinstance(value, pb.Cluster):
                    # The cluster comes first, so this fails before any object that this version may not know.
                    require_level(value.feature_level, self._feature_level)
                self._tables.table_for(value).put(value)
            elif tag == _OPERATION_TAG:
                operation = pb.AppliedOperation.FromString(record)
                self._operations[operation.operation_id] = operation.index
            elif tag == _RECORD_TAG:
                self._tables.history.add_record(pb.AuditRecord.FromString(record))
            elif tag == _REVISION_TAG:
                self._tables.history.add_revision(pb.ServiceRevision.FromString(record))
            else:
                raise ValueError(f"not a snapshot of the store of this version: field {tag >> 3}")
        except DecodeError as error:
            raise ValueError(f"not a snapshot of the store: {error}") from error


def _next_record(data: bytes, position: int) -> tuple[int, int, int] | None:
    """Returns tag, start and end of the record at `position`; None if `data` does not hold all of it."""
    if position + 2 > len(data):
        return None
    tag = data[position]
    if tag not in _TAGS:
        raise ValueError(f"not a snapshot of the store of this version: byte {tag}")
    length = shift = 0
    for start in range(position + 1, min(len(data), position + 1 + _VARINT_BYTES_MAX)):
        byte = data[start]
        length |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    else:
        if len(data) - position > _VARINT_BYTES_MAX:
            raise ValueError("not a snapshot of the store: the length of an object is too long")
        return None
    if length > RECORD_BYTES_MAX:
        raise ValueError(f"not a snapshot of the store: an object of {length} bytes")
    end = start + 1 + length
    return (tag, start + 1, end) if end <= len(data) else None
