"""The leader's side: proposals, replication, snapshots for followers far behind, reads, and the quorum.

nextIndex never falls below matchIndex + 1, and matchIndex falls only if a follower says that it lost entries.
So a late or repeated reply cannot make the leader send acknowledged entries again, and the follower drop
them.
"""

from collections import deque
from collections.abc import Iterable

import structlog

from swarmlet.api import pb
from swarmlet.raft.elections import Elections
from swarmlet.raft.state import (
    LEADER,
    MEMBERSHIP,
    Inflights,
    Outcome,
    ProposalCallback,
    SnapshotTransfer,
    checksum,
)
from swarmlet.raft.wal import Entry

PROPOSALS_TAKEN_MAX = 4096
"""How many proposals are appended in one round."""
APPEND_BYTES_MAX = 1 << 20
APPEND_ENTRIES_MAX = 1024
IN_FLIGHT_BYTES_MAX = 16 << 20
ENTRY_OVERHEAD_BYTES = 32
LEARNER_LAG_ENTRIES_MAX = 200
REPLAY_ENTRIES_MAX = 500
"""Applying more entries than these takes longer than a handover."""
HUNG_SYNC_SECONDS = 10.0
COMMIT_NOTIFY_SECONDS = 0.005
"""How long a new commit index waits to be sent together with entries, before it is sent alone."""

log = structlog.get_logger(__name__)


