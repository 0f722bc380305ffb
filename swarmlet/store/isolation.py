"""Makes transactions serializable: the leader's queue of those that wait, or are proposed and not applied.

A transaction runs on the applied state, and the tables record what it reads. It is proposed only if no entry
that is still under way writes any of that. So it has seen all that concerns it of the entries before it, and
the log's order is a serial order. Otherwise it waits for those entries, and runs again. Transactions that do
not read each other's writes are proposed together, and share a sync.

While a transaction waits, later ones that would write what it reads wait behind it, so it cannot starve. A
refusal never waits: it is based on applied entries alone, and comes before those under way in the order.

Two batches never wait for each other. Controllers plan outside their transactions and correct themselves,
and the start of many tasks would otherwise take a sync for each step of each controller.

Nothing here is replicated. A new leader has applied all earlier entries before it proposes one.
"""

import asyncio
from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.store.history import ReadKey
from swarmlet.store.tables import Tables, unwrap


class Ticket:
    """A transaction's place in the queue, over all of its runs."""

    def __init__(self, view: Tables, *, is_batch: bool) -> None:
        self.is_batch = is_batch
        self.reads: set[ReadKey] = set()
        """Of all runs, so that each wait protects more of what the next run reads."""
        self._read_kinds: set[str] = set()
        self._view = view
        self._changes: Sequence[pb.StoreChange] = ()
        self._writes: dict[str, set[ReadKey]] = {}
        """By kind of object."""
        self._moved: asyncio.Event | None = None

    def set_changes(self, changes: Sequence[pb.StoreChange]) -> None:
        """Records the changes of a run, once `reads` has all that it has read."""
        self._changes, self._writes = changes, {}
        self._read_kinds = {key[0] for key in self.reads}

    def invalidates(self, reader: Ticket) -> bool:
        """Whether this transaction changes something that `reader` has read, unless both are batches."""
        if self.is_batch and reader.is_batch:
            return False
        return any(not self._writes_of(kind).isdisjoint(reader.reads) for kind in reader._read_kinds)

    def _writes_of(self, kind: str) -> set[ReadKey]:
        """Returns the keys of the reads that this transaction's changes of one kind of object invalidate."""
        if kind not in self._writes:
            # Only on demand: most changes are never compared, and a task has many index keys.
            table = self._view.table_of_kind(kind)
            objects = (
                change.object for change in self._changes if change.object.WhichOneof("object") == kind
            )
            self._writes[kind] = {key for wrapped in objects for key in table.read_keys(unwrap(wrapped))}
        return self._writes[kind]

    async def moved(self) -> None:
        """Waits until the transaction is proposed, has an unknown outcome, or leaves the queue."""
        self._moved = self._moved or asyncio.Event()
        await self._moved.wait()

    def notify(self) -> None:
        if self._moved is not None:
            self._moved.set()
            self._moved = None


class TransactionQueue:
    def __init__(self) -> None:
        # Ordered sets, oldest first.
        self._waiting: dict[Ticket, None] = {}
        self._proposed: dict[Ticket, None] = {}
        self.in_doubt: set[Ticket] = set()
        """Proposed transactions whose callers have left without an outcome. They may still be applied."""

    def try_propose(self, ticket: Ticket, changes: Sequence[pb.StoreChange]) -> bool:
        """Counts the changes as proposed and returns True, or else queues the ticket as waiting."""
        ticket.set_changes(changes)
        if self.blocker_of(ticket) is not None:
            self._waiting[ticket] = None
            return False
        if ticket in self._waiting:
            del self._waiting[ticket]
            ticket.notify()
        self._proposed[ticket] = None
        return True

    def blocker_of(self, ticket: Ticket) -> Ticket | None:
        """Returns a transaction that this one has to wait for: the newest, so that few are woken at once."""
        is_earlier = ticket not in self._waiting
        for waiting in reversed(self._waiting):
            if is_earlier and ticket.invalidates(waiting):
                return waiting
            is_earlier = is_earlier or waiting is ticket
        for proposed in reversed(self._proposed):
            if proposed.invalidates(ticket):
                return proposed
        return None

    def doubt(self, ticket: Ticket) -> None:
        """Keeps a proposed transaction with an unknown outcome queued until `remove` is called for it."""
        self.in_doubt.add(ticket)
        ticket.notify()

    def remove(self, ticket: Ticket) -> None:
        self._waiting.pop(ticket, None)
        self._proposed.pop(ticket, None)
        self.in_doubt.discard(ticket)
        ticket.notify()
