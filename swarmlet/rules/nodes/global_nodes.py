"""Which nodes have a slot of a global service or job, and why the others have none. Pure.

The orchestrator acts on this. Previews, waiting commands and `status` read it.
"""

from collections import Counter
from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.rules.nodes.availability import availability_for
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import is_shutting_down
from swarmlet.rules.nodes.disks import describe_fault
from swarmlet.rules.routes.router import why_no_routes


def exclusion_reason(spec: pb.ServiceSpec, node: pb.Node) -> str:
    """Returns why a global service gets no new task on the node, such as "drained"; empty if it gets one."""
    if reason := _why_unavailable(spec, node):
        return reason
    if is_paused_for(spec, node):
        return describe_fault(node) or "paused"
    unmet = (rule for rule in spec.task_template.placement.constraints if not node_matches([rule], node))
    return next((f"not satisfying {rule}" for rule in unmet), "")


def may_stay(spec: pb.ServiceSpec, node: pb.Node, placement: pb.Placement | None = None) -> bool:
    """Whether a global service's task may stay on the node. `placement` replaces that of the spec."""
    constraints = (spec.task_template.placement if placement is None else placement).constraints
    return not _why_unavailable(spec, node) and node_matches(constraints, node)


def is_paused_for(spec: pb.ServiceSpec, node: pb.Node) -> bool:
    """Whether the node is up and paused, so that no update replaces its task of a global service."""
    is_paused = availability_for(node, spec.endpoint_spec) == pb.NODE_AVAILABILITY_PAUSE
    return is_paused and not _why_unavailable(spec, node)


def has_matching_node(spec: pb.ServiceSpec, nodes: Iterable[pb.Node]) -> bool:
    """Whether any node satisfies the service's constraints, even one that is down, drained or paused."""
    return any(node_matches(spec.task_template.placement.constraints, node) for node in nodes)


def why_none(spec: pb.ServiceSpec, nodes: Iterable[pb.Node]) -> str:
    """Returns why no node runs a global service, as counts such as "2 drained, 1 down"."""
    counts = Counter(exclusion_reason(spec, node) for node in nodes)
    return ", ".join(f"{count} {text}" for text, count in counts.items()) or "the swarm has no nodes"


def _why_unavailable(spec: pb.ServiceSpec, node: pb.Node) -> str:
    """Returns why the node can keep no task of the service, whatever its constraints; empty if it can."""
    if node.status.state == pb.NODE_STATE_DOWN:
        return "down"
    if spec.endpoint_spec.is_router and why_no_routes(node):
        return "unable to serve routes"
    if availability_for(node, spec.endpoint_spec) == pb.NODE_AVAILABILITY_DRAIN:
        return "drained"
    return "shutting down" if is_shutting_down(node) else ""
