"""Leader election with pre-vote, so that a candidate does not disturb a healthy leader.

A follower that hears no leader first asks whether it would win; only then does it raise the term. A manager
that hears a leader does not vote, unless that leader asked for the election.
"""

from collections.abc import Sequence

import structlog

from swarmlet.api import pb
from swarmlet.raft.state import CANDIDATE, FOLLOWER, LEADER, EngineState

MISSED_LEADER_SHARES = (0.4, 1.0)
"""How long a disconnected leader may take to reconnect, in fractions of the shortest election timeout."""

log = structlog.get_logger(__name__)


class Elections(EngineState):
    was_superseded = False
    """Whether this manager was removed because the group was re-created from another manager."""
    _last_leader: tuple[str, int] | None = None
    """The last leader and its term. None if it handed over or disconnected, so is not reported as silent."""
    reported_managers: Sequence[pb.ManagerAddress] = ()
    """The managers as this node's agent last heard of them. They are asked too when the leader is silent.

    Only a leader tells a manager that it was removed, and all managers of its log may have left since.
    """

    def _follow(self, leader: str, message: pb.RaftMessage) -> None:
        """Accepts the sender of an append or a snapshot chunk as the leader."""
        # A leader knows its own address, while the log here may still have an older one.
        self._note_contact(leader, message.sender_address)
        if message.term > self.term or self.state != FOLLOWER or self.leader_id != leader:
            self._become_follower(message.term, leader)
        self._pre_vote_term = 0
        self._note_leadership(leader)
        self._is_leader_transferring = message.is_transferring
        self._hear_leader(leader, message.append_entries.round or message.snapshot_chunk.round)

    def _hear_leader(self, leader: str, round_: int) -> None:
        """Records the leader's heartbeat, and resets the election timer."""
        self._leader_heard_at = now = self.now()
        self._leader_round = leader, self.term, round_
        self.conditions.record_message(leader, self.term, now, self._settings.heartbeat_seconds)
        self._postpone_election()

    def _note_leadership(self, leader: str) -> None:
        """Records this term's leader, and counts a predecessor that went silent as lost."""
        if self._last_leader is not None and self._last_leader[1] < self.term:
            self.conditions.record_lost_leader(self._last_leader[0], self.now())
        self._last_leader = leader, self.term

    def _has_live_leader(self) -> bool:
        if self.state == LEADER:
            return True
        return self.leader_id is not None and self.now() - self._leader_heard_at < self.election_seconds_min

    def peer_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        """Records a disconnect, and campaigns earlier if the peer was the leader, which may have died.

        A leader that is alive reconnects before that, or is still heard by the managers that
        are asked for a pre-vote. Bad conditions do not lengthen this wait: they explain silence, but not a
        closed connection. A connection that has `timed_out` is only silence, and gets the whole timeout.
        """
        super().peer_disconnected(peer)
        if self.state == FOLLOWER and peer == self.leader_id and not timed_out:
            if self.now() - self._leader_heard_at < self._settings.election_seconds_min:
                self._last_leader = None
            self._leader_heard_at = float("-inf")
            timeout = self._rng.uniform(*MISSED_LEADER_SHARES) * self._settings.election_seconds_min
            self.election_deadline = min(self.election_deadline, self.now() + timeout)

    @property
    def missing_entries(self) -> int:
        """How many entries the last leader committed beyond this log. Candidates need them to get a vote."""
        return max(0, self._leader_commit_index - self.last_index)

    def _campaign(self) -> None:
        """Asks for pre-votes: only an election that can be won may disturb the others with a new term.

        A candidate stays one meanwhile. Votes that slow disks or links have held up then still elect it.
        """
        if self.leader_id is not None:
            log.warning(
                "the leader is silent; asking for an election", leader=self.leader_id, may_repeat=True
            )
        self.leader_id = None
        self._postpone_election()
        if not self._pre_vote_term and self.missing_entries:
            log.warning(
                "this manager waits for one that has all entries that the last leader had confirmed",
                last_entry=self.last_index,
                commit_index=self._leader_commit_index,
            )
        is_eligible = self._is_log_up_to_date(self._journal[-1][2], self.last_index)
        self._pre_votes = {self.node_id} if is_eligible else set()
        self._pre_vote_term = self.term + 1
        if self._is_majority(self._pre_votes):
            self._start_election()
            return
        for manager in self.reported_managers:
            if manager.node_id not in self.members:
                self._note_contact(manager.node_id, manager.address)
        self._request_votes(self._pre_vote_term, pre_vote=True, transfer=False)

    def _start_election(self, *, transfer: bool = False) -> None:
        self._pre_vote_term = 0
        if transfer:
            self._last_leader = None
        self.leader_id, self.state = None, CANDIDATE
        self._enter_term(self.term + 1, self.node_id)
        self._postpone_election()
        self._votes = {self.node_id}
        if self._is_majority(self._votes):
            self._lead()
            return
        self._request_votes(self.term, pre_vote=False, transfer=transfer)

    def _request_votes(self, term: int, *, pre_vote: bool, transfer: bool) -> None:
        request = pb.RequestVote(
            last_log_index=self.last_index,
            last_log_term=self._journal[-1][2],
            pre_vote=pre_vote,
            transfer=transfer,
        )
        # Contacts are no members by this log, but one may be the leader, whose log is newer.
        for peer in {**self.members, **self._contacts} if pre_vote else self.members:
            if peer != self.node_id:
                message = pb.RaftMessage(term=term, request_vote=request, sender_address=self._own_address)
                self._send_message(peer, message, True)

    def _on_request_vote(self, sender: str, term: int, address: str, request: pb.RequestVote) -> None:
        self._note_contact(sender, address)
        if sender not in self.members and self._is_known_non_member(sender):
            self._send(sender, removed=pb.Removed())
            return
        is_current = self._is_log_up_to_date(request.last_log_term, request.last_log_index)
        if request.pre_vote:
            granted = term > self.term and is_current and not self._has_live_leader()
            if granted:
                self._yield_to(sender)
            reply = pb.VoteReply(pre_vote=True, granted=granted, leader=self._known_leader())
            response = pb.RaftMessage(term=term if granted else self.term, vote_reply=reply)
            self._send_message(sender, response, True)
            return
        if term > self.term:
            if self._has_live_leader() and not request.transfer:
                return
            if request.transfer:
                self._last_leader = None
            self._become_follower(term, None)
        may_vote = term == self.term and self.state == FOLLOWER and self.voted_for in (None, sender)
        granted = is_current and may_vote
        if granted:
            self._enter_term(term, sender)
            self._postpone_election()
        self._send(sender, vote_reply=pb.VoteReply(granted=granted))

    def _yield_to(self, candidate: str) -> None:
        """Holds back this manager's own campaign after it has granted a pre-vote.

        Two candidates would split the votes, which costs a whole election timeout. Of two that have asked at
        the same time, each gets the other's request before its answer, and the smaller id continues.
        """
        pause = MISSED_LEADER_SHARES[0] * self._settings.election_seconds_min
        self.election_deadline = max(self.election_deadline, self.now() + pause)
        if candidate < self.node_id:
            self._pre_vote_term = 0

    def _is_log_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Whether a log with this last entry may have all committed entries, as far as this manager knows.

        A manager that was removed and added again has lost entries that it had confirmed. It must not vote
        until it has the whole log again, although older entries in that may already list it as a member.
        """
        own_term = self._journal[-1][2]
        is_new_here = own_term == 0
        return (
            not is_new_here
            and (last_term, last_index) >= (own_term, self.last_index)
            and last_index >= self._leader_commit_index
        )

    def _known_leader(self) -> pb.RaftMember | None:
        leader = self.leader_id
        if leader is None or leader not in self.members:
            return None
        address = self._own_address if leader == self.node_id else self.peers[leader]
        return pb.RaftMember(node_id=leader, address=address)

    def _is_known_non_member(self, sender: str) -> bool:
        """Whether this leader knows for certain that `sender` is no member and is not becoming one."""
        return (
            self.leads and sender not in self._learners and self._configurations[-1][0] <= self.commit_index
        )

    def _on_removed(self, term: int, generation: int) -> None:
        """Handles the leader's notice that this manager was removed. Ignores a stale notice."""
        # A manager that was added again since was first brought up to date, so it has entries of a later
        # term or a newer group. Its current term proves nothing: it may have raised that itself.
        is_current = term >= self._journal[-1][2] and generation == self.generation
        # If it was added again in the same term, it hears the leader and asks for no votes: the message
        # then answers a request that it sent before.
        is_campaigning = self._pre_vote_term > 0 or self.state == CANDIDATE
        self.observe_generation(generation)
        if is_current and is_campaigning:
            self.was_removed = True

    def observe_generation(self, generation: int) -> None:
        """Marks this manager as superseded if `generation` is newer than that of its group.

        Call it when this manager learns, outside of the protocol, that it is not part of that group.
        """
        if generation > self.generation:
            self.was_superseded = self.was_removed = True

    def _on_vote_reply(self, sender: str, term: int, reply: pb.VoteReply) -> None:
        if sender not in self.members:
            return
        if reply.HasField("leader"):
            self._note_leader(reply.leader)
        if not reply.granted:
            if term > self.term:
                self._become_follower(term, None)
            return
        if reply.pre_vote:
            if self._pre_vote_term == term and self.state != LEADER:
                self._pre_votes.add(sender)
                if self._is_majority(self._pre_votes):
                    self._start_election()
        elif self.state == CANDIDATE and term == self.term:
            self._votes.add(sender)
            if self._is_majority(self._votes):
                self._lead()

    def _note_leader(self, leader: pb.RaftMember) -> None:
        """Connects to a leader that this log does not list, or lists at an outdated address."""
        is_connected_member = leader.node_id in self.members and self.is_connected(leader.node_id)
        if leader.node_id != self.node_id and not is_connected_member:
            self._note_contact(leader.node_id, leader.address)

    def _is_majority(self, voters: set[str]) -> bool:
        return len(voters & self.members.keys()) >= self._quorum()

    def _lead(self) -> None:
        """Becomes the leader after winning an election."""
        self._pre_vote_term = 0
        self._is_leader_transferring = False
        self._note_leadership(self.node_id)
        self._peer_rounds.clear()
        self._flights.clear()
        self._become_leader()

    def transfer_leadership(self, target: str) -> bool:
        """Asks `target` to take over; False when it is no member or lacks entries."""
        match = self.match_index.get(target, 0)
        if self.state != LEADER or target not in self.members or match != self.last_index:
            return False
        self._send(target, timeout_now=pb.TimeoutNow(), sender_address=self._own_address)
        return True
