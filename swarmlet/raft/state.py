"""One manager's protocol state, which every part of the protocol shares. `core.Core` is the protocol.

The state is PySyncObj's, under readable names; no other module knows PySyncObj's own. Of its code, only
this runs:
  - the constructor, which makes the state;
  - `__onBecomeLeader`: a new leader starts every follower afresh and opens its term with an entry;
  - `__setCurrentTerm`, which has the journal keep the term and the vote.
Replaced are its elections, replication, membership changes and snapshots, since they lose acknowledged
writes (`core` lists the defects), and what they ran on: its tick, as a round here syncs the journal
before anything is counted or promised; its journal, which never syncs; its transport, which accepts
any caller and unpickles what it sends; and its clock and random timeouts, which no simulation can set.
"""

import random
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from operator import attrgetter
from typing import Any, Protocol

import structlog
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from swarmlet.api import pb
from swarmlet.api.wire import ELECTION_TICKS, ELECTION_TICKS_MAX
from swarmlet.raft.conditions import Conditions
from swarmlet.raft.consensus import StateMachine
from swarmlet.raft.snapshot import Snapshot, SnapshotSource
from swarmlet.raft.wal import Entry, Journal, JournalCorrupt

if VERSION != "0.3.17":
    raise ImportError(f"PySyncObj {VERSION} found; the corrections in here are for exactly 0.3.17")

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

DATA, NOOP, MEMBERSHIP = b"\x00", b"\x01", b"\x02"
"""First byte of a command; 0-2 are PySyncObj's own numbers for the same."""

ENTRIES_FOR_TRANSFERS_MAX = 50_000
"""How many entries before the newest snapshot are kept for followers that are still sent an older one."""
SNAPSHOT_LOG_RATIO = 4
"""A snapshot of up to this many times the bytes of the log costs much less than applying that log did."""
CONTACTS_MAX = 8
HEARTBEAT_TICKS_MAX = 10
ADAPTED_SECONDS_MAX = 5.0
"""The limit up to which the shortest election timeout grows in bad conditions."""
TRANSFER_SECONDS = 3.0
"""The shortest election timeout while bulk data passes through the leader."""
STALL_FACTOR = 3
VOTE_SYNCS = 2
"""The syncs that a vote may take: a voter may have to finish one before it syncs its vote."""
UNDOUBLED_TERMS = 2
"""Terms without a commit before the election timeout doubles. Even a healthy group has split votes."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class RaftSettings:
    heartbeat_seconds: float = 0.1
    election_seconds_min: float = 0.5
    election_seconds_max: float = 1.0
    snapshot_entries: int = 10_000
    """Applied entries after which the log is compacted into a snapshot."""
    snapshot_entries_min: int = 1_000
    """The same while the state is small. A restarted manager answers only after its replay."""
    snapshot_bytes: int = 32 << 20
    snapshot_chunk_bytes: int = 256 << 10
    slow_follower_entries: int = 500
    """How many entries before a snapshot are kept, as they are cheaper for a follower slightly behind."""
    slow_follower_bytes: int = 8 << 20
    """The most that these entries may take up."""

    def tuned(self, config: pb.RaftConfig) -> RaftSettings:
        """Returns these settings as a cluster's spec changes them.

        A tick is `heartbeat_seconds`; 0 changes nothing. Election timeouts never get shorter, nor fewer
        heartbeats long: busy managers would depose each other.
        """
        heartbeat_ticks = min(max(config.heartbeat_tick, 1), HEARTBEAT_TICKS_MAX)
        factor = max(min(config.election_tick, ELECTION_TICKS_MAX) / ELECTION_TICKS, heartbeat_ticks)
        snapshot_entries = config.snapshot_interval or self.snapshot_entries
        wants_fewer_snapshots = snapshot_entries > RaftSettings.snapshot_entries
        return replace(
            self,
            heartbeat_seconds=self.heartbeat_seconds * heartbeat_ticks,
            election_seconds_min=self.election_seconds_min * factor,
            election_seconds_max=self.election_seconds_max * factor,
            snapshot_entries=snapshot_entries,
            snapshot_entries_min=snapshot_entries if wants_fewer_snapshots else self.snapshot_entries_min,
            slow_follower_entries=config.log_entries_for_slow_followers or self.slow_follower_entries,
        )


class Outcome(Enum):
    """How a proposal ended when it was not applied here."""

    NOT_LEADER = "not leader"
    DISCARDED = "discarded"
    UNKNOWN = "unknown"
    REFUSED = "refused"


type ProposalCallback = Callable[[object, Outcome | None], None]
type SendFunction = Callable[[str, pb.RaftMessage, bool], None]
"""peer, message, after_sync"""


def _syncobj_attribute(name: str) -> Any:
    """Returns a property that reads and sets PySyncObj's private attribute `name`."""
    mangled_name = f"_SyncObj__{name}"
    return property(attrgetter(mangled_name), lambda state, value: setattr(state, mangled_name, value))


