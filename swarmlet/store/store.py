"""The store: the state machine for Raft, with transactions and watches for other packages.

One event loop, no locks. Between two awaits the tables do not change, so a reader
that does not await sees one consistent state.
"""

import asyncio
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import islice, takewhile
from typing import Any, Protocol

import structlog
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import (
    AlreadyExists,
    Conflict,
    InvalidArgument,
    SwarmletError,
    Unavailable,
    UnknownOutcome,
)
from swarmlet.api.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL, require_level
from swarmlet.api.ids import new_id
from swarmlet.store import volume_differences
from swarmlet.store.authors import acting_as
from swarmlet.store.isolation import Ticket, TransactionQueue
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

type _Fill = Callable[[Transaction], bool]
"""Makes a transaction's changes, and returns whether to commit it."""

log = structlog.get_logger(__name__)


class Proposer(Protocol):
    """The interface through which the store commits entries; implemented by `raft.consensus`."""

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
        self.raise_level: _Fill = lambda _: False
        """Raises a level below the oldest peer's, and returns whether it did. It precedes any other write."""
        self.view = Tables()
        """The state as it is now; do not hold a result across an await."""
        self._queue = TransactionQueue()
        self._operations: dict[str, int] = {}
        self._listeners: dict[Listener, None] = {}
        self._proposer: Proposer | None = None
        self._now = now
        self._rng = rng
        self.annotate: Callable[[Transaction, pb.Transaction], None] = lambda _transaction, _entry: None
        """Adds a transaction's history to its log entry, and fences or refuses it. Set by `control`."""
        self.applied_index = 0
        self.time_slicer = TimeSlicer()
        """For long computations on this state."""
        self.transactions = 0
        """How many transactions were committed for callers on this manager."""
        self.conflicts = 0
        """How many transactions were run again because another came first."""

    def operation_index(self, operation_id: str) -> int | None:
        """The raft index at which an operation was applied, if it was and is remembered."""
        return self._operations.get(operation_id)

    @contextmanager
    def watching(self, change_filter: ChangeFilter | None = None) -> Iterator[Watcher]:
        """A watcher of every change from this moment on; read the view first, without an await between."""
        watcher = Watcher(change_filter)
        with self.listening(watcher):
            yield watcher

    async def until(self, condition: Callable[[], object], change_filter: ChangeFilter | None = None) -> None:
        """Returns once the condition holds. It is checked again after each wanted change."""
        with self.watching(change_filter) as watcher:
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

        It is serializable: all that `change` reads of the tables is still so at its place in the log.
        `change` must not await, and is run again, on newer state, if another change came first. If it raises,
        nothing is written, and the exception is passed on. An operation whose `operation_id` was applied
        before is not repeated.

        Raises what the proposer raises, Conflict when `apply` refuses it every time, InvalidArgument
        when the change is larger than the transaction's `bytes_max`.
        """

        def fill(transaction: Transaction) -> bool:
            if operation_id in self._operations:
                return False
            change(transaction)
            if transaction.size_bytes > transaction.bytes_max:
                raise InvalidArgument(
                    f"too large: {transaction.size_bytes} bytes, at most {transaction.bytes_max} are allowed"
                )
            return bool(transaction.changes)

        for _ in range(RETRIES_MAX):
            # If the object is a true duplicate, `change` raises that in its next run.
            if (conflict := await self._commit(fill, operation_id)) is None:
                return
        raise Conflict(f"gave up after {RETRIES_MAX} attempts: {conflict}")

    async def record(self, *, operation_id: str = "") -> None:
        """Commits only the audit record from `annotate`, for a call that changes no object.

        Raises as `update`.
        """
        if conflict := await self._commit(lambda _: True, operation_id):
            raise conflict

    async def batch(self, units: Iterable[Unit]) -> int:
        """Commits many independent units in as few transactions as the limits allow.

        A unit is never split; one that is too large by itself goes alone. It may be run
        again, on newer state, so it checks what it relies on; one that raises Conflict,
        NotFound or AlreadyExists is left out. Returns the number of changes committed.

        It is isolated from every `update`. Against other batches, only the objects it writes are checked.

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
        count = taken = 0

        def fill(units_max: int, transaction: Transaction) -> bool:
            nonlocal count, taken
            taken = sum(1 for _ in takewhile(transaction.try_unit, islice(units, start, start + units_max)))
            count = len(transaction.changes)
            return count > 0

        for attempt in range(RETRIES_MAX):
            # A smaller group after each conflict: it collides with fewer changes of others.
            units_max = max(1, CHANGES_MAX >> attempt) if attempt else len(units)
            if await self._commit(partial(fill, units_max), "", is_batch=True) is None:
                return count, taken
        raise Conflict(f"gave up after {RETRIES_MAX} attempts: update out of sequence")

    async def _commit(
        self, fill: _Fill, operation_id: str, *, is_batch: bool = False
    ) -> SwarmletError | None:
        """Runs `fill` until no other transaction is in its way, and waits until its entry is applied.

        Returns the conflict with which `apply` has refused it, if any.
        """
        if self.view.feature_level < OLDEST_PEER_LEVEL:
            with acting_as(None):
                if conflict := await self._commit_entry(self.raise_level, "", is_batch=False):
                    return conflict
        return await self._commit_entry(fill, operation_id, is_batch=is_batch)

    async def _commit_entry(self, fill: _Fill, operation_id: str, *, is_batch: bool) -> SwarmletError | None:
        ticket = Ticket(self.view, is_batch=is_batch)
        prepare = partial(self._prepare, ticket, fill, operation_id)
        try:
            while True:
                entry, may_propose = await self.time_slicer.run(prepare) if is_batch else prepare()
                if entry is None:
                    return None
                if may_propose:
                    break
                self.conflicts += 1
                await self._wait_for_turn(ticket)
            try:
                outcome = await self._propose(entry)
            except UnknownOutcome, asyncio.CancelledError:
                self._queue.doubt(ticket)
                raise
        finally:
            if ticket not in self._queue.in_doubt:
                self._queue.remove(ticket)
        if isinstance(outcome, (Conflict, AlreadyExists)):
            self.conflicts += isinstance(outcome, Conflict)
            return outcome
        if isinstance(outcome, SwarmletError):
            raise outcome
        if isinstance(outcome, Exception):
            raise SwarmletError(
                f"the managers failed to apply the change ({type(outcome).__name__}); see their logs"
            )
        self.transactions += 1
        return None

    def _prepare(self, ticket: Ticket, fill: _Fill, operation_id: str) -> tuple[pb.Transaction | None, bool]:
        """Runs a transaction. Returns its log entry, if it needs one, and whether to propose that now."""
        transaction = Transaction(self.view, lambda: new_id(self._rng))
        self.view.record_reads(ticket.reads)
        try:
            if not fill(transaction):
                return None, False
            entry = pb.Transaction(operation_id=operation_id or new_id(self._rng))
            self.annotate(transaction, entry)
        finally:
            self.view.record_reads(None)
        changes = transaction.changes
        if not changes and not entry.records:
            return None, False
        entry.changes.extend(changes)
        for change in entry.changes:
            volume_differences.shorten(change, self.view)
        return entry, self._queue.try_propose(ticket, changes)

    async def _wait_for_turn(self, ticket: Ticket) -> None:
        """Waits until no transaction blocks the ticket. Raises NotLeader or Unavailable."""
        while (blocker := self._queue.blocker_of(ticket)) is not None:
            if blocker not in self._queue.in_doubt:
                await blocker.moved()
                continue
            try:
                # Nobody awaits the blocker any more. Any later entry settles it, so propose an empty one.
                await self._propose(pb.Transaction(operation_id=new_id(self._rng)))
            except UnknownOutcome as error:
                raise Unavailable("the managers have not confirmed an earlier write yet") from error

    async def _propose(self, entry: pb.Transaction) -> object:
        """Proposes the entry to Raft, and returns what `apply` has returned for it here."""
        if self._proposer is None:
            raise RuntimeError("the store has no proposer")
        now = self._now()
        entry.time.seconds = int(now.timestamp())
        entry.time.nanos = now.microsecond * 1000
        earlier = list(self._queue.in_doubt)
        # Work that applying the entry sets off is not the author's.
        with acting_as(None):
            outcome = await self._proposer.propose(entry.SerializeToString())
        # What was proposed before this entry is applied by now, or never will be.
        for ticket in earlier:
            self._queue.remove(ticket)
        return outcome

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
        """Raises the error for which the transaction as a whole cannot be applied now.

        These checks are frozen: logs have entries that they refused, and older leaders rely on them. A new
        rule belongs in the transaction, which `isolation` protects.
        """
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
        new_names: set[tuple[str, str]] = set()
        for write in writes:
            table = write.table
            name = table.unique_name(write.value)
            if write.kind == pb.CHANGE_KIND_DELETE or not name:
                continue
            holder = table.by_name(name)
            is_held = holder is not None and (table.kind, holder.id) not in changed
            if is_held or (table.kind, name) in new_names:
                raise table.name_taken(name)
            new_names.add((table.kind, name))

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
            stored_table = self.view.table_of_kind(kind)
            for service in filter(None, written.values()):
                old = services.get(service.id)
                old_keys = services.keys(kind, old) if old is not None else set()
                for key in services.keys(kind, service) - present[kind] - (old_keys - removed[kind]):
                    if key in removed[kind] or stored_table.get(str(key)) is None:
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
