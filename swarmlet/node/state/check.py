"""`system check`: verifies the integrity of a state directory without changing it.

Offline: the directory's lock is held meanwhile. Each finding is one line for the
user: "ok", "note" (worth knowing, no damage) or "error".
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Literal

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.ca import unlockkey
from swarmlet.ca.identity import FILE_NAME, Identity
from swarmlet.ca.keyring import KeyRing
from swarmlet.node.state.directory import Membership, StateDir, StateDirInUse
from swarmlet.node.state.keys import Damaged, ManagerKeys, is_locked
from swarmlet.raft.directory import JOURNAL, SNAPSHOT, check_not_diverged, open_journal
from swarmlet.raft.recovery import Replayed, replay
from swarmlet.raft.snapshot import Snapshot, SnapshotFile, SnapshotReader
from swarmlet.raft.wal import Journal
from swarmlet.store.store import Store
from swarmlet.store.verify import dangling_references, violations
from swarmlet.util.plurals import counted

type Level = Literal["ok", "note", "error"]


@dataclass(frozen=True)
class Finding:
    level: Level
    text: str


def examine(directory: Path, now: datetime, unlock_key: Callable[[], str] = lambda: "") -> Iterator[Finding]:
    """Checks the integrity of a stopped daemon's state directory, and yields the findings.

    `unlock_key` is called if the keys of a manager are locked. Raises FailedPrecondition when the
    directory cannot be examined, and InvalidUnlockKey.
    """
    state = stopped_state(directory)
    try:
        yield from _check(state, now, unlock_key)
    finally:
        state.close()


def stopped_state(directory: Path) -> StateDir:
    """Opens and locks the state directory of a stopped daemon. Raises FailedPrecondition."""
    if not directory.is_dir():
        raise FailedPrecondition(f"there is no state directory {directory}; name it with --state-dir")
    if not (directory / "lock").exists():
        raise FailedPrecondition(f"{directory} is not the state directory of a swarmlet daemon")
    try:
        return StateDir(directory)
    except StateDirInUse:
        raise FailedPrecondition(
            f"a swarmlet daemon is using the state directory {directory}; stop it first"
        ) from None


def _check(state: StateDir, now: datetime, unlock_key: Callable[[], str]) -> Iterator[Finding]:
    """Yields the findings on the membership, the keys, the identity and the Raft files."""
    try:
        membership = state.membership()
        if membership is not None:
            state.runtime()
    except FailedPrecondition as error:
        yield Finding("error", error.message)
        return
    if membership is None:
        yield Finding("ok", "node.json: this node is in no swarm")
        return
    yield Finding("ok", f"node.json: node {membership.node_id} of swarm {membership.cluster_id}")
    keys: ManagerKeys | None = None
    identity: Identity | None = None
    if state.keys.exists():
        try:
            keys = load_keys(state, membership, unlock_key)
            yield Finding("ok", f"keys: {'sealed with the unlock key' if keys.locks else 'not locked'}")
        except Damaged as error:
            yield Finding("error", error.message)
    try:
        identity = Identity.load(state.certificates, keys.ring if keys is not None else None)
    except FailedPrecondition as error:
        yield Finding("error", error.message)
    else:
        yield from _check_identity(identity, membership, state.certificates / FILE_NAME, now)
    is_manager = identity is not None and identity.role == pb.NODE_ROLE_MANAGER
    if not state.raft.exists():
        if is_manager:
            yield Finding("error", f"{state.raft}: missing, although this node is a manager")
        return
    if keys is None:
        if not state.keys.exists():
            yield Finding("error", f"{state.keys}: missing; without it journal and snapshot cannot be opened")
        return
    yield from _check_raft(state.raft, keys.ring, membership, identity if is_manager else None)


def load_keys(state: StateDir, membership: Membership, unlock_key: Callable[[], str]) -> ManagerKeys:
    """Loads the manager's keys, and calls `unlock_key` only if they are locked."""
    typed = unlock_key() if is_locked(state.keys) else ""
    key = unlockkey.from_text(typed) if typed else b""
    return ManagerKeys.load(state.keys, membership.node_id, unlock_key=key)


def _check_identity(
    identity: Identity | None, membership: Membership, path: Path, now: datetime
) -> Iterator[Finding]:
    if identity is None:
        yield Finding("error", f"{path}: missing, although this node is in a swarm")
        return
    if (identity.node_id, identity.cluster_id) != (membership.node_id, membership.cluster_id):
        yield Finding(
            "error",
            f"{path}: of node {identity.node_id} in swarm {identity.cluster_id}, "
            "but node.json names another node or swarm",
        )
    elif now < identity.not_before:
        yield Finding("error", f"{path}: not valid before {identity.not_before}; is the clock right?")
    elif now > identity.not_after:
        yield Finding("error", f"{path}: expired at {identity.not_after}; the daemon tries to renew it")
    else:
        yield Finding("ok", f"identity: key, certificate and root match, valid until {identity.not_after}")


