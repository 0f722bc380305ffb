"""Recognizes the entry of a join that has not finished.

A node gets its entry with its certificate. Its host keeps that certificate only once its daemon has started
in the swarm, and the agent then connects. So an entry whose agent has never called may belong to no host.
"""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.rules.departure import down_cause


def is_unfinished_join(node: pb.Node) -> bool:
    """Whether the leader has heard nothing of the node since it issued its first certificate."""
    # Such an entry is Unknown, until a new leader marks it Down for its silence.
    is_silent = (
        node.status.state == pb.NODE_STATE_UNKNOWN or down_cause(node) == pb.DOWN_CAUSE_HEARTBEAT_FAILURE
    )
    return is_silent and not node.description.HasField("engine") and not node.HasField("manager_status")
