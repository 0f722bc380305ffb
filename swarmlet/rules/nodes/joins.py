"""Recognizes the node object that an unfinished join has left.

The object is created when the node's certificate is issued. The host keeps that certificate only once its
daemon has started in the swarm, and the agent then connects. So a node whose agent has never connected may
belong to no host.
"""

from swarmlet.api import pb
from swarmlet.rules.nodes.departure import down_cause


def is_unfinished_join(node: pb.Node) -> bool:
    """Whether the node has not contacted the leader since its first certificate was issued."""
    # Such a node is Unknown, until a new leader marks it Down for missing its heartbeats.
    is_silent = (
        node.status.state == pb.NODE_STATE_UNKNOWN or down_cause(node) == pb.DOWN_CAUSE_HEARTBEAT_FAILURE
    )
    return is_silent and not node.description.HasField("engine") and not node.HasField("manager_status")
