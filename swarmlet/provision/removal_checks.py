"""The reasons for which `node rm --uninstall` refuses, each with its remedy."""

from collections.abc import Collection, Sequence

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.losses import Warnings, drained, losses_of, refuse_data_loss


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
        fail_with(outages_without(client, nodes))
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


def outages_without(client: Client, nodes: Sequence[pb.Node]) -> list[str]:
    """Returns a refusal for each service that the scheduler could run on none of the other nodes."""
    serving = [drained(node) for node in nodes if node.status.state != pb.NODE_STATE_DOWN]
    names = ", ".join(node.description.hostname for node in serving)
    return [
        f"without {names}, {loss.text}. "
        "Provide another node for the service, or remove the service. --force accepts its outage"
        for loss in (losses_of(client, nodes=serving, finds_outages=True) if serving else ())
        if loss.kind == pb.LOSS_KIND_OUTAGE
    ]
