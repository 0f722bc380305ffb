"""Which tasks a drained or paused node still runs."""

from swarmlet.api import pb
from swarmlet.api.taskstate import BACKUP_SERVICE


def runs_on_drained_nodes(task: pb.Task) -> bool:
    """Whether a drained or paused node accepts the task, which serves that node's own ports or data."""
    return task.endpoint.spec.is_router or task.service_id == BACKUP_SERVICE


def availability_for(node: pb.Node, endpoint: pb.EndpointSpec) -> pb.NodeAvailability.ValueType:
    """Returns the node's availability for a service with this endpoint.

    Like the routing mesh, the router stays on drained nodes. A node that cannot write to its disk counts as
    paused: its tasks stay, and it gets no new ones.
    """
    availability = pb.NODE_AVAILABILITY_ACTIVE if endpoint.is_router else node.spec.availability
    if availability == pb.NODE_AVAILABILITY_ACTIVE and node.description.disk.fault:
        return pb.NODE_AVAILABILITY_PAUSE
    return availability
