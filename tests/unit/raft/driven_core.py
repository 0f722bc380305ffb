"""One manager's core, named bob. The test plays all other managers, the clock and the snapshot files.

Unless a test says otherwise, the members are ann, bob and cat, and the time is 0.25. A snapshot ends at entry
300 of term 700, and entries 301 to 303, of terms 701 to 703, are committed. An election timeout is 0.75 s.

Names are longer than a letter, and numbers above 256, so that equal ones are different objects, as in use.
"""

from collections import deque
from types import SimpleNamespace
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.raft.core import Core
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import DATA, MEMBERSHIP, NOOP, RaftSettings
from tests.sim.harness.raft.scripted import ListMachine, Told
from tests.sim.harness.world.disks import Disk, DiskJournal

THREE, FIVE = "ann bob cat", "ann bob cat dan eve"
WRITE = DATA + b"write"


class Sent(NamedTuple):
    peer: str
    message: pb.RaftMessage
    after_sync: bool


class DrivenCore(Core):
    """A Raft core that the test drives. `hear*`, `run` and `campaign` return the messages it sent."""

    def __init__(self, members=THREE, *, terms=(701, 702, 703), commit=303, start=300, generation=0):
        """Builds the log, with `terms` for the entries after `start`. No `members` means an empty disk."""
        self.time = 0.25
        self.jitter = 0.5
        """Where random timeouts fall between their bounds."""
        self.sent, self.reads, self.writes = [], [], []
        self.machine = ListMachine()
        entries = [(NOOP, start, 700), *((WRITE, index, term) for index, term in enumerate(terms, start + 1))]
        self.journal = DiskJournal(Disk(entries, commit=commit) if members else Disk())
        super().__init__(
            node_id="bob",
            journal=self.journal,
            snapshot=snapshot(start, 700, members, generation) if members else None,
            machine=self.machine,
            settings=RaftSettings(),
            rng=SimpleNamespace(uniform=lambda low, high: low + self.jitter * (high - low)),
            send=lambda *sent: self.sent.append(Sent(*sent)),
            carrier=SimpleNamespace(
                read_part=lambda *read: self.reads.append(read),
                write_part=lambda *write: self.writes.append(write),
            ),
        )
        for peer in self.peers:
            self.peer_connected(peer)
        self.replicate()

    def now(self):
        return self.time

    def take_sent(self):
        """Returns and clears the sent messages."""
        sent, self.sent = self.sent, []
        return sent

    def log_terms(self):
        return {index: term for _, index, term in self.journal[:]}

    def hear(self, sender, term=None, **fields):
        """Receives a message, by default with the core's current term."""
        self.receive(received(sender), pb.RaftMessage(term=self.term if term is None else term, **fields))
        return self.take_sent()

    def answer(self, sender, term=None, **fields):
        """Receives a message and returns the only reply. Asserts that the reply waits for the disk sync."""
        [(peer, reply, after_sync)] = self.hear(sender, term, **fields)
        assert (peer, after_sync) == (sender, True)
        return reply

    def hear_leader(self, leader="ann", term=None, *, commit=0, round_=0, **fields):
        """Receives a heartbeat that matches the end of the log."""
        _, index, last_term = self.journal[-1]
        heartbeat = append(index, last_term, commit_index=commit, round=round_)
        return self.hear(leader, term, append_entries=heartbeat, **fields)

    def hear_confirmation(self, sender, index, term=None, **fields):
        return self.hear(sender, term, append_reply=dict(success=True, next_index=index + 1, **fields))

    def hear_rejection(self, sender, next_index):
        return self.hear(sender, append_reply={"reset": True, "next_index": next_index})

    def hear_vote(self, sender, term, *, pre_vote=False):
        return self.hear(sender, term, vote_reply={"granted": True, "pre_vote": pre_vote})

    def run(self, after_seconds=0.0):
        """Advances the clock and runs one round: replicate, sync, advance."""
        self.time += after_seconds
        self.replicate()
        self.journal.sync()
        self.advance()
        return self.take_sent()

    def propose(self, *commands):
        """Proposes the commands, and returns for each an object that records its outcome."""
        proposals = [Told(command) for command in commands]
        self.take_proposals(deque((proposal.data, proposal.answer) for proposal in proposals))
        return proposals

    def campaign(self):
        """Advances to the election deadline, and returns the pre-vote requests."""
        self.time = self.deadline()
        return self.run()

    def stand(self):
        """Becomes a candidate in the next term."""
        for peer, request, _ in self.campaign():
            self.hear_vote(peer, request.term, pre_vote=True)
        self.run()
        return self

    def win(self):
        """Becomes the leader of the next term, and has sent nothing yet."""
        self.stand()
        for peer in self.peers:
            self.hear_vote(peer, self.term)
        return self

    def lead(self):
        """Becomes a leader that has had two rounds, and whose whole log all have confirmed.

        By default the time is then 1.0, the term 704 and the last entry 304.
        """
        self.win().run()
        for peer in self.peers:
            self.hear_confirmation(peer, self.last_index)
        self.advance()
        self.begin_read()
        self.run()
        return self

    def follow(self, leader="ann"):
        self.hear_leader(leader)
        return self

    def step_down(self):
        """Runs a round after the longest election timeout, so that a leader steps down."""
        self.run(after_seconds=1.25)
        return self


def received(name):
    """Returns an equal but distinct string, as parsing a message does."""
    return name.encode().decode()


def member(name):
    return pb.RaftMember(node_id=name, address=f"{name}:1")


def snapshot(last_index, last_term, members=THREE, generation=0):
    return Snapshot(last_index, last_term, [member(name) for name in members.split()], generation)


def change(action, name):
    """Returns the log command of a membership change."""
    return MEMBERSHIP + pb.MembershipChange(action=action, member=member(name)).SerializeToString()


def append(prev_index, prev_term, *entries, **fields):
    """Builds an AppendEntries message. Each entry is a term, or a pair of a term and a command."""
    message = pb.AppendEntries(prev_index=prev_index, prev_term=prev_term, **fields)
    for index, entry in enumerate(entries, prev_index + 1):
        term, command = entry if isinstance(entry, tuple) else (entry, WRITE)
        message.entries.add(index=index, term=term, command=command)
    return message


def vote_request(last_log_index=303, last_log_term=703, **fields):
    return pb.RequestVote(last_log_index=last_log_index, last_log_term=last_log_term, **fields)
