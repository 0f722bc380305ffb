"""The follower's side: appends the leader's log, and installs snapshots of what the leader no longer has.

The commit index only covers entries that were compared with this leader's log, and entries are only
truncated at a real conflict.
"""

from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.raft.elections import Elections
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import NOOP, IncomingSnapshot, Outcome, checksum
from swarmlet.raft.wal import Entry


class FollowerRole(Elections):
    def _on_append(self, sender: str, append: pb.AppendEntries) -> None:
        self._leader_commit_index = append.commit_index
        entries: list[Entry] = [(entry.command, entry.index, entry.term) for entry in append.entries]
        previous, previous_term = append.prev_index, append.prev_term
        last = entries[-1][1] if entries else previous
        if previous < self.commit_index:
            # Committed entries must match the leader's: only those after them may be replaced.
            entries = [entry for entry in entries if entry[1] > self.commit_index]
        elif (local_entry := self._entry(previous)) is None or local_entry[2] != previous_term:
            self._reject(sender, append, local_entry)
            return
        while (
            entries
            and (local_entry := self._entry(entries[0][1])) is not None
            and local_entry[2] == entries[0][2]
        ):
            del entries[0]
        if entries:
            self._truncate_from(entries[0][1])
            for entry in entries:
                self._append(entry)
        self._set_commit(max(self.commit_index, min(append.commit_index, last)))
        reply = pb.AppendReply(
            success=True, next_index=last + 1, round=append.round, applied_index=self.applied_index
        )
        self._send(sender, append_reply=reply)

    def _first_contradiction(self, message: pb.RaftMessage) -> int | None:
        """The first index at which a leader's message differs from what is committed here.

        There is none unless managers that elected this leader had lost entries from their disks.
        """
        if message.HasField("snapshot_chunk"):
            chunk = message.snapshot_chunk
            return chunk.last_index if self._contradicts(chunk.last_index, chunk.last_term, None) else None
        append = message.append_entries
        stated = append.prev_checksum if append.HasField("prev_checksum") else None
        if self._contradicts(append.prev_index, append.prev_term, stated):
            return append.prev_index
        for entry in append.entries:
            if entry.index > self.last_index:
                break
            if self._contradicts(entry.index, entry.term, checksum(entry.command)):
                return entry.index
        return None

    def _contradicts(self, index: int, term: int, stated_checksum: int | None) -> bool:
        """Whether the leader's entry differs from a committed one here, or from one of the same term."""
        local_entry = self._entry(index)
        if local_entry is None:
            # Entries in the snapshot have no later term than the first one that is still in the log.
            return index <= self.commit_index and term > self._journal[0][2]
        if local_entry[2] != term:
            return index <= self.commit_index
        # An installed snapshot leaves a placeholder for its last entry, as the first of a log.
        are_real = index > self._journal[0][1] and stated_checksum != checksum(NOOP)
        return are_real and stated_checksum not in (None, checksum(local_entry[0]))

    def _reject(self, sender: str, append: pb.AppendEntries, local_entry: Entry | None) -> None:
        """Rejects an append that does not match this log, and replies with the index to resend from."""
        if local_entry is None:
            next_index = min(self.last_index + 1, append.prev_index)
        else:
            # Skip the whole conflicting term, but never what is committed.
            next_index = append.prev_index
            while next_index > self.commit_index + 1:
                before = self._entry(next_index - 1)
                if before is None or before[2] != local_entry[2]:
                    break
                next_index -= 1
        reply = pb.AppendReply(reset=True, next_index=max(next_index, 2), round=append.round)
        self._send(sender, append_reply=reply)

    def _truncate_from(self, index: int) -> None:
        if index > self.last_index:
            return
        if index <= self.commit_index:
            raise RuntimeError(
                f"asked to truncate committed entries from {index}, commit is {self.commit_index}"
            )
        # No caller waits for these: all were answered "unknown" when this manager lost the leadership.
        self._journal.truncate_from(index)
        if self._configurations[-1][0] >= index:
            self._configurations = [config for config in self._configurations if config[0] < index]
            self._adopt_configuration()

    def _on_snapshot_chunk(self, sender: str, chunk: pb.SnapshotChunk) -> None:
        self._leader_commit_index = max(self._leader_commit_index, chunk.last_index)
        if chunk.last_index <= self.commit_index:
            reply = pb.AppendReply(success=True, next_index=self.commit_index + 1, round=chunk.round)
            self._send(sender, append_reply=reply)
            return
        incoming = self._incoming
        desired = (chunk.last_index, chunk.last_term, sender)
        if incoming is None or (incoming.last_index, incoming.last_term, incoming.sender) != desired:
            incoming = self._incoming = IncomingSnapshot(*desired)
        if chunk.data and chunk.offset == incoming.size and not incoming.is_busy:
            incoming.is_busy = True
            self._snapshot_manager.write_part(incoming, chunk)
        else:
            self._send_snapshot_offset(incoming, chunk.round)

    def part_written(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        """Acknowledges a snapshot chunk that has been written to the file.

        After the last chunk, `incoming` stays busy while the snapshot is installed.
        """
        incoming.size += len(chunk.data)
        incoming.is_busy = chunk.last
        if incoming is self._incoming:
            self._send_snapshot_offset(incoming, chunk.round)

    def refuse_snapshot(self, incoming: IncomingSnapshot) -> None:
        """Drops a snapshot that is damaged or cannot be kept: the leader is asked for all of it again."""
        if incoming is self._incoming:
            self._incoming = None

    def _send_snapshot_offset(self, incoming: IncomingSnapshot, round_: int) -> None:
        reply = pb.SnapshotReply(last_index=incoming.last_index, next_offset=incoming.size, round=round_)
        self._send(incoming.sender, snapshot_reply=reply)

    def install(self, sender: str, snapshot: Snapshot, install_state: Callable[[], None]) -> None:
        """Installs a verified snapshot that is already on disk.

        `install_state` replaces the state machine's state by that of the snapshot.
        """
        if self._incoming is not None and self._incoming.last_index <= snapshot.last_index:
            # If another leader has begun to send a newer one, that transfer continues.
            self._incoming = None
        if snapshot.last_index <= self.commit_index:
            return
        local_entry = self._entry(snapshot.last_index)
        continues_here = local_entry is not None and local_entry[2] == snapshot.last_term
        if continues_here:
            self._journal.forget_before(snapshot.last_index)
        else:
            self._journal.clear()
            self._journal.add(NOOP, snapshot.last_index, snapshot.last_term)
        install_state()
        self.applied_index = snapshot.last_index
        self._set_commit(snapshot.last_index)
        self._snapshot_index = snapshot.last_index
        self.generation = max(self.generation, snapshot.generation)
        self._bytes_since_snapshot = 0
        for covered_index in [i for i in self._waiting if i <= snapshot.last_index]:
            self._waiting.pop(covered_index)[1](None, Outcome.UNKNOWN)
        newer = [config for config in self._configurations if config[0] > snapshot.last_index]
        members = {member.node_id: member.address for member in snapshot.members}
        self._configurations = [(snapshot.last_index, members), *(newer if continues_here else [])]
        self._adopt_configuration()
        if sender == self.leader_id:
            reply = pb.AppendReply(success=True, next_index=snapshot.last_index + 1)
            self._send(sender, append_reply=reply)
