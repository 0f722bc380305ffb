"""Simulated disks: what was synced survives a crash, everything else is lost."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import cast

from swarmlet.api import pb
from swarmlet.raft.snapshot import Snapshot, SnapshotFile, decoded, encoded
from swarmlet.raft.state import MEMBERSHIP, NOOP
from swarmlet.raft.wal import Entry, Journal


@dataclass
class Disk:
    """What survives a crash."""

    entries: list[Entry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    commit: int = 1
    snapshot: bytes | None = None

    def found(self, members: list[str]) -> None:
        """Begins with the log of a group that has these members, all with the same entries."""
        self.entries = [(NOOP, 1, 0)]
        for number, name in enumerate(members):
            change = pb.MembershipChange(
                action=pb.MembershipChange.ADD, member=pb.RaftMember(node_id=name, address=name)
            )
            self.entries.append((MEMBERSHIP + change.SerializeToString(), number + 2, 1))
        self.term = 1
        self.commit = len(members) + 1


class DiskJournal(Journal):
    """The journal's interface over a simulated disk: nothing is durable but by `sync`."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._entries = list(disk.entries)
        self.term, self.vote = disk.term, disk.vote
        self.commit_index = self._commit_noted = disk.commit
        self._pending = []
        self.term_pending = False
        self._must_rewrite = self._may_shrink = False
        self._rewrite = None

    @property
    def may_shrink(self) -> bool:
        """Whatever is dropped is gone from the disk with the next sync."""
        return False

    def sync(self) -> None:
        self._disk.entries = list(self._entries)
        self._disk.term, self._disk.vote = self.term, self.vote
        self._disk.commit = self._commit_noted
        self._pending.clear()
        self._must_rewrite = self._may_shrink = self.term_pending = False

    def close(self) -> None:
        pass


class DiskSnapshotWriter:
    """An in-memory `SnapshotWriter`. Its data reaches the disk only with `DiskSnapshots.keep`."""

    def __init__(self) -> None:
        self.data = b""

    def write(self, data: bytes) -> None:
        self.data += data

    def finish(self) -> None:
        pass

    def reader(self) -> DiskSnapshotReader:
        return DiskSnapshotReader(self.data, "simulated snapshot on its way")

    def discard(self) -> None:
        pass


class DiskSnapshotReader:
    """Implements `snapshot.SnapshotSource`."""

    def __init__(self, data: bytes, source: str) -> None:
        self._data = data
        self._source = source
        self.size = len(data)
        self.snapshot, _ = decoded([data], source)

    def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]

    def state(self) -> Iterator[bytes]:
        return decoded([self._data], self._source)[1]


class DiskSnapshots:
    """Implements the methods of `SnapshotFile` that a manager uses."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def load(self) -> Snapshot | None:
        reader = self.open()
        if reader is None:
            return None
        for _ in reader.state():
            pass
        return reader.snapshot

    def open(self) -> DiskSnapshotReader | None:
        data = self._disk.snapshot
        return None if data is None else DiskSnapshotReader(data, "simulated snapshot")

    def create(self) -> DiskSnapshotWriter:
        return DiskSnapshotWriter()

    def keep(self, writer: DiskSnapshotWriter) -> None:
        self._disk.snapshot = writer.data

    def write(self, snapshot: Snapshot, state: Iterable[bytes]) -> None:
        self._disk.snapshot = b"".join(encoded(snapshot, state))


class DiskFiles:
    def __init__(self, disk: Disk) -> None:
        self.snapshot_file = cast(SnapshotFile, DiskSnapshots(disk))
        self.snapshot = self.snapshot_file.load()
        self.journal = DiskJournal(disk)
