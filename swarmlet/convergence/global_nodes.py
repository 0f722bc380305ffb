"""Why nodes have no task of a global service, for the commands that wait for it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmlet.api import pb
from swarmlet.rules.nodes.availability import availability_for
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.disks import describe_fault
from swarmlet.rules.routes.router import why_no_routes


def exclusion_reason(service: pb.Service, node: pb.Node) -> str:
    """Returns why a global service gets no task on the node, such as "drained"; empty if it gets one."""
    if node.status.state == pb.NODE_STATE_DOWN:
        return "down"
    endpoint = service.spec.endpoint_spec
    if endpoint.is_router and why_no_routes(node):
        return "unable to serve routes"
    if availability_for(node, endpoint) == pb.NODE_AVAILABILITY_DRAIN:
        return "drained"
    if availability_for(node, endpoint) == pb.NODE_AVAILABILITY_PAUSE:
        return describe_fault(node) or "paused"
    constraints = service.spec.task_template.placement.constraints
    return next(
        (
            f"not satisfying {constraint}"
            for constraint in constraints
            if not node_matches([constraint], node)
        ),
        "",
    )


def keeps_tasks(service: pb.Service, node: pb.Node) -> bool:
    """Whether the node is paused and not down, so that no update replaces its task of a global service."""
    is_paused = availability_for(node, service.spec.endpoint_spec) == pb.NODE_AVAILABILITY_PAUSE
    return is_paused and node.status.state != pb.NODE_STATE_DOWN


def has_matching_node(service: pb.Service, nodes: Mapping[str, pb.Node]) -> bool:
    """Whether any node satisfies the service's constraints, even one that is down, drained or paused."""
    constraints = service.spec.task_template.placement.constraints
    return any(node_matches(constraints, node) for node in nodes.values())


def why_none(service: pb.Service, nodes: Iterable[pb.Node]) -> str:
    """Returns why no node runs a global service, as counts such as "2 drained, 1 down"."""
    reasons = [exclusion_reason(service, node) for node in nodes]
    counts = {text: reasons.count(text) for text in reasons}
    return ", ".join(f"{count} {text}" for text, count in counts.items()) or "the swarm has no nodes"