class LeaderRole(Elections):
    _commit_notify_by = float("inf")
    _handover_term = 0

    def take_proposals(self, proposals: deque[tuple[bytes, ProposalCallback]]) -> None:
        """Moves proposals (command byte included) into the leader's log, or refuses them."""
        for _ in range(min(len(proposals), PROPOSALS_TAKEN_MAX)):
            command, callback = proposals.popleft()
            if self.state != LEADER:
                callback(None, Outcome.NOT_LEADER)
            elif command[:1] == MEMBERSHIP and not self._may_change_membership(command):
                callback(None, Outcome.REFUSED)
            else:
                index = self.last_index + 1
                self._append((command, index, self.term))
                self._waiting[index] = (self.term, callback)
                self._replicate_now = True

    def _may_change_membership(self, command: bytes) -> bool:
        if not self.leads or self._configurations[-1][0] > self.commit_index:
            return False
        change = pb.MembershipChange.FromString(command[1:])
        is_removal = change.action == pb.MembershipChange.REMOVE
        return not (is_removal and change.member.node_id == self.node_id)

    def add_learner(self, member: pb.RaftMember) -> None:
        """Starts replicating to a manager that has no vote yet. Only the leader knows its learners."""
        if member.node_id in self.members:
            return
        self._learners[member.node_id] = member.address
        node = member.node_id
        # A former member has stated an address when it asked for votes, and may have moved since.
        self._contacts.pop(node, None)
        if node not in self.match_index:
            self.next_index[node] = self.last_index + 1
            self.match_index[node] = 0
            self.heard_at[node] = self.now()

    def drop_learner(self, node_id: str) -> None:
        if self._learners.pop(node_id, None) is not None and node_id not in self.members:
            self._forget_progress(node_id)

    def learner_is_current(self, node_id: str) -> bool:
        match = self.match_index.get(node_id, 0)
        return match > 0 and match >= self.commit_index - LEARNER_LAG_ENTRIES_MAX

    def replicate(self) -> None:
        """Sends what followers lack, the commit index when it moved, and heartbeats when they are due."""
        now = self.now()
        is_due = now >= self._heartbeat_due
        is_requested = self._replicate_now or now >= self._commit_notify_by
        self._replicate_now = False
        if self.state != LEADER or not (is_due or is_requested):
            return
        self._commit_notify_by = float("inf")
        if is_due:
            self._heartbeat_due = now + self._settings.heartbeat_seconds
        self._round += 1
        for peer in self.peers:
            if peer in self._connected and peer in self.next_index:
                self._replicate_to(peer)
        self._appends.clear()

    def _replicate_to(self, peer: str) -> None:
        next_index = self.next_index[peer]
        if next_index <= self._journal[0][1]:
            self._send_snapshot(peer)
            return
        self._transfers.pop(peer, None)
        inflights = self._flights.setdefault(peer, Inflights())
        must_send = True
        while must_send or (next_index <= self.last_index and inflights.bytes < IN_FLIGHT_BYTES_MAX):
            key = next_index, inflights.bytes < IN_FLIGHT_BYTES_MAX
            cached = self._appends.get(key)
            if cached is None:
                cached = self._appends[key] = self._build_append(*key)
            message, size = cached
            self._send_message(peer, message, self._journal.term_pending)
            if message.append_entries.entries:
                next_index += len(message.append_entries.entries)
                inflights.sent(next_index - 1, size)
            must_send = False
        self.next_index[peer] = next_index

    def _build_append(self, next_index: int, has_capacity: bool) -> tuple[pb.RaftMessage, int]:
        """The message for all followers that lack the entries from `next_index` on, and its size in bytes."""
        entries = self._entries_for(next_index) if has_capacity else []
        previous = self._entry(next_index - 1)
        assert previous is not None
        message = pb.RaftMessage(term=self.term, sender_address=self._own_address)
        append = message.append_entries
        append.commit_index = self.commit_index
        append.prev_index, append.prev_term = previous[1], previous[2]
        append.prev_checksum = checksum(previous[0])
        append.round = self._round
        for command, index, term in entries:
            append.entries.add(index=index, term=term, command=command)
        return message, sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in entries)

    def _entries_for(self, next_index: int) -> list[Entry]:
        """Returns the entries from `next_index` on that fit in one append message."""
        start = next_index - self._journal[0][1]
        entries = self._journal[start : start + APPEND_ENTRIES_MAX]
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry[0])
            if size > APPEND_BYTES_MAX and count > 0:
                return entries[:count]
        return entries

    def is_response_only(self, message: pb.RaftMessage) -> bool:
        """Whether the message only acknowledges a log that is already fully committed."""
        return (
            self.state == LEADER
            and message.WhichOneof("message") == "append_reply"
            and message.append_reply.success
            and (message.term, message.generation) == (self.term, self.generation)
            and self.commit_index == self.last_index
            and self.applied_index == self.commit_index
            and not self._learners
        )

    def _on_append_reply(self, sender: str, reply: pb.AppendReply) -> None:
        if self.state != LEADER or sender not in self.match_index:
            return
        self._record_response(sender, reply.round)
        match, next_ = self.match_index, self.next_index
        if reply.success:
            if reply.next_index - 1 <= self.last_index:
                match[sender] = max(match[sender], reply.next_index - 1)
                next_[sender] = max(next_[sender], match[sender] + 1)
                self._transfers.pop(sender, None)
                if sender in self._flights:
                    self._flights[sender].confirmed(match[sender])
                if not self.leads:
                    self._hand_over_if_behind(sender, reply.applied_index)
        elif reply.reset:
            if reply.next_index <= match[sender]:
                # Replies come in order, so this is no late one.
                log.error("a manager lost entries that it had on disk", manager=sender, term=self.term)
                match[sender] = reply.next_index - 1
            next_[sender] = max(min(reply.next_index, next_[sender]), match[sender] + 1)
            self._flights.pop(sender, None)
            self._replicate_now = True
        if next_[sender] <= self.last_index:
            self._replicate_now = True

    def _hand_over_if_behind(self, peer: str, peer_applied_index: int) -> None:
        """Asks a follower to take over if it can serve at once, while this leader still replays its log.

        A manager that has just restarted may be the only one that can be elected, because it alone has the
        last entry. So it cannot stay out of the election, and hands over once the follower has that entry.
        """
        is_behind = peer_applied_index - self.applied_index > REPLAY_ENTRIES_MAX
        is_peer_ready = self.last_index - peer_applied_index <= REPLAY_ENTRIES_MAX
        if not (is_behind and is_peer_ready) or self._handover_term == self.term:
            return
        # With slow disks, another election would take longer than the replay.
        if not self._majority_sync_seconds(self.now()) and self.transfer_leadership(peer):
            self._handover_term = self.term
            log.info("handing over: this manager still replays its log", successor=peer, term=self.term)

    def _record_response(self, peer: str, round_: int) -> None:
        """Records when a follower last replied, and the newest round that it confirmed."""
        self.heard_at[peer] = now = self.now()
        self.conditions.record_message(peer, self.term, now, self._settings.heartbeat_seconds)
        # An answer to a round that has not begun proves nothing about it.
        confirmed = min(round_, self._round)
        self._peer_rounds[peer] = max(self._peer_rounds.get(peer, 0), confirmed)

    def _send_snapshot(self, peer: str) -> None:
        transfer = self._transfers.get(peer)
        if transfer is None:
            transfer = SnapshotTransfer(self._snapshot_index, self._snapshot_term())
            self._transfers[peer] = transfer
            self._read_part(peer, transfer)
            if not transfer.is_reading:
                return
        # An empty chunk is the heartbeat; the next part is sent after the reply to the last one.
        self._send_chunk(peer, transfer, b"", is_last=False)

    def _read_part(self, peer: str, transfer: SnapshotTransfer) -> None:
        """Starts reading the next snapshot chunk for the peer, unless a read is in progress."""
        if not transfer.is_reading:
            transfer.is_reading = True
            self._snapshot_manager.read_part(peer, transfer)

    def part_read(self, peer: str, transfer: SnapshotTransfer, offset: int, data: bytes) -> None:
        """Sends `data`, which the snapshot holds from `offset` on, if the follower needs that next."""
        transfer.is_reading = False
        if self._transfers.get(peer) is not transfer or transfer.source is None:
            return
        if offset != transfer.acknowledged:
            self._read_part(peer, transfer)
            return
        covered = transfer.source.snapshot
        transfer.last_index, transfer.last_term = covered.last_index, covered.last_term
        is_last = offset + len(data) >= transfer.source.size
        transfer.sent_at = self.now()
        self._send_chunk(peer, transfer, data, is_last=is_last)

    def part_not_read(self, peer: str, transfer: SnapshotTransfer) -> None:
        """Drops a transfer whose snapshot could not be read: the next heartbeat starts it again."""
        if self._transfers.get(peer) is transfer:
            del self._transfers[peer]

    def _send_chunk(self, peer: str, transfer: SnapshotTransfer, data: bytes, *, is_last: bool) -> None:
        chunk = pb.SnapshotChunk(
            last_index=transfer.last_index,
            last_term=transfer.last_term,
            offset=transfer.acknowledged,
            data=data,
            last=is_last,
            round=self._round,
        )
        self._send(peer, after_sync=False, snapshot_chunk=chunk, sender_address=self._own_address)

    def _on_snapshot_reply(self, sender: str, reply: pb.SnapshotReply) -> None:
        if self.state != LEADER or sender not in self.match_index:
            return
        self._record_response(sender, reply.round)
        transfer = self._transfers.get(sender)
        if transfer is None or transfer.last_index != reply.last_index:
            return
        if transfer.source is None:
            return
        if reply.next_offset != transfer.acknowledged:
            transfer.acknowledged = reply.next_offset
        elif self.now() - transfer.sent_at < self._settings.election_seconds_max:
            # The next part is on its way, or the follower is still writing it.
            return
        if transfer.acknowledged < transfer.source.size:
            self._read_part(sender, transfer)

    def _snapshot_term(self) -> int:
        entry = self._entry(self._snapshot_index)
        assert entry is not None, "the log keeps the entry that the snapshot ends with"
        return entry[2]

    def _advance_commit(self) -> None:
        reached = int(self._majority_value(self.match_index, self.last_index, 0))
        if reached <= self.commit_index:
            return
        entry = self._entry(reached)
        # Entries of earlier terms are committed only through one of this term (Raft, 5.4.2).
        if entry is not None and entry[2] == self.term:
            self._set_commit(reached)
            self._commit_notify_by = min(self._commit_notify_by, self.now() + COMMIT_NOTIFY_SECONDS)

    def _check_quorum(self, now: float) -> None:
        """Steps down if no majority has replied within the election timeout."""
        oldest = self._majority_value(self.heard_at, now, float("-inf"))
        # The configured timeout first: it is the least, and this runs in every round.
        if now - oldest > self._settings.election_seconds_max and now - oldest > self.election_seconds_max:
            log.warning(
                "stepping down: a majority of the managers does not answer",
                seconds=round(now - oldest, 1),
                term=self.term,
            )
            self._become_follower(self.term, None)
            self._postpone_election()

    def begin_read(self) -> tuple[int, int]:
        """Begins a linearizable read. Returns the round to be confirmed and the index to be applied."""
        self._replicate_now = True
        return self._round + 1, self.commit_index

    def confirmed_round(self) -> float:
        """The newest round that a majority has answered in this term."""
        return self._majority_value(self._peer_rounds, float("inf"), 0)

    def confirmed_by(self, round_: int) -> frozenset[str]:
        """Returns the members and learners that have answered the round, this leader included."""
        peers = (peer for peer, confirmed in self._peer_rounds.items() if confirmed >= round_)
        return frozenset((self.node_id, *peers))

    def answering(self, among: Iterable[str] | None = None) -> frozenset[str]:
        """Returns those of the members, or of `among`, that have not been silent for an election timeout.

        For a new leader that is all of them, so only `confirmed_by` proves that a manager is alive.
        One whose disk hangs does not count: it answers heartbeats, but can confirm nothing.
        """
        now, timeout = self.now(), self.election_seconds_max

        def answers(member: str) -> bool:
            is_heard = now - self.heard_at.get(member, float("-inf")) <= timeout
            return is_heard and self.conditions.sync_seconds(member, now, timeout) < HUNG_SYNC_SECONDS

        candidates = self.members if among is None else among
        return frozenset(member for member in candidates if member == self.node_id or answers(member))
