"""The state of the group of managers, as one manager sees it without asking the others."""

import time
from typing import TYPE_CHECKING, Final

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.interface import CallOptions
from swarmlet.monitoring.problems.consensus import conditions_row
from swarmlet.monitoring.rows import Row
from swarmlet.rules.nodes.clocks import describe_refusal

if TYPE_CHECKING:
    from swarmlet.control.serving.frontend import Node

STALE: Final = CallOptions(may_be_stale=True)

log = structlog.get_logger(__name__)


async def read_quorum_status(node: Node, before: Row) -> Row:
    """Returns the leader, the managers and their conditions as this node sees them.

    Keeps the time at which the leader was lost from the previous status, `before`.
    """
    info = node.info()
    since = round(time.time() - info.majority_lost_seconds, 1)
    managers = [
        {
            "id": manager.id,
            "address": manager.manager_status.addr,
            "reachable": manager.manager_status.reachability == pb.REACHABILITY_REACHABLE,
        }
        for manager in await managers_of(node)
    ]
    return {
        "leader": info.leader_id,
        "isNoManager": not (info.control_available or info.leader_id),
        "isLocked": info.local_node_state == pb.LOCAL_NODE_STATE_LOCKED,
        "managers": managers,
        "warnings": [info.error] if info.error else list(info.warnings),
        "lost": 0.0 if info.leader_id else before["lost"] or since,
        "schedulesPaused": info.schedules_paused,
        "self": info.node_id,
        "answers": node.hostname,
        "version": info.version,
        "refusals": {
            refusal.node_id: describe_refusal(refusal.cause, refusal.clock_seconds, node.hostname)
            for refusal in info.raft_conditions.refusals
        },
        **conditions_row(info.raft_conditions),
    }


async def managers_of(node: Node) -> list[pb.Node]:
    """The swarm's managers; none if this one cannot list them."""
    only_managers = pb.ListNodesRequest(filters=[pb.Filter(key="role", values=["manager"])])
    try:
        nodes = (await node.control(STALE).list_nodes(only_managers)).nodes
    except SwarmletError as error:
        log.debug("the managers cannot be listed", reason=error.message)
        return []
    return [manager for manager in nodes if manager.HasField("manager_status")]
