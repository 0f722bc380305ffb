"""The store: the state machine for Raft, with transactions and watches for other packages.

One event loop, no locks. Between two awaits the tables do not change, so a reader
that does not await sees one consistent state.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any, Protocol

import structlog
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, InvalidArgument, SwarmletError
from swarmlet.api.features import FEATURE_LEVEL, require_level
from swarmlet.api.ids import new_id
from swarmlet.store import volume_differences
from swarmlet.store.authors import acting_as
from swarmlet.store.snapshot import Restoring, encoded_state
from swarmlet.store.tables import REFERENCES, StoredObject, Table, Tables, copy_of, unwrap
from swarmlet.store.time_slicer import TimeSlicer
from swarmlet.store.transaction import CHANGES_MAX, Unit
from swarmlet.store.transaction import Transaction as Transaction  # for callers of `update` and `batch`
from swarmlet.store.watch import ChangeFilter, Listener, ObjectChange, Watcher

OPERATIONS_REMEMBERED = 10_000
"""How many operation ids are kept to recognise a repeated one."""
RETRIES_MAX = 50
"""How often a change is tried while it conflicts; of several that conflict, one succeeds every time."""

log = structlog.get_logger(__name__)


class Proposer(Protocol):
    """What the store needs of `raft.consensus`."""

    async def propose(self, data: bytes) -> object:
        """Commits an entry, and returns what `apply` returned for it on this manager.

        Raises Unavailable or NotLeader (not done) or UnknownOutcome.
        """


@dataclass(slots=True)
class _Write:
    """One change of a committed entry, unpacked once for all checks."""

    kind: pb.ChangeKind.ValueType
    expected_version: int
    table: Table[Any]
    id: str
    value: StoredObject
    old: StoredObject | None
    """The object before the entry."""

    @classmethod
    def of(cls, change: pb.StoreChange, view: Tables) -> _Write:
        volume_differences.expand(change, view)
        value = unwrap(change.object)
        table, object_id = view.table_for(value), value.id
        return cls(change.kind, change.expected_version, table, object_id, value, table.get(object_id))


class Store:
    """The cluster's state on this manager."""

    def __init__(
        self, *, now: Callable[[], datetime], rng: random.Random, feature_level: int = FEATURE_LEVEL
    ) -> None:
        """Creates an empty store. `feature_level` is the highest that may be applied here."""
        self._feature_level = feature_level
        self.view = Tables()
        """The state as it is now; do not hold a result across an await."""
        self._operations: dict[str, int] = {}
        self._listeners: dict[Listener, None] = {}
        self._proposer: Proposer | None = None
        self._now = now
        self._rng = rng
        self.annotate: Callable[[Transaction, pb.Transaction], None] = lambda _transaction, _entry: None
        """Adds to a transaction's log entry its history and its fence, or refuses it. Set by `control`."""
        self.applied_index = 0
        self.time_slicer = TimeSlicer()
        """For long computations on this state."""
        self.transactions = 0
        """How many transactions were committed for callers on this manager."""
        self.conflicts = 0
        """How many transactions were refused because another was committed first. They are retried."""

    def operation_index(self, operation_id: str) -> int | None:
        """The raft index at which an operation was applied, if it was and is remembered."""
        return self._operations.get(operation_id)

    @contextmanager
    def watching(self, wanted: ChangeFilter | None = None) -> Iterator[Watcher]:
        """A watcher of every change from this moment on; read the view first, without an await between."""
        watcher = Watcher(wanted)
        with self.listening(watcher):
            yield watcher

    async def until(self, condition: Callable[[], object], wanted: ChangeFilter | None = None) -> None:
        """Returns once the condition holds. It is checked again after each wanted change."""
        with self.watching(wanted) as watcher:
            while not condition():
                await watcher.changed()

    def listen(self, listener: Listener) -> None:
        """Notifies `listener` of every change, for as long as the store lives."""
        self._listeners[listener] = None

    @contextmanager
    def listening(self, listener: Listener) -> Iterator[None]:
        """Passes all changes to the listener until the block ends."""
        self.listen(listener)
        try:
            yield
        finally:
            del self._listeners[listener]

    def attach(self, proposer: Proposer) -> None:
        """Sets the proposer through which transactions are committed."""
        self._proposer = proposer

    async def update(self, change: Callable[[Transaction], object], *, operation_id: str = "") -> None:
        """Runs `change` and commits what it did, whole or not at all; returns when applied here.

        `change` must not await, and is run again, on newer state, if another change was committed first. If
        it raises, nothing is written, and the exception is passed on. An operation whose `operation_id` was
        applied before is not repeated.

        Raises what the proposer raises, Conflict when other changes were first every time, InvalidArgument
        when the change is larger than the transaction's `bytes_max`.
        """
        conflict: SwarmletError | None = None
        for _ in range(RETRIES_MAX):
            if operation_id in self._operations:
                return
            transaction = self._begin()
            change(transaction)
            if not transaction.changes:
                return
            if transaction.size_bytes > transaction.bytes_max:
                raise InvalidArgument(
                    f"too large: {transaction.size_bytes} bytes, at most {transaction.bytes_max} are allowed"
                )
            try:
                await self._commit(transaction, operation_id)
            except (Conflict, AlreadyExists) as error:
                # If the object is a true duplicate, `change` raises that in its next run.
                conflict = error
            else:
                return
        raise Conflict(f"gave up after {RETRIES_MAX} attempts: {conflict}")

    async def record(self, *, operation_id: str = "") -> None:
        """Commits only the audit record from `annotate`, for a call that changes no object.

        Raises as `update`.
        """
        for _ in range(RETRIES_MAX - 1):
            with suppress(Conflict):
                return await self._commit(self._begin(), operation_id)
        return await self._commit(self._begin(), operation_id)

    async def batch(self, units: Iterable[Unit]) -> int:
        """Commits many independent units in as few transactions as the limits allow.

        A unit is never split; one that is too large by itself goes alone. It may be run
        again, on newer state, so it checks what it relies on; one that raises Conflict,
        NotFound or AlreadyExists is left out. Returns the number of changes committed.

        Raises what the proposer raises, and Conflict when others were faster every time;
        the transactions before that are committed.
        """
        waiting = list(units)
        committed = 0
        start = 0
        while start < len(waiting):
            count, taken = await self._commit_group(waiting, start)
            committed += count
            start += taken
        return committed

    async def _commit_group(self, units: list[Unit], start: int) -> tuple[int, int]:
        """Commits as many units from `start` on as fit; returns (changes committed, units done with)."""
        for attempt in range(RETRIES_MAX):
            # A smaller group after each conflict: it collides with fewer changes of others.
            units_max = max(1, CHANGES_MAX >> attempt) if attempt else len(units)
            group = islice(units, start, start + units_max)
            transaction, taken = await self.time_slicer.run(partial(self._fill_transaction, group))
            if not (changes := transaction.changes):
                return 0, taken
            try:
                await self._commit(transaction, "")
            except (Conflict, AlreadyExists):
                continue
            return len(changes), taken
        raise Conflict(f"gave up after {RETRIES_MAX} attempts: update out of sequence")

    def _fill_transaction(self, units: Iterator[Unit]) -> tuple[Transaction, int]:
        """A transaction with as many units as fit, and how many units these are."""
        transaction = self._begin()
        taken = 0
        for unit in units:
            if not transaction.try_unit(unit):
                break
            taken += 1
        return transaction, taken

    def _begin(self) -> Transaction:
        return Transaction(self.view, lambda: new_id(self._rng))

    async def _commit(self, transaction: Transaction, operation_id: str) -> None:
        """Proposes the transaction to Raft and waits until it is applied. Raises the error if refused."""
        if self._proposer is None:
            raise RuntimeError("the store has no proposer")
        entry = pb.Transaction(operation_id=operation_id or new_id(self._rng), changes=transaction.changes)
        self.annotate(transaction, entry)
        if not entry.changes and not entry.records:
            return
        for change in entry.changes:
            volume_differences.shorten(change, self.view)
        now = self._now()
        entry.time.seconds = int(now.timestamp())
        entry.time.nanos = now.microsecond * 1000
        # Work that applying the entry sets off is not the author's.
        with acting_as(None):
            outcome = await self._proposer.propose(entry.SerializeToString())
        if isinstance(outcome, SwarmletError):
            self.conflicts += isinstance(outcome, Conflict)
            raise outcome
        if isinstance(outcome, Exception):
            raise SwarmletError(
                f"the managers failed to apply the change ({type(outcome).__name__}); see their logs"
            )
        self.transactions += 1

    def apply(self, index: int, data: bytes) -> SwarmletError | None:
        """Applies one committed entry; the result is the same on every manager.

        Returns None, or the error with which the whole transaction was refused. Raises VersionTooOld if this
        version can apply neither this entry nor any after it.
        """
        self.applied_index = index
        transaction = pb.Transaction.FromString(data)
        if transaction.operation_id in self._operations:
            return None
        writes = [_Write.of(change, self.view) for change in transaction.changes]
        try:
            self._check(writes)
        except SwarmletError as error:
            return error
        for write in writes:
            if isinstance(write.value, pb.Cluster):
                require_level(write.value.feature_level, self._feature_level)
        # Changes are kept for their events, and a part of a message would keep all of it in memory.
        time = Timestamp(seconds=transaction.time.seconds, nanos=transaction.time.nanos)
        applied = [self._apply_write(index, time, write) for write in writes]
        self.view.history.apply(index, transaction)
        self._remember(transaction.operation_id, index)
        for listener in self._listeners:
            try:
                listener.offer(applied)
            except Exception:
                # A defect of one must not stop the state machine.
                log.exception("a listener failed and has to start over", listener=type(listener).__name__)
                listener.overflow()
        return None

    def _check(self, writes: list[_Write]) -> None:
        """Raises the error for which the transaction as a whole cannot be applied now."""
        changed: set[tuple[str, str]] = set()
        for write in writes:
            kind, old = write.table.kind, write.old
            if (kind, write.id) in changed:
                raise Conflict(f"{kind} {write.id} is changed twice in one transaction")
            changed.add((kind, write.id))
            if write.kind == pb.CHANGE_KIND_CREATE:
                if old is not None:
                    raise AlreadyExists(f"{kind} {write.id} already exists")
            elif old is None or old.version.index != write.expected_version:
                raise Conflict("update out of sequence")
        self._check_names(writes, changed)
        self._check_references(writes)
        self._check_nodes(writes)

    def _check_names(self, writes: list[_Write], changed: set[tuple[str, str]]) -> None:
        """Raises AlreadyExists unless names are unique after the transaction.

        Within it they may pass from one object to another.
        """
        given: set[tuple[str, str]] = set()
        for write in writes:
            table = write.table
            name = table.unique_name(write.value)
            if write.kind == pb.CHANGE_KIND_DELETE or not name:
                continue
            holder = table.by_name(name)
            is_held = holder is not None and (table.kind, holder.id) not in changed
            if is_held or (table.kind, name) in given:
                raise table.name_taken(name)
            given.add((table.kind, name))

    def _check_references(self, writes: list[_Write]) -> None:
        """Refuses to remove an object that another transaction has just begun to use, and the reverse.

        Both were valid for the state that they read. The second is retried, and then fails with a reason.
        """
        services = self.view.services
        written: dict[str, pb.Service | None] = {}
        removed: dict[str, set[object]] = {kind: set() for kind in REFERENCES}
        present: dict[str, set[object]] = {kind: set() for kind in REFERENCES}
        for write in writes:
            is_deleted = write.kind == pb.CHANGE_KIND_DELETE
            if isinstance(write.value, pb.Service):
                written[write.id] = None if is_deleted else write.value
            elif (kind := write.table.kind) in REFERENCES:
                (removed if is_deleted else present)[kind].add(write.id)
        for kind in REFERENCES:
            for key in removed[kind]:
                if any(user.id not in written for user in services.find(kind, key)):
                    raise Conflict(f"{kind} {key} is in use")
            known = self.view.table_of_kind(kind)
            for service in filter(None, written.values()):
                old = services.get(service.id)
                old_keys = services.keys(kind, old) if old is not None else set()
                for key in services.keys(kind, service) - present[kind] - (old_keys - removed[kind]):
                    if key in removed[kind] or known.get(str(key)) is None:
                        raise Conflict(f"{kind} {key} no longer exists")

    def _check_nodes(self, writes: list[_Write]) -> None:
        """Refuses to assign a task to a node that another transaction has just removed."""
        nodes = self.view.nodes
        added = {write.id for write in writes if write.table is nodes and write.kind != pb.CHANGE_KIND_DELETE}
        for write in writes:
            task, old = write.value, write.old
            if write.kind != pb.CHANGE_KIND_DELETE and isinstance(task, pb.Task) and isinstance(old, pb.Task):
                node_id = task.node_id
                if node_id not in ("", old.node_id) and node_id not in added and nodes.get(node_id) is None:
                    raise Conflict(f"node {node_id} no longer exists")

    def _apply_write(self, index: int, time: Timestamp, write: _Write) -> ObjectChange:
        if write.kind == pb.CHANGE_KIND_DELETE:
            return ObjectChange(write.kind, index, write.table.remove(write.id), None, time)
        # A part of a message would keep the whole message in memory.
        value = copy_of(write.value)
        value.version.index = index
        value.created_at.CopyFrom(time if write.old is None else write.old.created_at)
        value.updated_at.CopyFrom(time)
        write.table.put(value)
        return ObjectChange(write.kind, index, write.old, value, time)

    def _remember(self, operation_id: str, index: int) -> None:
        """Records an applied operation id for deduplication, and evicts the oldest beyond the limit."""
        if not operation_id:
            return
        self._operations[operation_id] = index
        if len(self._operations) > OPERATIONS_REMEMBERED:
            del self._operations[next(iter(self._operations))]

    def snapshot(self) -> Iterator[bytes]:
        """Returns a consistent copy of the state, cheap to take.

        Iterating over it, which may be in a thread, encodes it. The same log gives the same bytes on every
        manager.
        """
        return encoded_state(
            self.view.all_objects(), list(self._operations.items()), self.view.history.snapshot()
        )

    def begin_restore(self, index: int) -> Restoring:
        """Returns the decoder for a snapshot, which replaces the state and then makes watchers start over."""

        def install(tables: Tables, operations: dict[str, int]) -> None:
            self.view.exchange(tables)
            self._operations = operations
            self.applied_index = index
            for listener in self._listeners:
                listener.overflow()

        return Restoring(install, self._feature_level)

    def restore(self, index: int, data: bytes) -> None:
        """Replaces everything by a snapshot, at once. Raises as `Restoring`, with nothing changed."""
        restoring = self.begin_restore(index)
        restoring.feed(data)
        restoring.finish()
