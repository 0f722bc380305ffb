"""The consensus interface, through which other packages use Raft."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from swarmlet.api import pb


class Restoring(Protocol):
    """A snapshot restore in progress. The new state is built incrementally, beside the one in use."""

    def feed(self, data: bytes) -> None:
        """Reads the next bytes of a snapshot, which may be split anywhere. Takes time in proportion to them.

        Raises ValueError if it is not a snapshot of this version, VersionTooOld if it needs a newer one.
        """

    def finish(self) -> None:
        """Replaces the whole state, in one short step. Raises ValueError when something is missing."""

    def free_some(self) -> bool:
        """Frees a part of the state that was replaced or is not needed; False when nothing is left."""


class StateMachine(Protocol):
    """The state to which Raft applies log entries, in the same order on every manager."""

    def apply(self, index: int, data: bytes) -> object:
        """Applies one entry. The result goes to the caller that proposed it here.

        Deterministic: whatever depends on time or chance is in the data. A refusal is a result, and so is an
        exception caused by a defect: both are the same on every manager. But VersionTooOld stops this
        manager, whose state would differ from then on.
        """

    def snapshot(self) -> Iterator[bytes]:
        """Returns the encoded parts of a consistent copy of the state.

        The copy is taken at once, which is fast. A thread then encodes it by iterating over the result. Each
        part takes a few milliseconds at most.
        """

    def begin_restore(self, index: int) -> Restoring:
        """Begins to restore a snapshot. Nothing changes before `finish` is called on the result."""


class Consensus(Protocol):
    """One manager's interface to the Raft group: leadership, members, proposals and read barriers."""

    @property
    def node_id(self) -> str: ...

    @property
    def is_leader(self) -> bool:
        """Whether this manager leads and has applied everything that its predecessors committed."""

    @property
    def term(self) -> int: ...

    @property
    def leader(self) -> pb.RaftMember | None:
        """The leader, as far as this manager knows; None if there is none."""

    @property
    def members(self) -> Sequence[pb.RaftMember]:
        """The voting managers, this one included, as in the log."""

    def may_vote(self, node_id: str) -> bool:
        """Whether the node is a member, or this leader is adding it. If it stops, the quorum may be lost."""

    def reachable(self) -> frozenset[str]:
        """Node ids of the members that answer this leader (with itself); empty when not leading."""

    async def probe(self, managers: frozenset[str]) -> frozenset[str]:
        """Returns those of the managers that answer now: all that do, or a majority. Raises NotLeader.

        Unlike `reachable`, it never counts a manager that has just failed, or failed before an election.
        """

    def unreachable(self) -> Mapping[str, float]:
        """Node ids of the members that this manager itself cannot reach, and for how many seconds.

        Works on every manager: it judges by its own connections and, without a leader, by which ones answer.
        """

    @property
    def leaderless_seconds(self) -> float:
        """For how long this manager has known no leader; 0 while it does."""

    @property
    def missing_entries(self) -> int:
        """How many committed entries this manager knows that it lacks. Elections wait for them."""

    def conditions(self) -> pb.RaftConditions:
        """Returns the slow disks, stalled or broken links, and elections that this manager saw lately."""

    async def propose(self, data: bytes) -> object:
        """Commits an entry and returns what the state machine's `apply` returned for it here.

        Raises NotLeader or Unavailable if it was certainly not committed, UnknownOutcome if it may have been.
        """

    async def barrier(self) -> None:
        """Returns once everything committed before the call is applied here (leader only).

        Raises NotLeader or Unavailable, within one election timeout, when this manager
        can no longer be sure to lead.
        """

    async def leadership(self, change_count: int) -> int:
        """Waits until the count of leadership changes is above `change_count`; returns the count.

        Start with 0. The count rises whenever is_leader, leader or term changed.
        """

    async def wait_applied(self, index: int) -> None:
        """Returns once the entry at `index` is applied here."""
