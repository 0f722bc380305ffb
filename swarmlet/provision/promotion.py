"""Waits for a promoted node to become a manager."""

from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.provision.waiting import wait_until
lazy from swarmlet.api import pb

TIMEOUT_SECONDS = 90.0
"""Longer than the leader lets a new manager catch up, after which the node reports that."""


def await_promotion(client: Client, node_id: str) -> bool:
    """Returns True once the node has a vote, or False if it is not Ready, so that it cannot get one yet.

    Raises CliError if the node reports why it cannot become a manager, is demoted, or takes too long.
    """
    has_vote = False

    def why_waiting() -> str:
        nonlocal has_vote
        node = client.get(pb.Node, node_id)
        name, has_vote = node.description.hostname or node_id, node.HasField("manager_status")
        if node.spec.role != pb.NODE_ROLE_MANAGER:
            raise CliError(
                f"node {name} is no manager, because another command has demoted it meanwhile. "
                f'If it should be one, run "swarmlet node promote {name}" again.'
            )
        if has_vote or node.status.state != pb.NODE_STATE_READY:
            return ""
        if error := node.description.promotion_error:
            raise CliError(
                f"node {name} cannot become a manager: {error}\n"
                f'It keeps trying. To give up, run "swarmlet node demote {name}".'
            )
        return f"node {name} keeps trying, and its daemon's log says why, but it is not a manager"

    wait_until(why_waiting, TIMEOUT_SECONDS)
    return has_vote
