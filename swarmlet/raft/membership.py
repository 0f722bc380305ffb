"""Adds and removes managers: one at a time, by the leader, and only if a majority still answers afterwards.

`node` passes its calls on to `MembershipChanges`. `core` puts a change into effect, and refuses another one
until the first is decided.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, Unavailable
from swarmlet.raft.core import Core
from swarmlet.raft.state import MEMBERSHIP, members_after

REACH_TIMEOUT_SECONDS = 10.0
"""How long the leader tries to reach a new manager."""
CATCH_UP_TIMEOUT_SECONDS = 45.0
POLL_SECONDS = 0.05

LOSS_OF_QUORUM = "can't remove member from the raft: this would result in a loss of quorum"


def keeps_majority(remaining: frozenset[str], reached: frozenset[str]) -> bool:
    """Whether a majority of the `remaining` members is among the `reached` ones."""
    return len(remaining & reached) >= len(remaining) // 2 + 1


def fault_tolerance_warning(managers: int) -> str:
    """A warning if there is one manager, or an even number of them; empty otherwise.

    An even number tolerates no more failures than one manager fewer.
    """
    if managers == 1:
        return "only one manager is left: if it is lost, the swarm can only be restored from a backup"
    if managers == 2:
        return (
            "only two managers are left: if either fails, the swarm cannot be changed until it is back. "
            "Use three, which tolerate the failure of one"
        )
    if managers % 2 == 0:
        spare = managers // 2 - 1
        return f"{managers} managers are left, which tolerate the failure of {spare}, as {managers - 1} would"
    return ""


@dataclass(eq=False, kw_only=True)
class MembershipChanges:
    """Adds and removes Raft members. Concurrent changes are serialized."""

    core: Core
    propose: Callable[[bytes], Awaitable[object]]
    barrier: Callable[[], Awaitable[None]]
    """Waits until a majority of the members has answered a new heartbeat."""
    on_core: Callable[[Callable[[], None]], None]
    """Runs a call in the next round, when nothing else uses the core."""
    check_leads: Callable[[], None]
    """Raises NotLeader unless this manager leads."""
    joining_ids: list[str] = field(init=False, default_factory=list)
    """The managers for which `add` is running, once for each call."""
    _lock: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    async def add(self, member: pb.RaftMember) -> None:
        """Lets a manager catch up and gives it a vote, or changes its address. See `RaftNode.add_member`."""
        self.check_leads()
        known_address = self.core.members.get(member.node_id)
        if known_address == member.address:
            return
        self.joining_ids.append(member.node_id)
        try:
            if known_address is None:
                await self._catch_up(member)
            # A member with a new address is reached, and brought up to date, after the change.
            await self._change(pb.MembershipChange(action=pb.MembershipChange.ADD, member=member))
        finally:
            self.joining_ids.remove(member.node_id)
            self.on_core(lambda: self.core.drop_learner(member.node_id))

    async def _catch_up(self, member: pb.RaftMember) -> None:
        """Adds the manager as a learner, and waits until it has caught up. Raises Unavailable on timeout."""
        self.on_core(lambda: self.core.add_learner(member))
        loop = asyncio.get_running_loop()
        began = loop.time()
        was_reached = False
        while not self.core.learner_is_current(member.node_id):
            self.check_leads()
            was_reached = was_reached or self.core.is_connected(member.node_id)
            if not was_reached and loop.time() - began > REACH_TIMEOUT_SECONDS:
                raise Unavailable(
                    f"the swarm's leader cannot reach the new manager at {member.address}: check that "
                    "address (--advertise-addr), and that its TCP port and the next one are open"
                )
            if loop.time() - began > CATCH_UP_TIMEOUT_SECONDS:
                raise Unavailable(
                    f"the new manager at {member.address} could not be brought up to date within "
                    f"{CATCH_UP_TIMEOUT_SECONDS:.0f} s, so it does not count as a manager yet"
                )
            await asyncio.sleep(POLL_SECONDS)

    async def remove(self, node_id: str) -> None:
        """Removes a manager's vote. See `RaftNode.remove_member`."""
        self.check_leads()
        if node_id == self.core.node_id:
            raise FailedPrecondition("the leader cannot remove itself: transfer the leadership first")
        if node_id in self.core.members:
            member = pb.RaftMember(node_id=node_id)
            await self._change(pb.MembershipChange(action=pb.MembershipChange.REMOVE, member=member))

    async def probe(self, managers: frozenset[str]) -> frozenset[str]:
        """Returns those of the managers that answer a heartbeat which is sent now. Raises NotLeader.

        It waits for a majority of them, or else until the others have been silent for an election timeout.
        """
        self.check_leads()
        round_, _ = self.core.begin_read()
        await self.barrier()
        while True:
            self.check_leads()
            expected = self.core.answering(managers)
            answered = expected & self.core.confirmed_by(round_)
            if answered == expected or keeps_majority(managers, answered):
                return answered
            await asyncio.sleep(POLL_SECONDS)

    async def _change(self, change: pb.MembershipChange) -> None:
        """Commits a membership change, retrying while an earlier change is uncommitted.

        A change counts as soon as it is in the log, so a majority of the new group must be there to commit
        it. That is checked right before each proposal.
        """
        async with self._lock:
            while True:
                group = frozenset(members_after(change, self.core.members))
                if group != set(self.core.members) and not keeps_majority(group, await self.probe(group)):
                    if change.action == pb.MembershipChange.REMOVE:
                        raise FailedPrecondition(LOSS_OF_QUORUM)
                    raise Unavailable(f"the new manager at {change.member.address} no longer answers")
                try:
                    await self.propose(MEMBERSHIP + change.SerializeToString())
                    return
                except Conflict:
                    # A change that a former leader began is not decided yet.
                    await asyncio.sleep(POLL_SECONDS)
