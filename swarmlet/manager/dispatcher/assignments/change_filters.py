"""The parts of objects that the dispatcher compares, to see which agents a change concerns."""

from datetime import timedelta

from swarmlet.api import pb, taskstate
from swarmlet.manager.usage import interval_of
from swarmlet.rules.nodes.departure import is_silent
from swarmlet.store.watch import ObjectChange


def concerns_agents(change: ObjectChange) -> bool:
    """Whether the changed object is of a kind on which assignments depend."""
    kinds = (pb.Task, pb.Service, pb.Node, pb.Network, pb.Cluster, pb.Certificate, pb.Secret, pb.VolumeClaim)
    return isinstance(change.current, kinds)


def measured_every(service: pb.Service) -> timedelta | None:
    """How often the CPU use of the service's tasks is measured; None if it is not."""
    mode = service.spec.mode.replicated
    return interval_of(mode.autoscale) if mode.HasField("autoscale") else None


def network_settings(cluster: pb.Cluster) -> object:
    """Returns the swarm's settings that agents are sent only with their complete assignments."""
    return cluster.spec.publish_ipv6, cluster.spec.overlay_filter


def shown_network(network: pb.Network) -> pb.Network:
    """Returns a copy of the network for agents, without fields that change with each allocation."""
    network_copy = pb.Network()
    network_copy.CopyFrom(network)
    for field in ("version", "updated_at", "next_places", "former_virtual_ips"):
        network_copy.ClearField(field)
    return network_copy


def network_facts(network: pb.Network) -> object:
    """Returns the part of the network on which the endpoints of its services may depend."""
    network_copy = shown_network(network)
    network_copy.ClearField("stack_names")
    return network_copy


def endpoint_facts(node: pb.Node) -> object:
    """Returns the node's fields on which the endpoints of its tasks depend."""
    return node.status.state, is_silent(node), node.description.hostname


def agent_facts(task: pb.Task) -> object:
    """Returns the task's fields whose change its agent must be sent: most others come from that agent."""
    state = task.status.state
    desired = task.desired_state, task.may_return, task.evicted, task.expected_ports
    return task.node_id, desired, state < pb.TASK_STATE_ASSIGNED, taskstate.is_terminal(state)


def role_facts(node: pb.Node) -> object:
    """Returns the node's fields whose change its own agent must be sent."""
    return node.spec, node.certified_role, node.description.departure


def manager_address(node: pb.Node) -> str | None:
    """Returns the address in the node's manager status; None if the node is not a manager."""
    return node.manager_status.addr if node.HasField("manager_status") else None
