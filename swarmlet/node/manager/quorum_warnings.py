"""Warnings on a manager before, or after, operations that the swarm may not survive."""

from __future__ import annotations

from swarmlet.raft.consensus import Consensus
from swarmlet.raft.membership import fault_tolerance_warning


def lone_manager_warnings(raft: Consensus) -> list[str]:
    if raft.leader is None or len(raft.members) == 1:
        return []
    return [
        f"the swarm had a leader and {len(raft.members)} managers: the others become workers of the new "
        "cluster when they reach it, and changes that they made without this manager are lost"
    ]


def manager_leave_warning(raft: Consensus) -> str:
    members = len(raft.members)
    text = "You are attempting to leave the swarm on a node that is participating as a manager. "
    if members == 0:
        return f"{text}The other managers have not accepted it yet. Use `--force` to ignore this message."
    if members == 1:
        return text + (
            "Removing the last manager erases all current state of the swarm. "
            "Use `--force` to ignore this message."
        )
    remaining, needed = members - len(raft.unreachable()) - 1, members // 2 + 1
    if remaining < needed:
        text += (
            f"Removing this node leaves {remaining} managers out of {members}. "
            "Without a Raft quorum your swarm will be inaccessible. "
        )
    elif loss := fault_tolerance_warning(members - 1):
        text += f"{loss[0].upper()}{loss[1:]}. "
    return text + (
        "The only way to restore a swarm that has lost consensus is to reinitialize it with "
        "`--force-new-cluster`. Use `--force` to suppress this message."
    )
