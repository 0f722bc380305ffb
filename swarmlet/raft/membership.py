"""Adds and removes managers: one at a time, by the leader, and only if a majority still answers afterwards.

`node` passes its calls on to `MembershipChanges`. `core` puts a change into effect, and refuses another one
until the first is decided.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, Unavailable
from swarmlet.raft.core import Core
from swarmlet.raft.state import MEMBERSHIP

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
    on_core: Callable[[Callable[[], None]], None]
    """Runs a call in the next round, when nothing else uses the core."""
    check_leads: Callable[[], None]
    """Raises NotLeader unless this manager leads."""
    _lock: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    async def add(self, member: pb.RaftMember) -> None:
        """Lets a manager catch up and gives it a vote, or changes its address. See `RaftNode.add_member`."""
        self.check_leads()
        known_address = self.core.members.get(member.node_id)
        if known_address == member.address:
            return
        try:
            if known_address is None:
                await self._catch_up(member)
            # A member with a new address is reached, and brought up to date, after the change.
            await self._change(pb.MembershipChange.ADD, member)
        finally:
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
                    "address (--advertise-addr), and that its TCP port is open to the managers"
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
            await self._change(pb.MembershipChange.REMOVE, pb.RaftMember(node_id=node_id))

    async def _change(self, action: pb.MembershipChange.Action.ValueType, member: pb.RaftMember) -> None:
        """Commits a membership change, retrying while an earlier change is uncommitted."""
        command = MEMBERSHIP + pb.MembershipChange(action=action, member=member).SerializeToString()
        async with self._lock:
            while True:
                if action == pb.MembershipChange.REMOVE:
                    self._check_removal(member.node_id)
                try:
                    await self.propose(command)
                    return
                except Conflict:
                    # A change that a former leader began is not decided yet.
                    await asyncio.sleep(POLL_SECONDS)

    def _check_removal(self, node_id: str) -> None:
        """Raises FailedPrecondition unless a majority of the other members answers.

        A removal counts as soon as it is in the log: a majority of the rest must be there to commit it.
        """
        remaining = frozenset(self.core.members) - {node_id}
        if not keeps_majority(remaining, self.core.answering()):
            raise FailedPrecondition(LOSS_OF_QUORUM)
