"""The files a manager starts from: its journal and its snapshot, damaged or made up.

Damage (whatever is not written with its checksum right) may only ever be refused, or
cut off where it looks like a write that a crash cut short: what is loaded must be what
was there after one of the syncs. Content that somebody made up with valid checksums
may only be refused.
"""

import random
import shutil
import tempfile
from pathlib import Path

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealBroken, SealingKey
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotFile, decoded, encoded
from swarmlet.raft.state import DATA, MEMBERSHIP, NOOP
from swarmlet.raft.wal import Journal, JournalCorrupt
from tests.fuzz.mutate import mutate_bytes
from tests.fuzz.target import require

_KEYS = KeyRing(SealingKey(b"for fuzz", bytes(range(32))))
"""Always the same, so that another process can open what one has found."""

type State = tuple[tuple[tuple[bytes, int, int], ...], int, str | None]


class _InDirectory:
    """Somewhere to put files."""

    def __init__(self) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="swarmlet-fuzz-"))

    def close(self) -> None:
        shutil.rmtree(self._directory)

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_bytes(data, rng)


class JournalFile(_InDirectory):
    about = "a manager's journal, damaged"

    def __init__(self) -> None:
        super().__init__()
        self._path = self._directory / "journal"
        self._states: set[State] = set()
        self._seeds = [self._plain(), self._compacted(), self._truncated()]

    def seeds(self) -> list[bytes]:
        return self._seeds

    def check(self, data: bytes) -> None:
        self._path.write_bytes(data)
        try:
            journal = Journal(self._path, _KEYS)
        except JournalCorrupt, SealBroken:
            return
        try:
            state = _state_of(journal)
            require(state in self._states, "a damaged journal was loaded as something it never was")
            journal.add(NOOP, journal[-1][1] + 1 if len(journal) else 1, 99)
            journal.sync()
        finally:
            journal.close()
        again = Journal(self._path, _KEYS)
        again.close()
        require(again[:][-1][2] == 99, "what was written behind a cut tail is not there")

    # ---- journals as managers leave them

    def _written(self, write: list[list[tuple[bytes, int, int]]], *, keep: int = 0, drop: int = 0) -> bytes:
        self._path.unlink(missing_ok=True)
        journal = Journal(self._path, _KEYS)
        self._states.add(_state_of(journal))
        try:
            for number, entries in enumerate(write):
                journal.setCurrentTerm(number + 1, "b" if number % 2 else None)
                for entry in entries:
                    journal.add(*entry)
                self._sync(journal)
            if keep:
                journal.commit_index = keep
                journal.note_commit()
                journal.forget_before(keep + 1)
                rewrite = journal.begin_rewrite()
                rewrite.write()
                journal.finish_rewrite(rewrite)
                self._sync(journal)
            if drop:
                journal.truncate_from(drop + 1)
                self._sync(journal)
        finally:
            journal.close()
        return self._path.read_bytes()

    def _sync(self, journal: Journal) -> None:
        journal.sync()
        self._states.add(_state_of(journal))

    def _plain(self) -> bytes:
        return self._written([[(NOOP, 1, 0), _member(2)], [_data(n) for n in range(3, 6)], [_data(6)]])

    def _compacted(self) -> bytes:
        return self._written([[(NOOP, 1, 0), *(_data(n) for n in range(2, 9))]], keep=5)

    def _truncated(self) -> bytes:
        return self._written([[(NOOP, 1, 0), *(_data(n) for n in range(2, 9))], [_data(9)]], drop=4)


class SnapshotBytes:
    about = "a manager's snapshot as the leader sends it, damaged"

    def close(self) -> None:
        pass

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_bytes(data, rng)

    def seeds(self) -> list[bytes]:
        members = [pb.RaftMember(node_id=n, address=f"{n}:2377") for n in "abc"]
        return [
            b"".join(encoded(Snapshot(7, 2, members), [b"state" * 20])),
            b"".join(encoded(Snapshot(1, 0, []), [])),
            b"".join(encoded(Snapshot(2**40, 9, members[:1], generation=3), [bytes(range(256))])),
        ]

    def check(self, data: bytes) -> None:
        try:
            snapshot, parts = decoded([data], "here")
            state = b"".join(parts)
        except SnapshotCorrupt:
            return
        require(b"".join(encoded(snapshot, [state])) == data, "a damaged snapshot was taken for whole")


class SnapshotOnDisk(_InDirectory):
    about = "a manager's snapshot file, damaged"

    def __init__(self) -> None:
        super().__init__()
        self._path = self._directory / "snapshot"
        self._file = SnapshotFile(self._path, _KEYS)
        self._seeds = [self._written(b"state" * 20), self._written(b"")]

    def _written(self, state: bytes) -> bytes:
        self._file.write(Snapshot(7, 2, []), [state])
        return self._path.read_bytes()

    def seeds(self) -> list[bytes]:
        return self._seeds

    def check(self, data: bytes) -> None:
        self._path.write_bytes(data)
        try:
            self._file.load()
        except SnapshotCorrupt, SealBroken:
            return
        require(data in self._seeds, "a damaged snapshot was taken for whole")


def _state_of(journal: Journal) -> State:
    return tuple(journal[:]), journal.term, journal.vote


def _data(index: int) -> tuple[bytes, int, int]:
    return DATA + b"operation %d" % index, index, 1


def _member(index: int) -> tuple[bytes, int, int]:
    change = pb.MembershipChange(member=pb.RaftMember(node_id="a", address="a:1"))
    return MEMBERSHIP + change.SerializeToString(), index, 1
