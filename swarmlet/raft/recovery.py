"""Disaster recovery on a manager's files, while no manager uses them.

Called by the daemon while its manager is stopped, to re-create a group from this
manager or from a backup, and by `system check`. Nothing here talks to other
managers. What is written is durable on return; a crash leaves the old state or the
new one, never something in between.

Every entry of the journal counts as committed, also those behind the last commit
index that this manager heard of. A write is acknowledged as soon as a majority has
it on disk, and followers learn of that only with the leader's next message: an
acknowledged write may sit uncommitted in the survivor's journal, and dropping it
would lose it. The price is that a write may take effect whose caller was told
"unknown", which is what that answer means.
"""

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.features import VersionTooOld
from swarmlet.ca.keyring import KeyRing
from swarmlet.raft.consensus import StateMachine
from swarmlet.raft.directory import DIVERGED, JOURNAL, SNAPSHOT, WATERMARK, RaftFiles
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotFile, SnapshotSource
from swarmlet.raft.snapshot_transfer import restore_at_once
from swarmlet.raft.state import DATA, MEMBERSHIP, fit_log_to_snapshot, members_after
from swarmlet.raft.wal import Journal, JournalCorrupt
from swarmlet.raft.watermark import WatermarkFile


@dataclass
class Replayed:
    """The result of replaying a manager's snapshot and journal."""

    last_index: int
    last_term: int
    generation: int
    members: dict[str, str]
    """Node ids and addresses, as the last entry about them says."""
    failures: list[str] = field(default_factory=list)
    """Entries on which the state machine failed."""


def replay(journal: Journal, source: SnapshotSource | None, machine: StateMachine) -> Replayed:
    """Applies the snapshot and the whole journal to `machine`, which must be empty.

    Raises JournalCorrupt when the log does not continue the snapshot, SnapshotCorrupt, OSError,
    VersionTooOld, and ValueError when the machine refuses the state.
    """
    replayed = Replayed(last_index=0, last_term=0, generation=0, members={})
    snapshot = source.snapshot if source is not None else None
    fit_log_to_snapshot(journal, snapshot)
    if source is not None and snapshot is not None:
        restore_at_once(machine, source)
        replayed = Replayed(
            last_index=snapshot.last_index,
            last_term=snapshot.last_term,
            generation=snapshot.generation,
            members={member.node_id: member.address for member in snapshot.members},
        )
    for command, index, term in [entry for entry in journal[:] if entry[1] > replayed.last_index]:
        replayed.last_index, replayed.last_term = index, term
        if command[:1] == MEMBERSHIP:
            change = pb.MembershipChange.FromString(command[1:])
            replayed.members = members_after(change, replayed.members)
            replayed.generation = max(replayed.generation, change.generation)
        elif command[:1] == DATA:
            try:
                machine.apply(index, command[1:])
            except VersionTooOld:
                raise
            except Exception as error:
                # As in a running manager: an entry that fails is skipped, on every manager.
                replayed.failures.append(f"entry {index} cannot be applied: {error!r}")
    return replayed


def salvage(directory: Path, keys: KeyRing) -> str:
    """Truncates a copy of a manager's files to what is readable. Returns a description of what is lost.

    A damaged snapshot is removed: `replay` shows whether the journal suffices without it. Raises SealBroken
    or OSError.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    mark = WatermarkFile(directory / WATERMARK).read()
    for name in (WATERMARK, DIVERGED):
        (directory / name).unlink(missing_ok=True)
    try:
        snapshot = SnapshotFile(directory / SNAPSHOT, keys).load()
    except SnapshotCorrupt:
        snapshot = None
        (directory / SNAPSHOT).unlink()
    path = directory / JOURNAL
    is_whole = path.exists()
    try:
        journal = Journal(path, keys)
    except JournalCorrupt as error:
        is_whole = False
        if error.readable_bytes:
            os.truncate(path, error.readable_bytes)
        else:
            path.unlink()
        journal = Journal(path, keys)
    journal.close()
    last_index = max(journal[-1][1] if len(journal) else 0, snapshot.last_index if snapshot else 0)
    if mark is not None and mark.last_index > last_index:
        return f"log entries {last_index + 1} to {mark.last_index} are lost"
    return "" if is_whole and not journal.unfinished_bytes else f"log entries after {last_index} may be lost"


def reset_members(
    journal: Journal, replayed: Replayed, member: pb.RaftMember, commands: Sequence[bytes]
) -> None:
    """Makes `member` the only Raft member, and commits the state machine's `commands` with that change.

    The log continues. What is added is one frame of the journal: after a crash at any moment, all of it is
    there or nothing. `journal` must be the one that was replayed. Raises OSError; the journal must then not
    be used any more, and the file is as it was.
    """
    term = max(journal.term, replayed.last_term) + 1
    reset = pb.MembershipChange(
        action=pb.MembershipChange.RESET, member=member, generation=replayed.generation + 1
    )
    index = replayed.last_index
    journal.setCurrentTerm(term, None)
    for command in (MEMBERSHIP + reset.SerializeToString(), *(DATA + data for data in commands)):
        index += 1
        journal.add(command, index, term)
    journal.commit_index = index
    journal.note_commit()
    journal.sync()


def found_group(directory: Path, keys: KeyRing, snapshot: Snapshot, state: Iterable[bytes]) -> None:
    """Makes a manager's files from a snapshot, for a new group of the snapshot's members.

    `directory` must not hold files of another group: RaftFiles of it are empty. Raises
    OSError, JournalCorrupt or SnapshotCorrupt. After a crash the directory may be
    incomplete: the caller must not record the group before this has returned.
    """
    files = RaftFiles(directory, keys)
    files.journal.close()
    assert files.is_empty, f"{directory} holds the state of a manager"
    # When the manager starts, it makes the empty log continue this snapshot.
    files.snapshot_file.write(snapshot, state)
