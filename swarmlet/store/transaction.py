"""A transaction while it is being made: what was read, and the changes so far.

`Store.update` and `Store.batch` make one per attempt and hand it to the caller's
function; nothing here commits, waits or changes the tables.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, NotFound
from swarmlet.store.authors import current_author
from swarmlet.store.tables import KINDS, SlotKey, StoredObject, Tables, copy_of, kind_of, slot_key, unwrap

CHANGES_MAX = 48
"""Changes in one transaction: each keeps the event loop busy for some 100 µs, on every manager."""
TRANSACTION_BYTES_MAX = 1_500_000
"""Size of one encoded transaction (SwarmKit's MaxTransactionBytes)."""

type _Key = tuple[type[Any], str]
type Unit = Callable[["Transaction"], None]
"""One part of a batch, committed whole or not at all."""


class Transaction:
    """Reads the state and collects changes. Made by `Store.update`, never kept.

    `view` is the state before this transaction; `get` sees its own changes too. `bytes_max` is the
    largest size that `Store.update` accepts: raise it to write more at once.
    """

    def __init__(self, tables: Tables, ids: Callable[[], str]) -> None:
        self.view = tables
        self.new_id = ids
        self._changes: dict[_Key, pb.StoreChange] = {}
        self._sizes: dict[_Key, int] = {}
        self._authors: dict[_Key, pb.Author] = {}
        self.size_bytes = 0
        self.bytes_max = TRANSACTION_BYTES_MAX
        self._new_in_slot: Counter[SlotKey] = Counter()
        # What the running unit of a batch replaced, to put it back.
        self._undo: list[tuple[_Key, pb.StoreChange | None]] = []

    def get[T: StoredObject](self, kind: type[T], object_id: str) -> T | None:
        """The object with the changes of this transaction so far; None if there is none."""
        change = self._changes.get((kind, object_id))
        if change is not None:
            return None if change.kind == pb.CHANGE_KIND_DELETE else cast(T, unwrap(change.object))
        return self.view.table_of(kind).get(object_id)

    def create[T: StoredObject](self, value: T) -> None:
        """Adds an object; its id must be set and new. Raises AlreadyExists for a taken name or id."""
        if not value.id:
            raise ValueError(f"a {kind_of(value)} without an id")
        if self.get(type(value), value.id) is not None:
            raise AlreadyExists(f"{kind_of(value)} {value.id} already exists")
        self._check_name(value)
        deleted = self._changes.get((type(value), value.id))
        if deleted is None:
            self._record(pb.CHANGE_KIND_CREATE, value, expected_version=0)
        else:
            # Deleted and made again within one transaction: replaced.
            self._record(pb.CHANGE_KIND_UPDATE, value, expected_version=deleted.expected_version)

    def update[T: StoredObject](self, value: T) -> None:
        """Replaces an object; `value.version` must be the one that was read.

        Raises NotFound, Conflict when it changed since, AlreadyExists for a taken name.
        """
        key = type(value), value.id
        current = self.get(*key)
        if current is None:
            raise NotFound(f"{kind_of(value)} {value.id} not found")
        if current.version.index != value.version.index:
            raise Conflict("update out of sequence")
        self._check_name(value)
        pending = self._changes.get(key)
        if pending is None:
            self._record(pb.CHANGE_KIND_UPDATE, value, expected_version=value.version.index)
        else:
            self._record(pending.kind, value, expected_version=pending.expected_version)

    @contextmanager
    def edit[T: StoredObject](self, value: T) -> Iterator[T]:
        """Yields a copy of the object to change, and passes it to `update` when the block ends.

        Nothing is written when the block raises.
        """
        changed = copy_of(value)
        yield changed
        self.update(changed)

    def delete[T: StoredObject](self, kind: type[T], object_id: str) -> None:
        """Removes an object as it is now. Raises NotFound."""
        current = self.get(kind, object_id)
        if current is None:
            raise NotFound(f"{KINDS[kind]} {object_id} not found")
        pending = self._changes.get((kind, object_id))
        if pending is not None and pending.kind == pb.CHANGE_KIND_CREATE:
            self._set((kind, object_id), None)
            return
        expected_version = current.version.index if pending is None else pending.expected_version
        self._record(pb.CHANGE_KIND_DELETE, kind(id=object_id), expected_version=expected_version)

    def fills(self, slot: SlotKey) -> bool:
        """Whether this transaction creates a task in the slot."""
        return self._new_in_slot.get(slot, 0) > 0

    @property
    def changes(self) -> list[pb.StoreChange]:
        return list(self._changes.values())

    def author_of(self, value: StoredObject) -> pb.Author:
        """Who made this transaction's last change of the object; see `authors`."""
        return self._authors[type(value), value.id]

    def try_unit(self, unit: Unit) -> bool:
        """Runs a unit of a batch; False, with nothing changed, when it no longer fits this transaction."""
        if len(self._changes) >= CHANGES_MAX:
            return False
        self._undo.clear()
        is_first = not self._changes
        try:
            unit(self)
        except Conflict, NotFound, AlreadyExists:
            self._roll_back()
            return True
        fits = len(self._changes) <= CHANGES_MAX and self.size_bytes <= TRANSACTION_BYTES_MAX
        if not fits and not is_first:
            self._roll_back()
            return False
        return True

    def _roll_back(self) -> None:
        """Undoes the changes of the current unit."""
        for key, change in reversed(list(self._undo)):
            self._set(key, change)

    def _check_name[T: StoredObject](self, value: T) -> None:
        """Raises AlreadyExists when, as this transaction leaves things, another object has the name."""
        kind = type(value)
        table = self.view.table_of(kind)
        name = table.unique_name(value)
        if not name:
            return
        holder = table.by_name(name)
        if holder is not None and holder.id != value.id and (kind, holder.id) not in self._changes:
            raise table.name_taken(name)
        for (other_kind, other_id), change in self._changes.items():
            if other_kind is not kind or other_id == value.id or change.kind == pb.CHANGE_KIND_DELETE:
                continue
            if table.unique_name(cast(T, unwrap(change.object))) == name:
                raise table.name_taken(name)

    def _record(self, kind: pb.ChangeKind.ValueType, value: StoredObject, expected_version: int) -> None:
        """Adds a pending change of the object, with the current author."""
        change = pb.StoreChange(kind=kind, expected_version=expected_version)
        getattr(change.object, kind_of(value)).CopyFrom(value)
        key = type(value), value.id
        self._set(key, change)
        self._authors[key] = current_author()

    def _set(self, key: _Key, change: pb.StoreChange | None) -> None:
        """Sets or drops an object's pending change, and updates the undo log, size and slot counts."""
        before = self._changes.get(key)
        self._undo.append((key, before))
        if key[0] is pb.Task:
            self._count_slot(before, -1)
            self._count_slot(change, 1)
        self.size_bytes -= self._sizes.pop(key, 0)
        if change is None:
            self._changes.pop(key, None)
        else:
            self._changes[key] = change
            self._sizes[key] = change.ByteSize()
            self.size_bytes += self._sizes[key]

    def _count_slot(self, change: pb.StoreChange | None, sign: int) -> None:
        """Adds `sign` to the slot's count of new tasks, if the change creates a task."""
        if change is not None and change.kind == pb.CHANGE_KIND_CREATE:
            self._new_in_slot[slot_key(change.object.task)] += sign
