"""The Raft protocol. It runs on PySyncObj's state, and replaces the library's own protocol code.

Used by `node` only, from one thread at a time. One round of a manager is

    receive(...) for what came in, take_proposals(...), replicate()
    -> the journal is synced ->
    advance()

so that `advance`, which counts votes for entries and answers callers, only ever sees
what is on disk. Messages that promise something about the log, the term or the vote
are marked `after_sync`; the node sends those once the sync is done. `during_sync` covers
what a manager does meanwhile.

How it differs from PySyncObj 0.3.17; each point corrects a defect:
  - late acks: nextIndex never falls below matchIndex + 1, and a follower only
    truncates at a real conflict, never what it has committed;
  - acks and snapshot replies carry the term, stale ones are ignored;
  - a follower's commit index only covers entries verified against this leader;
  - the reply to a rejected append says where to continue, so a conflicting tail is
    always found;
  - one membership change at a time, undone when its entry is truncated;
  - a message that asks for an answer has its sender's address, so that a manager
    whose log is too old to know the sender can answer;
  - a caller is always answered: done, not done, or unknown;
  - an exception of the state machine is that entry's result;
  - a snapshot is installed only after its checksum was verified and it is on disk;
  - votes are a set of voters, and only members' votes count;
  - a manager that lost its log, for example by a demotion and a promotion, does not
    vote until it has the log again;
  - pre-vote and leader stickiness: a node that returns, or hears no leader, does not
    depose a leader that a majority hears;
  - a leader that a majority does not answer steps down;
  - a group re-created from one manager accepts no messages from the rest of the old one;
  - a message that is impossible is refused; one that contradicts committed entries
    stops this manager, which keeps them.
"""

import structlog

from swarmlet.api import pb
from swarmlet.api.features import VersionTooOld
from swarmlet.raft.directory import LogDiverged
from swarmlet.raft.during_sync import DuringSync
from swarmlet.raft.follower import FollowerRole
from swarmlet.raft.state import DATA, LEADER, Outcome
from swarmlet.raft.validation import message_error
from swarmlet.raft.wal import Entry

APPLY_ENTRIES_MAX = 256
APPLY_BYTES_MAX = 16 << 10
"""How much is applied in one round, so that a long backlog does not delay heartbeats."""

log = structlog.get_logger(__name__)


class Core(DuringSync, FollowerRole):
    """One manager's Raft protocol. All durable state is in the given journal and snapshot."""

    def receive(self, sender: str, message: pb.RaftMessage) -> None:
        """Validates a peer's message, and dispatches it by kind and term."""
        if (reason := message_error(message, self.term)) is not None:
            log.error("refused a message from a manager", sender=sender, reason=reason)
            return
        kind = message.WhichOneof("message")
        if kind != "removed" and self._is_stale_generation(sender, message.generation):
            # The old group's leader may know only followers of the new one. Any other sender may be a
            # learner, which only the leader knows.
            if self.leads or kind in ("append_entries", "snapshot_chunk"):
                self._note_contact(sender, message.sender_address)
                self._send(sender, removed=pb.Removed())
            return
        if kind == "request_vote":
            self._on_request_vote(sender, message.term, message.sender_address, message.request_vote)
        elif kind == "vote_reply":
            self._on_vote_reply(sender, message.term, message.vote_reply)
        elif kind == "removed":
            self._on_removed(message.term, message.generation)
        elif message.term < self.term:
            if kind in ("append_entries", "snapshot_chunk"):
                # The term of the reply tells a former leader to step down.
                self._send(sender, append_reply=pb.AppendReply(next_index=self.last_index + 1))
        elif kind in ("append_entries", "snapshot_chunk"):
            self._on_leader_message(sender, message)
        elif message.term > self.term:
            self._become_follower(message.term, None)
        elif kind == "append_reply":
            self._on_append_reply(sender, message.append_reply)
        elif kind == "snapshot_reply":
            self._on_snapshot_reply(sender, message.snapshot_reply)
        elif kind == "timeout_now" and sender == self.leader_id:
            self._start_election(transfer=True)

    def _on_leader_message(self, sender: str, message: pb.RaftMessage) -> None:
        """Handles entries or a part of a snapshot from the leader.

        Raises LogDiverged: following this leader may drop the last copy of acknowledged entries.
        """
        if (index := self._first_contradiction(message)) is not None:
            self.observe_generation(message.generation)
            if self.was_superseded:
                return
            raise LogDiverged(
                f"the leader at {message.sender_address or sender} lacks acknowledged changes that this "
                f"manager has: their logs differ at entry {index}, and entries up to {self.commit_index} are "
                "committed here. The managers that elected it have lost data, or run on old copies of it"
            )
        self._follow(sender, message)
        if message.HasField("append_entries"):
            self._on_append(sender, message.append_entries)
        else:
            self._on_snapshot_chunk(sender, message.snapshot_chunk)

    def advance(self) -> None:
        """Commits, applies, answers callers, steps down or campaigns. Only what is on disk is counted."""
        now = self.now()
        if self._is_vote_unsent:
            # The vote, or the request for votes, leaves only now: the wait for the outcome begins here.
            self._is_vote_unsent = False
            self._postpone_election()
        if self.state == LEADER:
            self._advance_commit()
            self._check_quorum(now)
        elif self.node_id in self.members and now >= self.election_deadline:
            self._campaign()
        self._apply_committed()

    def _apply_committed(self) -> None:
        size = 0
        for _ in range(APPLY_ENTRIES_MAX):
            if self.applied_index >= self.commit_index or size >= APPLY_BYTES_MAX:
                break
            index = self.applied_index + 1
            entry = self._entry(index)
            assert entry is not None, "committed entries behind the applied one are in the log"
            size += len(entry[0])
            result = self._apply(entry)
            self.applied_index = index
            waiting = self._waiting.pop(index, None)
            if waiting is not None:
                term, callback = waiting
                callback(result, None if term == entry[2] else Outcome.DISCARDED)

    def _apply(self, entry: Entry) -> object:
        """Applies a data entry to the state machine. Returns the result, or the exception that it raised."""
        command, index, _ = entry
        if command[:1] != DATA:
            return None
        try:
            return self._machine.apply(index, command[1:])
        except VersionTooOld:
            raise
        except Exception as error:
            # The entry fails in the same way on every manager: it must not stop all of them for ever.
            log.exception("the state machine failed on an entry", index=index)
            return error

    @property
    def has_backlog(self) -> bool:
        """Whether work is pending, so that the next protocol round should run without delay."""
        return self.applied_index < self.commit_index or self._replicate_now

    def deadline(self) -> float:
        """Returns when the next protocol round is due without a new event, on the monotonic clock."""
        if self.state == LEADER:
            return min(self._heartbeat_due, self._commit_notify_by)
        if self.node_id not in self.members:
            return float("inf")
        return self.election_deadline