def _check_raft(
    directory: Path, keys: KeyRing, membership: Membership, manager: Identity | None
) -> Iterator[Finding]:
    source: SnapshotReader | None = None
    is_snapshot_intact = True
    try:
        source = SnapshotFile(directory / SNAPSHOT, keys).open()
        summary = _verify_snapshot(source)
    except (SwarmletError, OSError) as error:
        is_snapshot_intact = False
        yield Finding("error", f"snapshot: {error}")
    else:
        yield Finding("ok", summary)
    try:
        check_not_diverged(directory)
    except SwarmletError as error:
        yield Finding("error", f"journal: {error}")
    try:
        journal = open_journal(directory, keys, read_only=True)
    except (SwarmletError, OSError) as error:
        yield Finding("error", f"journal: {error}")
        return
    journal.close()
    if journal.unfinished_bytes:
        yield Finding(
            "error",
            f"{directory / JOURNAL}: the last {journal.unfinished_bytes} bytes are not a whole frame: "
            "a write that a crash cut short, which the daemon moves aside when it starts, "
            "or damage to the last writes",
        )
    entries = journal[:]
    span = f"entries {entries[0][1]} to {entries[-1][1]}" if entries else "no entries"
    yield Finding("ok", f"journal: {span}, term {journal.term}, every frame read")
    yield from _check_terms(journal, source.snapshot if source is not None else None)
    if is_snapshot_intact:
        yield from _check_state(journal, source, membership, manager)


def _verify_snapshot(source: SnapshotReader | None) -> str:
    """Reads the whole snapshot to verify it, and returns a summary. Raises SnapshotCorrupt or OSError."""
    if source is None:
        return "snapshot: none"
    size = sum(map(len, source.state()))
    return f"snapshot: up to entry {source.snapshot.last_index}, {size} bytes, checksum right"


def _check_terms(journal: Journal, snapshot: Snapshot | None) -> Iterator[Finding]:
    """Yields an error for a term that decreases along the log, or exceeds the journal's current term."""
    last = 0
    for _, index, term in journal[:]:
        if term < last:
            yield Finding("error", f"journal: entry {index} has term {term}, the one before it {last}")
        last = max(last, term)
    if snapshot is not None:
        last = max(last, snapshot.last_term)
    if last > journal.term:
        yield Finding("error", f"journal: an entry has term {last}, but the term is {journal.term}")


def _check_state(
    journal: Journal, source: SnapshotReader | None, membership: Membership, manager: Identity | None
) -> Iterator[Finding]:
    """Replays the snapshot and the journal into a store, and yields the findings on that state."""
    store = Store(now=lambda: datetime.min, rng=random.Random(0))
    try:
        replayed = replay(journal, source, store)
    except (SwarmletError, ValueError) as error:
        yield Finding("error", f"log and snapshot: {error}")
        return
    for failure in replayed.failures:
        yield Finding("error", f"journal: {failure}")
    yield Finding("ok", f"state: {_describe_object_counts(store)} at entry {replayed.last_index}")
    commit = journal.commit_index
    if commit < replayed.last_index:
        yield Finding(
            "note", f"journal: entries {commit + 1} to {replayed.last_index} may not be committed yet"
        )
    yield from _check_members(replayed, membership, manager)
    yield from _check_cluster(store, membership, manager)
    broken = [Finding("error", f"state: {text}") for text in violations(store.view, replayed.last_index)]
    yield from broken or [
        Finding("ok", "state: indexes, names, references, addresses and slots are consistent")
    ]
    for text in dangling_references(store.view):
        yield Finding("note", f"state: {text}")


def _describe_object_counts(store: Store) -> str:
    counts = {table.kind: len(table) for table in store.view.all_tables()}
    history = store.view.history
    counts |= {"revision": history.revision_count, "audit record": history.record_count}
    return ", ".join(counted(count, kind) for kind, count in counts.items())


def _check_members(replayed: Replayed, membership: Membership, manager: Identity | None) -> Iterator[Finding]:
    """Lists the Raft members, and notes if this node is missing among them or has another address."""
    members = ", ".join(f"{node_id} at {address}" for node_id, address in sorted(replayed.members.items()))
    yield Finding("ok", f"managers: {members or 'none known yet'}")
    address = replayed.members.get(membership.node_id)
    if manager is not None and address is None:
        yield Finding("note", "managers: this node is not among them (yet)")
    elif address is not None and address != membership.advertise_addr:
        yield Finding("note", f"managers: this node has moved from {address} to {membership.advertise_addr}")


def _check_cluster(store: Store, membership: Membership, manager: Identity | None) -> Iterator[Finding]:
    """Compares the stored cluster's id and root certificate with this node's."""
    cluster = store.view.cluster()
    if cluster is None:
        yield Finding("note", "state: this manager has not received the swarm's state yet")
        return
    if cluster.id != membership.cluster_id:
        yield Finding("error", f"state: of swarm {cluster.id}, node.json names {membership.cluster_id}")
    if manager is not None and manager.root_pem.strip() not in cluster.root_ca.certificate_pem:
        yield Finding("note", "identity: its root certificate is not the one in the swarm's state")
