"""The reasons for which `node rm --uninstall` refuses, each with its remedy."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.losses import Warnings, losses_of, refuse_data_loss
from swarmlet.rules.nodes.constraints import node_matches


def check_removal(client: Client, nodes: Sequence[pb.Node], *, force: bool) -> None:
    """Raises CliError if the swarm cannot do without these nodes, and warns of what it then lacks.

    `force` never overrides the managers' majority.
    """
    leaving = {node.id for node in nodes}
    staying = [node for node in client.find(pb.Node) if node.id not in leaving]
    if reason := _why_quorum_needs(nodes, staying):
        raise CliError(reason)
    losses = losses_of(client, removed_node_ids=leaving)
    if not force:
        refuse_data_loss(losses, "--force")
        fail_with([reason for node in nodes for reason in _unplaceable_services(client, node, staying)])
    Warnings().announce(losses, is_accepted=True)


def is_reachable_manager(node: pb.Node) -> bool:
    is_reachable = node.manager_status.reachability == pb.REACHABILITY_REACHABLE
    return is_reachable and node.spec.role == pb.NODE_ROLE_MANAGER


def _why_quorum_needs(nodes: Collection[pb.Node], staying: Collection[pb.Node]) -> str:
    """Returns why removing the nodes would cost the managers their quorum; empty if it would not."""
    managers = ", ".join(node.description.hostname for node in nodes if is_reachable_manager(node))
    voters = [
        node for node in staying if node.HasField("manager_status") and node.spec.role == pb.NODE_ROLE_MANAGER
    ]
    lost = [node for node in voters if not is_reachable_manager(node)]
    if not managers or len(lost) * 2 < len(voters):
        return ""
    if not staying:
        return (
            f"the swarm has no other node than {managers}. To give it up, with its services and secrets, run "
            '"swarmlet -H ssh://USER@HOST swarm leave --force" and then "system uninstall" likewise'
        )
    if not voters:
        return f'the swarm has no other manager than {managers}: first run "swarmlet node promote NODE"'
    return (
        f"the managers would have no majority without {managers}, as "
        f"{', '.join(node.description.hostname for node in lost)} cannot be reached. Bring those back, "
        f'or first run "swarmlet node rm --uninstall {" ".join(node.id for node in lost)}"'
    )


def _unplaceable_services(client: Client, node: pb.Node, staying: Collection[pb.Node]) -> list[str]:
    """Returns a refusal for each service on the node whose constraints no other available node meets."""
    available = [
        other
        for other in staying
        if other.status.state == pb.NODE_STATE_READY
        and other.spec.availability == pb.NODE_AVAILABILITY_ACTIVE
    ]
    names = {
        task.service_name
        for task in client.find(pb.Task, pb.Filter(key="node", values=[node.id]))
        if task.slot
        and is_desired(task)
        and task.status.state <= pb.TASK_STATE_RUNNING
        and not any(node_matches(task.spec.placement.constraints, other) for other in available)
    }
    return [
        f"no node but {node.description.hostname} can run service {name}: change its constraints, or the "
        "labels or availability of another node. With --force its tasks wait"
        for name in sorted(names)
    ]
