"""The replicated history: the audit log, and the last revisions of each service.

The leader puts new entries into the transaction that they describe (`control.audit`), so they cost no write
of their own. Unlike objects they have no versions: transactions never conflict over them, and every manager
drops the same old ones. They are kept encoded, which takes a fraction of a message's memory.

The limits are rules of `Store.apply`: other ones need a new feature level.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from itertools import chain, takewhile
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.pushed_images import pushed_images_of

CLIENT_RECORDS_MAX: Final = 5_000
OWN_RECORDS_MAX: Final = 2_000
"""How many audit records of the swarm's own changes are kept."""
REVISIONS_SHOWN: Final = 10
REVISIONS_KEPT: Final = REVISIONS_SHOWN + 1
"""One more than is shown, to compute what the oldest shown revision changed."""

type ReadKey = tuple[str] | tuple[str, str, object]
"""What a transaction has read: all objects of a kind, or those of a kind under one key of an index."""


class Record(NamedTuple):
    """An encoded `AuditRecord`, with the fields by which readers filter it."""

    raft_index: int
    time_ns: int
    data: bytes

    def event(self) -> pb.Event:
        return pb.AuditRecord.FromString(self.data).event


class History:
    def __init__(self) -> None:
        self._by_clients: deque[Record] = deque(maxlen=CLIENT_RECORDS_MAX)
        self._own: deque[Record] = deque(maxlen=OWN_RECORDS_MAX)
        self._revisions: dict[str, tuple[bytes, ...]] = {}
        self._versions: dict[str, tuple[frozenset[str], ...]] = {}
        """The secrets, configs and pushed images of each revision that a service can go back to."""
        self._version_counts: Counter[str] = Counter()
        self.last_index = 0
        """The Raft index of the newest record."""
        self.dropped_index = 0
        """The Raft index of the newest record dropped since this manager started or restored a snapshot."""
        self.reads: set[ReadKey] | None = None
        """As in a `Table`. Revisions change only with their service, so they count as a part of it."""

    def records_after(self, index: int) -> list[Record]:
        """Returns the audit records after a raft index, oldest first."""
        newer = (
            takewhile(lambda record: record.raft_index > index, reversed(log))
            for log in (self._by_clients, self._own)
        )
        return list(heapq.merge(*newer, key=lambda record: record.raft_index, reverse=True))[::-1]

    def revisions_of(self, service_id: str) -> list[pb.ServiceRevision]:
        """Returns copies of the service's revisions, oldest first."""
        if self.reads is not None:
            self.reads.add(("service", "id", service_id))
        return [pb.ServiceRevision.FromString(data) for data in self._revisions.get(service_id, ())]

    def newest_revision_of(self, service_id: str) -> pb.ServiceRevision | None:
        """Returns a copy of the service's newest revision; None if it has none."""
        if not self.has_revisions(service_id):
            return None
        return pb.ServiceRevision.FromString(self._revisions[service_id][-1])

    def has_revisions(self, service_id: str) -> bool:
        if self.reads is not None:
            self.reads.add(("service", "id", service_id))
        return service_id in self._revisions

    def refers_to(self, version_id: str) -> bool:
        """Whether a revision uses this version of a secret or config, or the pushed image of this name."""
        if self.reads is not None:
            self.reads.add(("service",))
        return version_id in self._version_counts

    def service_ids(self) -> list[str]:
        """Returns the ids of the services that have revisions."""
        if self.reads is not None:
            self.reads.add(("service",))
        return list(self._revisions)

    @property
    def record_count(self) -> int:
        return len(self._by_clients) + len(self._own)

    @property
    def revision_count(self) -> int:
        return sum(map(len, self._revisions.values()))

    def apply(self, index: int, transaction: pb.Transaction) -> None:
        """Adds the entries of a transaction that was accepted, and forgets the services that it removes."""
        for record in transaction.records:
            record.event.index = index
            record.event.time.CopyFrom(transaction.time)
            self.add_record(record)
        if not transaction.revisions and not self._revisions:
            return
        written: dict[str, pb.Service] = {}
        for change in transaction.changes:
            if change.object.HasField("service"):
                service = change.object.service
                written[service.id] = service
                if change.kind == pb.CHANGE_KIND_DELETE:
                    self._revisions.pop(service.id, None)
                    self._release(self._versions.pop(service.id, ()))
        for revision in map(deepcopy, transaction.revisions):
            if not revision.HasField("spec"):
                revision.spec.CopyFrom(written[revision.service_id].spec)
                revision.created_at.CopyFrom(transaction.time)
            self.add_revision(revision)

    def add_record(self, record: pb.AuditRecord) -> None:
        log, event = self._by_clients if record.is_by_client else self._own, record.event
        if len(log) == log.maxlen:
            self.dropped_index = max(self.dropped_index, log[0].raft_index)
        log.append(Record(event.index, event.time.ToNanoseconds(), _encoded(record)))
        self.last_index = max(self.last_index, event.index)

    def add_revision(self, revision: pb.ServiceRevision) -> None:
        earlier = self._revisions.get(revision.service_id, ())
        self._revisions[revision.service_id] = (*earlier, _encoded(revision))[-REVISIONS_KEPT:]
        added = version_ids(revision.spec.task_template).union(pushed_images_of(revision.spec))
        versions = (*self._versions.get(revision.service_id, ()), added)
        self._version_counts.update(added)
        self._versions[revision.service_id] = versions[-REVISIONS_SHOWN:]
        self._release(versions[:-REVISIONS_SHOWN])

    def edit_placements(self, edit: Callable[[pb.Placement], object]) -> None:
        """Edits the placement of every revision. Not replicated, so only for a store outside a Raft group."""
        for service_id in self.service_ids():
            revisions = self.revisions_of(service_id)
            for revision in revisions:
                edit(revision.spec.task_template.placement)
            self._revisions[service_id] = tuple(map(_encoded, revisions))

    def _release(self, dropped: Iterable[frozenset[str]]) -> None:
        """Decrements the reference counts of the secrets, configs and images of dropped revisions."""
        for version_id in chain.from_iterable(dropped):
            self._version_counts[version_id] -= 1
            if not self._version_counts[version_id]:
                del self._version_counts[version_id]

    def snapshot(self) -> Iterator[pb.StoreSnapshot]:
        """Returns a consistent copy, cheap to take, in parts of one entry. It may be iterated in a thread."""
        return _parts([*self._by_clients, *self._own], list(self._revisions.values()))


def version_ids(template: pb.TaskSpec) -> frozenset[str]:
    """The ids of the secrets and configs that tasks of this spec get."""
    container = template.container_spec
    return frozenset(
        chain((ref.secret_id for ref in container.secrets), (ref.config_id for ref in container.configs))
    )


def _parts(records: list[Record], revisions: list[tuple[bytes, ...]]) -> Iterator[pb.StoreSnapshot]:
    """Yields one snapshot message for each audit record and each revision."""
    for record in records:
        yield pb.StoreSnapshot(records=[pb.AuditRecord.FromString(record.data)])
    for of_service in revisions:
        for data in of_service:
            yield pb.StoreSnapshot(revisions=[pb.ServiceRevision.FromString(data)])


def _encoded(entry: pb.AuditRecord | pb.ServiceRevision) -> bytes:
    return entry.SerializeToString(deterministic=True)
