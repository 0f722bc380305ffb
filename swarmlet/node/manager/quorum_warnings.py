"""Warnings on a manager before, or after, operations that the swarm may not survive."""

from collections.abc import Callable

from swarmlet.control.serving.quorum_errors import would_have_majority
from swarmlet.raft.consensus import Consensus
from swarmlet.raft.membership import fault_tolerance_warning, keeps_majority


def lone_manager_warnings(raft: Consensus) -> list[str]:
    """Returns a warning for `--force-new-cluster` if the swarm still has a leader and other managers."""
    if raft.leader is None or len(raft.members) == 1:
        return []
    return [
        f"the swarm had a leader and {len(raft.members)} managers: the others become workers of the new "
        "cluster when they reach it, and changes that they made without this manager are lost"
    ]


def manager_leave_warning(raft: Consensus, hostname_of: Callable[[str], str]) -> str:
    """Says what `swarm leave --force` would do on this manager, and how to leave without it."""
    members = len(raft.members)
    text = "You are attempting to leave the swarm on a node that is participating as a manager. "
    if members == 0:
        return f"{text}The other managers have not accepted it yet. Use `--force` to ignore this message."
    if members == 1:
        return text + (
            "Removing the last manager erases all current state of the swarm. "
            "Use `--force` to ignore this message."
        )
    others = frozenset(member.node_id for member in raft.members) - {raft.node_id}
    reached = others.difference(raft.unreachable())
    demotion = f'"swarmlet node demote {raft.node_id}"'
    # The same condition lets a manager that leaves give up its vote.
    if keeps_majority(others, reached):
        text += (
            f"Run {demotion} first, or use `--force`. Either way it gives up its vote, and the swarm goes on."
        )
        loss = fault_tolerance_warning(len(others))
        return f"{text} Afterwards {loss}." if loss else text
    missing = sorted(others - reached)
    text += (
        f"It cannot give up its vote, because it cannot reach {', '.join(map(hostname_of, missing))}. "
        f"Unless only the connection is broken, removing this node leaves {len(reached)} managers out of "
        f"{members}. Without a Raft quorum your swarm will be inaccessible. "
    )
    if raft.leader is not None:
        remedy = f'demote what is lost with "swarmlet node demote {" ".join(missing)}"'
    elif would_have_majority(raft):
        remedy = 'see with "swarmlet status" why those that answer do not connect'
    else:
        remedy = 'run "swarmlet swarm init --force-new-cluster" on the manager that is to stay'
    return (
        f"{text}First bring the missing managers back and run {demotion}, or {remedy}. "
        "Use `--force` to leave all the same."
    )