class Inflights:
    """The appends sent to one follower and not acknowledged yet, with their total size."""

    def __init__(self) -> None:
        self._sent: deque[tuple[int, int]] = deque()
        self.bytes = 0

    def sent(self, last_index: int, size: int) -> None:
        """Records an append of `size` bytes that ends at `last_index`."""
        self._sent.append((last_index, size))
        self.bytes += size

    def confirmed(self, index: int) -> None:
        """Drops the appends that the follower has acknowledged, up to `index`."""
        while self._sent and self._sent[0][0] <= index:
            self.bytes -= self._sent.popleft()[1]


@dataclass
class SnapshotTransfer:
    """A snapshot that the leader sends to one follower."""

    last_index: int
    last_term: int
    source: SnapshotSource | None = None
    """None until the first part is read."""
    acknowledged: int = 0
    is_reading: bool = False
    sent_at: float = float("-inf")
    """When the last part was sent."""


@dataclass(eq=False)
class IncomingSnapshot:
    """A snapshot that this follower receives."""

    last_index: int
    last_term: int
    sender: str
    size: int = 0
    """How many of its bytes are in a file."""
    is_busy: bool = False
    """A part is being written, or the whole snapshot is being installed."""


class SnapshotCarrier(Protocol):
    """Reads and writes snapshots for the protocol, without making it wait.

    Each call is answered later, in the protocol's own thread.
    """

    def read_part(self, peer: str, transfer: SnapshotTransfer) -> None:
        """Begins to read the next part for a peer.

        Answered by `part_read` with what follows `transfer.acknowledged`, or by `part_not_read`.
        """

    def write_part(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        """Begins to write a part from the leader.

        Answered by `part_written`, and after the last part also by `install` or `refuse_snapshot`.
        """


class EngineState(SyncObj):  # type: ignore[misc]
    """One manager's protocol state. Everything durable is in the journal and the snapshot given."""

    state: int = _syncobj_attribute("raftState")
    term: int = _syncobj_attribute("raftCurrentTerm")
    voted_for: str | None = _syncobj_attribute("votedForNodeId")
    """The vote in this term; `_enter_term` sets the term and the vote together."""
    leader_id: str | None = _syncobj_attribute("raftLeader")
    commit_index: int = _syncobj_attribute("raftCommitIndex")
    applied_index: int = _syncobj_attribute("raftLastApplied")
    election_deadline: float = _syncobj_attribute("raftElectionDeadline")
    next_index: dict[str, int] = _syncobj_attribute("raftNextIndex")
    """The index of the next entry to send to each peer."""
    match_index: dict[str, int] = _syncobj_attribute("raftMatchIndex")
    """The highest index that each peer is known to have replicated."""
    heard_at: dict[str, float] = _syncobj_attribute("lastResponseTime")
    """When each peer last answered this leader."""
    _connected: set[str] = _syncobj_attribute("connectedNodes")
    _others: set[str] = _syncobj_attribute("otherNodes")
    _opening_index: int = _syncobj_attribute("noopIDx")
    """The index of the entry with which this leader opened its term."""

    def __init__(
        self,
        *,
        node_id: str,
        journal: Journal,
        snapshot: Snapshot | None,
        machine: StateMachine,
        settings: RaftSettings,
        rng: random.Random,
        send: SendFunction,
        carrier: SnapshotCarrier,
    ) -> None:
        """Loads the state from the journal and the snapshot. `machine` must already hold the snapshot.

        Raises JournalCorrupt when log and snapshot disagree.
        """
        self.node_id = node_id
        self._machine = machine
        self._settings = settings
        self._rng = rng
        self._transmit = send
        self._snapshot_manager = carrier
        self._journal = journal
        self._votes: set[str] = set()
        self._pre_votes: set[str] = set()
        self._pre_vote_term = 0
        self._leader_heard_at = float("-inf")
        self._leader_round = "", 0, 0
        """The leader that was heard last, its term and its newest round."""
        self._is_vote_unsent = False
        self.conditions = Conditions()
        self.transfers = 0
        """How many images and volumes are passing through this manager."""
        self._is_leader_transferring = False
        self._waiting: dict[int, tuple[int, ProposalCallback]] = {}
        self._round = 0
        self._peer_rounds: dict[str, int] = {}
        self._replicate_now = False
        self._heartbeat_due = 0.0
        self._flights: dict[str, Inflights] = {}
        self._contacts: dict[str, str] = {}
        self._learners: dict[str, str] = {}
        # The round's messages, which followers share, by next index and whether they may hold entries.
        self._appends: dict[tuple[int, bool], tuple[pb.RaftMessage, int]] = {}
        self._transfers: dict[str, SnapshotTransfer] = {}
        self._incoming: IncomingSnapshot | None = None
        self._bytes_since_snapshot = 0
        self._snapshot_index = snapshot.last_index if snapshot else 1
        self.was_removed = False
        self.reached_at = ""
        """This manager's address, if its owner knows a newer one than the log."""
        fit_log_to_snapshot(journal, snapshot)
        self.generation = snapshot.generation if snapshot else 0
        base = {member.node_id: member.address for member in snapshot.members} if snapshot else {}
        self._configurations: list[tuple[int, dict[str, str]]] = [(self._snapshot_index, base)]
        self._leader_commit_index = journal.commit_index
        """The commit index of the leader heard last: this log may not reach so far yet."""
        self._start_engine(journal)
        for entry in journal[:]:
            if entry[1] > self._snapshot_index:
                self._bytes_since_snapshot += len(entry[0])
                self._note_membership(entry)
        self._adopt_configuration()
        if self.members.keys() == {self.node_id}:
            # There is no leader to wait for.
            self.election_deadline = self.now()

    def _start_engine(self, journal: Journal) -> None:
        """Initializes PySyncObj with the journal's log, term, vote and commit index."""
        conf = SyncObjConf(autoTick=False)
        super().__init__(self.node_id, [], conf=conf, nodeClass=str, transport=Transport(None, None, None))
        self._SyncObj__raftLog = journal
        self.term = max(journal.term, journal[-1][2])
        self.voted_for = journal.vote
        self.applied_index = self._snapshot_index
        commit = min(journal.commit_index, self.last_index)
        self._set_commit(max(commit, self._snapshot_index))
        self._postpone_election()

    @property
    def last_index(self) -> int:
        return self._journal[-1][1]

    @property
    def members(self) -> Mapping[str, str]:
        """Voting managers and their addresses, as the newest entry in the log says."""
        return self._configurations[-1][1]

    @property
    def peers(self) -> Mapping[str, str]:
        """The managers that this one keeps connections to, and their addresses."""
        addresses_by_id = {**self._learners, **self.members, **self._contacts}
        return {node_id: address for node_id, address in addresses_by_id.items() if node_id != self.node_id}

    @property
    def leads(self) -> bool:
        """Whether this manager is the leader and has applied all that earlier leaders committed."""
        return self.state == LEADER and self.applied_index >= self._opening_index

    def configure(self, settings: RaftSettings) -> None:
        self._settings = settings

    def now(self) -> float:
        """Returns the seconds of a monotonic clock."""
        return time.monotonic()

    def _set_commit(self, index: int) -> None:
        self.commit_index = index
        # If the whole log is committed, the journal also notes how far the leader had committed beyond
        # it: see `_is_log_up_to_date`. After a restart, only entries in the log count as committed.
        self._journal.commit_index = (
            max(index, self._leader_commit_index) if index == self.last_index else index
        )

    def _entry(self, index: int) -> Entry | None:
        position = index - self._journal[0][1]
        return self._journal[position] if 0 <= position < len(self._journal) else None

    def is_connected(self, peer: str) -> bool:
        return peer in self._connected

    def peer_connected(self, peer: str) -> None:
        self._connected.add(peer)
        if peer in self.match_index:
            # A follower that has confirmed nothing yet answers with the index to continue from.
            match = self.match_index[peer]
            self.next_index[peer] = (match or self.last_index) + 1
        self._transfers.pop(peer, None)
        self._flights.pop(peer, None)
        self._replicate_now = True

    def peer_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        self._connected.discard(peer)
        self._transfers.pop(peer, None)

    def _note_contact(self, sender: str, address: str) -> None:
        """Connects to a sender that expects a reply at an address which the local log does not list."""
        if not address or self.peers.get(sender) == address:
            return
        self._contacts.pop(sender, None)
        self._contacts[sender] = address
        while len(self._contacts) > CONTACTS_MAX:
            self._contacts.pop(next(iter(self._contacts)))

    def _append(self, entry: Entry) -> None:
        self._journal.add(*entry)
        self._bytes_since_snapshot += len(entry[0])
        if self._note_membership(entry):
            self._adopt_configuration()

    def _note_membership(self, entry: Entry) -> bool:
        """Records the new configuration if the entry is a membership change. Returns whether it is one."""
        command, index, _ = entry
        if command[:1] != MEMBERSHIP:
            return False
        change = pb.MembershipChange.FromString(command[1:])
        self.generation = max(self.generation, change.generation)
        self._configurations.append((index, members_after(change, self.members)))
        return True

    def _adopt_configuration(self) -> None:
        """Tracks replication progress for new members, and drops that of removed ones."""
        others = self.members.keys() - {self.node_id}
        for gone in self._others - others:
            self._forget_progress(gone)
        for new in others - self._others:
            self._learners.pop(new, None)
            self.next_index.setdefault(new, self.last_index + 1)
            self.match_index.setdefault(new, 0)
            self.heard_at.setdefault(new, self.now())
        self._others = others
        self._contacts.clear()

    def _forget_progress(self, node_id: str) -> None:
        by_id: tuple[dict[str, Any], ...] = (self.next_index, self.match_index, self.heard_at)
        for progress in (*by_id, self._transfers, self._peer_rounds, self._flights):
            progress.pop(node_id, None)

    def _quorum(self) -> int:
        return len(self.members) // 2 + 1

    def _majority_value(self, of_others: Mapping[str, float], local_value: float, unknown: float) -> float:
        """The largest value that a majority of the members has reached; `unknown` for those without one."""
        values = [
            local_value if member == self.node_id else of_others.get(member, unknown)
            for member in self.members
        ]
        values.sort(reverse=True)
        return values[len(values) // 2]

    def _is_stale_generation(self, sender: str, generation: int) -> bool:
        """Whether the sender is a non-member from before the group was last re-created."""
        # Learners and new members learn the group's generation later, from the log.
        is_known = sender in self.members or sender in self._learners
        return generation < self.generation and not is_known

    def _send(self, peer: str, *, after_sync: bool = True, **content: object) -> None:
        message = pb.RaftMessage(term=self.term, **content)  # type: ignore[arg-type]
        self._send_message(peer, message, after_sync or self._journal.term_pending)

    def _send_message(self, peer: str, message: pb.RaftMessage, after_sync: bool) -> None:
        message.generation = self.generation
        message.is_transferring = self.transfers > 0
        self._transmit(peer, message, after_sync)

    @property
    def _own_address(self) -> str:
        # The log may still have the address from before this manager moved.
        return self.reached_at or self.members.get(self.node_id, "")

    @property
    def election_seconds_min(self) -> float:
        """The shortest election timeout at present: the configured one, unless conditions ask for more.

        It doubles with each further term in which nothing was committed, and stays above the time for which
        links have stalled repeatedly. Slow disks count only during an election: they hold up votes, but no
        heartbeats. So in a healthy swarm a silent leader is replaced after the configured time.
        """
        now, configured = self.now(), self._settings.election_seconds_min
        committed = self._entry(self.commit_index)
        terms_without_commit = self.term - committed[2] if committed is not None else 0
        doublings = min(max(terms_without_commit - UNDOUBLED_TERMS, 0), 10)
        seconds = max(configured * 2.0**doublings, STALL_FACTOR * self.conditions.stall_seconds(now))
        if self.leader_id is None:
            seconds += VOTE_SYNCS * self._majority_sync_seconds(now)
        elif self._is_leader_transferring or self.transfers:
            # Bulk data fills a link's queue at once, before any stall could be measured.
            seconds = max(seconds, TRANSFER_SECONDS)
        return max(configured, min(seconds, ADAPTED_SECONDS_MAX))

    @property
    def election_seconds_max(self) -> float:
        settings = self._settings
        return self.election_seconds_min * settings.election_seconds_max / settings.election_seconds_min

    def _majority_sync_seconds(self, now: float) -> float:
        """Returns the sync time that a majority of the disks meets, so that one slow disk does not count."""
        syncs = sorted(self.conditions.sync_seconds(member, now) for member in self.members)
        return syncs[(len(syncs) - 1) // 2] if syncs else 0.0

    def _postpone_election(self) -> None:
        settings = self._settings
        timeout = self._rng.uniform(settings.election_seconds_min, settings.election_seconds_max)
        factor = self.election_seconds_min / settings.election_seconds_min
        self.election_deadline = self.now() + factor * timeout

    def _enter_term(self, term: int, voted_for: str | None) -> None:
        self._SyncObj__setCurrentTerm(term, voted_for)
        self._is_vote_unsent = self._journal.term_pending and voted_for is not None

    def _become_leader(self) -> None:
        self._SyncObj__onBecomeLeader()
        self.heard_at.update(dict.fromkeys(self.heard_at, self.now()))

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802 - called by PySyncObj's __onBecomeLeader
        """Requests replication in the next round, instead of sending at once."""
        self._replicate_now = True

    def _become_follower(self, term: int, leader: str | None) -> None:
        if self.state == LEADER:
            self._resolve_all_unknown()
        if term > self.term:
            self._enter_term(term, None)
        self.leader_id, self.state = leader, FOLLOWER
        self._pre_vote_term = 0
        for learner in self._learners:
            # What it confirmed holds for this leadership only.
            self._forget_progress(learner)
        self._learners.clear()
        self._transfers.clear()

    def _resolve_all_unknown(self) -> None:
        """Completes every pending proposal with the outcome UNKNOWN."""
        waiting, self._waiting = self._waiting, {}
        for _, callback in waiting.values():
            callback(None, Outcome.UNKNOWN)

    def snapshot_is_due(self, last_snapshot_bytes: int) -> bool:
        """Whether the log needs a snapshot, by its length or relative to the last one (Ongaro, 5.1.2)."""
        settings, applied = self._settings, self.applied_index - self._snapshot_index
        is_cheap = last_snapshot_bytes <= SNAPSHOT_LOG_RATIO * self._bytes_since_snapshot
        return (
            applied >= settings.snapshot_entries
            or (applied >= settings.snapshot_entries_min and is_cheap)
            or (applied > 0 and self._bytes_since_snapshot >= settings.snapshot_bytes)
        )

    def begin_snapshot(self) -> tuple[Snapshot, Iterator[bytes]]:
        """Returns the metadata of a snapshot of the applied state, and an iterator that encodes it."""
        index = self.applied_index
        entry = self._entry(index)
        assert entry is not None
        members = [config for config in self._configurations if config[0] <= index][-1][1]
        covered = Snapshot(
            last_index=index,
            last_term=entry[2],
            members=[pb.RaftMember(node_id=node_id, address=address) for node_id, address in members.items()],
            generation=self.generation,
        )
        self._bytes_since_snapshot = 0
        return covered, self._machine.snapshot()

    def finish_snapshot(self, last_index: int) -> None:
        """Forgets log entries that the snapshot, now on disk, makes unneeded."""
        if last_index <= self._snapshot_index:
            return
        self._snapshot_index = last_index
        covered = [config for config in self._configurations if config[0] <= last_index][-1]
        self._configurations = [
            covered,
            *(config for config in self._configurations if config[0] > last_index),
        ]
        # A follower that is being sent a snapshot also needs the entries after it.
        needed = min((transfer.last_index for transfer in self._transfers.values()), default=last_index)
        keep_from = min(self._first_retained_index(last_index), needed)
        keep_from = max(self._journal[0][1], keep_from, last_index - ENTRIES_FOR_TRANSFERS_MAX)
        self._journal.forget_before(keep_from)

    def _first_retained_index(self, last_index: int) -> int:
        """The first entry to keep: from there on, sending the log is cheaper than the snapshot."""
        index, size = last_index, 0
        while index > last_index - self._settings.slow_follower_entries:
            entry = self._entry(index - 1)
            size += len(entry[0]) if entry is not None else 0
            if entry is None or size > self._settings.slow_follower_bytes:
                break
            index -= 1
        return index


def checksum(command: bytes) -> int:
    """Returns the CRC-32 of a command's first 256 bytes, which hold a transaction's random id."""
    return zlib.crc32(command[:256])


def members_after(change: pb.MembershipChange, members: Mapping[str, str]) -> dict[str, str]:
    """Returns the node ids and addresses of the members once `change` is in the log."""
    member = change.member
    if change.action == pb.MembershipChange.RESET:
        return {member.node_id: member.address}
    if change.action == pb.MembershipChange.REMOVE:
        return {node_id: address for node_id, address in members.items() if node_id != member.node_id}
    return {**members, member.node_id: member.address}


def fit_log_to_snapshot(journal: Journal, snapshot: Snapshot | None) -> None:
    """After a crash between writing a snapshot and trimming the log, makes the log continue the snapshot.

    Raises JournalCorrupt when entries between the two are missing.
    """
    if snapshot is None:
        if not len(journal):
            journal.add(NOOP, 1, 0)
        elif journal[0][1] > 1:
            raise JournalCorrupt(
                f"the journal begins at entry {journal[0][1]} and the snapshot before it is missing"
            )
        return
    if len(journal) and journal[0][1] > snapshot.last_index:
        raise JournalCorrupt(
            f"the journal begins at entry {journal[0][1]}, the snapshot ends at {snapshot.last_index}"
        )
    position = snapshot.last_index - journal[0][1] if len(journal) else -1
    if 0 <= position < len(journal) and journal[position][2] == snapshot.last_term:
        return
    journal.clear()
    journal.add(NOOP, snapshot.last_index, snapshot.last_term)
