"""What a manager does while its journal is being synced, so that a slow disk does not silence it.

A thread owns the journal meanwhile. Nothing in here changes the log, the term, the vote or the commit index,
and nothing that is sent says that anything is on disk. What needs any of that waits for the next round.

All that is sent are heartbeats, and replies that neither confirm nor reject.
"""

import structlog

from swarmlet.api import pb
from swarmlet.raft.conditions import SLOW_SYNC_SECONDS
from swarmlet.raft.leader import LeaderRole
from swarmlet.raft.state import LEADER

FASTER_FACTOR = 4
"""A leader hands over only to managers whose syncs are this many times as fast as its own."""
IDLE_HANG_SECONDS = 5.0
"""How long a leader waits for its disk if no entry shows how fast those of the others are at present."""

log = structlog.get_logger(__name__)


class DuringSync(LeaderRole):
    _last_logged_sync = 0

    def receive_during_sync(self, sender: str, message: pb.RaftMessage) -> None:
        """Records that the sender of a message of this term is alive. The next round handles the message."""
        if message.term != self.term or self._is_stale_generation(sender, message.generation):
            return
        kind = message.WhichOneof("message")
        if self.state == LEADER:
            if kind == "snapshot_reply" and sender in self.match_index:
                self._record_response(sender, message.snapshot_reply.round)
        elif kind in ("append_entries", "snapshot_chunk"):
            self._hear_leader(sender, getattr(message, kind).round)

    def is_reply_to_leader(self, message: pb.RaftMessage) -> bool:
        """Whether this is an append reply to this leader in its term, which may be handled during a sync."""
        return self.state == LEADER and message.term == self.term and message.HasField("append_reply")

    def tick_during_sync(self, number: int, seconds: float) -> None:
        """Sends heartbeats and slow-sync notices to the peers. Sync `number` has taken `seconds` so far."""
        now = self.now()
        self.conditions.record_sync(self.node_id, number, seconds, now)
        if seconds >= SLOW_SYNC_SECONDS and number != self._last_logged_sync:
            self._last_logged_sync = number
            log.warning("the disk is slow: changes to the swarm wait for it", may_repeat=True)
        # Every receiver ignores a reply of term 0, but notes that its sender can be reached.
        notice = pb.RaftMessage(append_reply=pb.AppendReply())
        notice.sync.number, notice.sync.seconds = number, seconds
        for peer in self.peers:
            self._send_message(peer, notice, False)
        if self.state == LEADER:
            self._lead_during_sync(seconds, now)
        else:
            self._answer_leader()

    def _answer_leader(self) -> None:
        """Confirms the leader's newest round, but no entry.

        That is enough for reads: they only need to know that this manager had not voted in a later term when
        the round began, and the term in memory is never behind the one on disk.
        """
        leader, term, round_ = self._leader_round
        if leader and term == self.term:
            reply = pb.RaftMessage(term=term, append_reply=pb.AppendReply(round=round_))
            self._send_message(leader, reply, False)

    def _lead_during_sync(self, seconds: float, now: float) -> None:
        """Keeps replicating, or steps down if the quorum is lost or other managers have faster disks."""
        self._check_quorum(now)
        if self.state != LEADER:
            return
        successor = self._faster_successor(seconds, now)
        if successor is None:
            self._replicate_now = True
            self.replicate()
            return
        log.error(
            "stepping down: the disk does not respond, and other managers have faster ones",
            seconds=round(seconds, 1),
            term=self.term,
        )
        self._send(successor, after_sync=False, timeout_now=pb.TimeoutNow(), sender_address=self._own_address)
        self._become_follower(self.term, None)
        self._postpone_election()

    def _faster_successor(self, seconds: float, now: float) -> str | None:
        """Returns the manager to hand over to, if a majority would commit much sooner without this one.

        Where all disks are slow, as on shared storage, another leader would be no better, and electing it
        would take several more syncs. So this one stays, however long its sync takes.
        """
        if seconds < self._settings.election_seconds_max:
            return None
        others = sorted(self.answering() - {self.node_id})
        faster = [
            peer for peer in others if FASTER_FACTOR * self.conditions.sync_seconds(peer, now) < seconds
        ]
        if seconds < IDLE_HANG_SECONDS:
            faster = [peer for peer in faster if self.match_index[peer] > self.commit_index]
        if len(faster) < self._quorum():
            return None
        return max(faster, key=self.match_index.__getitem__)
