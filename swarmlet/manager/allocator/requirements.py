"""The ports and addresses that a service and its tasks require before a task can be scheduled.

A service has a virtual IP on every overlay that its spec names, and on the ingress network while it publishes
ports there; none in dnsrr mode. On a network with IPv6 it has one of each family.

Called by the allocator, and by orchestrators for each task that they create: most are ready at once.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime

from swarmlet.api import networks, pb
from swarmlet.manager.allocator import AllocationError, AllocationPending, addresses
from swarmlet.manager.allocator.ports import has_ports
from swarmlet.manager.allocator.subnets import allocated_network
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

ALLOCATED_MESSAGE = "pending task scheduling"


def is_allocated(view: Tables, service: pb.Service) -> bool:
    """Whether the service has the ports and virtual IPs of its present spec."""
    return _is_allocated_as(view, service, service.spec.task_template, service.spec.endpoint_spec)


def is_allocated_for(view: Tables, service: pb.Service, task: pb.Task) -> bool:
    """Whether the service has the ports and virtual IPs of its present spec, or still those of the task's.

    Until then the task waits. So an update that cannot be allocated holds back no earlier revision's task.
    """
    return is_allocated(view, service) or _is_allocated_as(view, service, task.spec, task.endpoint.spec)


def _is_allocated_as(view: Tables, service: pb.Service, spec: pb.TaskSpec, endpoint: pb.EndpointSpec) -> bool:
    if not has_ports(service, endpoint):
        return False
    try:
        desired = {(network.id, family) for network, family in _virtual_ip_networks(view, spec, endpoint)}
    except AllocationError:
        return False
    return desired == _virtual_ips(service).keys()


def check_virtual_ips(view: Tables, service: pb.Service) -> None:
    """Raises AllocationError if a virtual IP that the service lacks cannot be assigned."""
    held, spec = _virtual_ips(service), service.spec
    for network, family in _virtual_ip_networks(view, spec.task_template, spec.endpoint_spec):
        if (network.id, family) not in held:
            addresses.check_capacity(view, network, [family])


def take_virtual_ips(tx: Transaction, service: pb.Service) -> list[pb.VirtualIP]:
    """The service's virtual IPs, with new ones for those missing; IPv4 first. Raises AllocationError."""
    held, spec = _virtual_ips(service), service.spec
    return [
        held.get((network.id, family))
        or pb.VirtualIP(
            network_id=network.id, addr=addresses.take_virtual_ip(tx, network.id, family, service.spec.name)
        )
        for network, family in _virtual_ip_networks(tx.view, spec.task_template, spec.endpoint_spec)
    ]


def _virtual_ips(service: pb.Service) -> dict[tuple[str, int], pb.VirtualIP]:
    """Returns the service's virtual IPs by network id and IP version."""
    return {(vip.network_id, 6 if ":" in vip.addr else 4): vip for vip in service.endpoint.virtual_ips}


def _virtual_ip_networks(
    view: Tables, spec: pb.TaskSpec, endpoint: pb.EndpointSpec
) -> Iterator[tuple[pb.Network, int]]:
    """The networks on which a service with these specs is to have a virtual IP, and of which family."""
    if endpoint.mode != pb.ENDPOINT_MODE_DNSRR:
        for network, _ in _networks_of(view, spec.networks, endpoint):
            if not networks.is_node_local(network):
                yield from ((network, family) for family in addresses.families_of(network))


def make_ready(tx: Transaction, service: pb.Service, task: pb.Task, now: datetime) -> None:
    """Takes a NEW task to PENDING, once its service is allocated for it.

    Raises AllocationError, with the task unchanged.
    """
    attachments = []
    # All are checked first, so that no address is taken if another one cannot be had.
    for network, requested in check_networks(tx.view, task):
        attachment = pb.NetworkAttachment(network=network, aliases=requested.aliases)
        attachment.network.ClearField("next_places")
        attachment.network.ClearField("former_virtual_ips")
        attachment.network.ClearField("stack_names")
        if networks.has_cluster_addresses(network):
            attachment.addresses.extend(addresses.take(tx, network.id))
        attachments.append(attachment)
    task.ClearField("networks_attachments")
    task.networks_attachments.extend(attachments)
    if task.endpoint.spec == service.endpoint.spec:
        task.endpoint.CopyFrom(service.endpoint)
    else:
        # The task has another revision than the service: only its host-mode ports are its own.
        task.endpoint.ClearField("ports")
        task.endpoint.ports.extend(task.endpoint.spec.ports)
    task.status.state = pb.TASK_STATE_PENDING
    task.status.message = ALLOCATED_MESSAGE
    task.status.ClearField("err")
    task.status.timestamp.FromDatetime(now)


def check_networks(view: Tables, task: pb.Task) -> list[tuple[pb.Network, pb.NetworkAttachmentConfig]]:
    """Returns the task's networks. Raises AllocationError if one is unavailable or has no free address."""
    attached_networks = _networks_of(view, task.spec.networks, task.endpoint.spec)
    for network, _ in attached_networks:
        if networks.has_cluster_addresses(network):
            addresses.check_capacity(view, network)
    return attached_networks


def lacks_further_network(view: Tables, task: pb.Task, predecessor: pb.Task) -> bool:
    """Whether the task needs a network that is full or missing, and that its predecessor is not on."""
    held = {attachment.network.id for attachment in predecessor.networks_attachments}
    try:
        for network, _ in _networks_of(view, task.spec.networks, task.endpoint.spec):
            if network.id not in held and networks.has_cluster_addresses(network):
                addresses.check_capacity(view, network)
    except AllocationError:
        return True
    return False


def _networks_of(
    view: Tables, attachments: Iterable[pb.NetworkAttachmentConfig], endpoint: pb.EndpointSpec
) -> list[tuple[pb.Network, pb.NetworkAttachmentConfig]]:
    """The networks of one spec, ingress last. Raises AllocationError if one is missing or not allocated."""
    attached_networks = []
    for attachment in attachments:
        network = view.networks.get(attachment.target)
        if network is None:
            raise AllocationError(f"network {attachment.target} not found")
        attached_networks.append((network, attachment))
    if networks.needs_ingress(endpoint):
        ingress = view.ingress_network()
        if ingress is not None:
            attached_networks.append((ingress, pb.NetworkAttachmentConfig(target=ingress.id)))
        elif _will_have_ingress(view):
            raise AllocationPending
    for network, _ in attached_networks:
        if not networks.is_allocated(network):
            _check_allocatable(view, network)
            raise AllocationPending
    return attached_networks


def _will_have_ingress(view: Tables) -> bool:
    cluster = view.cluster()
    return cluster is not None and not cluster.ingress_removed


def _check_allocatable(view: Tables, network: pb.Network) -> None:
    """Raises AllocationError, with the reason, if the network cannot get a VXLAN id and subnets."""
    allocated_network(network, [other for other in view.networks if other.id != network.id], view.cluster())
