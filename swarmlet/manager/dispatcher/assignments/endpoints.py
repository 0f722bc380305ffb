"""Computes a service's entry in the endpoint table from the stored objects."""

from collections.abc import Iterable, Iterator, Sequence

from swarmlet.api import networks, pb, taskstate
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.tasktemplates import context_for, expand
from swarmlet.manager.dispatcher.assignments import standalone_containers
from swarmlet.manager.orchestrator.stand_ins import why_no_stand_in
from swarmlet.manager.scheduler.volumes import Bindings
from swarmlet.rules.nodes.departure import is_silent
from swarmlet.rules.routes.router import is_router
from swarmlet.rules.routes.spec import target_ports
from swarmlet.rules.services.port_targets import mesh_ports, targets_in_task
from swarmlet.rules.services.readiness import misses_called_ports, ports_for_callers
from swarmlet.store.routes import routes_of_task
from swarmlet.store.tables import Tables

_HOSTNAME_TEMPLATE_MAX = 1024
"""In characters. A longer template would take the leader too long to expand; a hostname has at most 64."""


def endpoints_of(view: Tables, service_id: str) -> pb.ServiceEndpoints | None:
    """A service's entry as the store has it now; None if the service cannot be reached.

    Tasks that still run when their service is gone, or publishes nothing any more, stay
    in it until they have ended: they serve the connections that they hold.
    """
    if service_id.startswith(networks.STANDALONE_PREFIX):
        return standalone_containers.entry_of(view, service_id)
    entry = pb.ServiceEndpoints(service_id=service_id)
    service = view.services.get(service_id)
    if service is not None:
        entry.service_name = service.spec.name
        entry.ports.extend(ingress_ports(service))
        entry.networks.extend(_service_networks(view, service))
        entry.routes.extend(service.spec.endpoint_spec.routes)
        entry.mode = service.spec.endpoint_spec.mode
        entry.stack = service.spec.labels.get(STACK_LABEL, "")
        entry.local_networks.extend(_local_networks(view, entry.stack, service.spec))
    for task in sorted(view.tasks_of(service_id), key=lambda member: member.id):
        endpoint = endpoint_of(view, task.id, entry)
        if endpoint is not None:
            if service is None and not entry.endpoints:
                entry.service_name = task.service_name
                entry.stack = task.service_labels.get(STACK_LABEL, "")
                spec = pb.ServiceSpec(task_template=task.spec)
                entry.local_networks.extend(_local_networks(view, entry.stack, spec))
            entry.endpoints.append(endpoint)
    has_names = entry.networks or entry.local_networks
    return entry if entry.ports or entry.routes or has_names or entry.endpoints else None


def endpoint_of(view: Tables, task_id: str, entry: pb.ServiceEndpoints) -> pb.TaskEndpoint | None:
    """A task's part of its service's entry; None while the task cannot be reached."""
    task = view.tasks.get(task_id)
    node = view.nodes.get(task.node_id) if task is not None and _may_be_sent(task) else None
    if task is None or node is None or _is_fenced(view, task, node):
        return None
    is_reachable = bool(entry.ports or entry.routes or entry.networks)
    if not is_reachable and not _on_overlays(task):
        return None
    # An update may take the service off its last network, where this task serves until it is replaced.
    is_reachable |= bool(task.spec.networks) and view.services.get(task.service_id) is not None
    absence = _absence_of(view, task, node, is_reachable=is_reachable)
    return pb.TaskEndpoint(
        task_id=task.id,
        node_id=task.node_id,
        state=pb.ENDPOINT_STATE_STARTING if absence else _state_of(task, is_reachable=is_reachable),
        absence=absence,
        readiness=_readiness_of(task, view.services.get(task.service_id)),
        addresses=task.status.endpoint_addresses,
        ports=_own_ports(task, entry.ports),
        networks=_task_networks(task),
        hostname=_hostname_of(view, task),
        slot=task.slot,
        has_begun=_has_begun(task) and not absence,
        own_routes=_own_routes(view, task, entry.routes),
    )


def ingress_ports(service: pb.Service) -> Sequence[pb.PortConfig]:
    """The ports that every node listens on: those that the allocator has given to this service alone."""
    return mesh_ports(service.endpoint.ports)


def _own_ports(task: pb.Task, published: Iterable[pb.PortConfig]) -> Sequence[pb.PortConfig]:
    """The service's published ports with the task's own target ports; empty if they do not differ."""
    task_ports = [
        task_port for task_port in task.endpoint.ports if task_port.publish_mode == pb.PUBLISH_MODE_INGRESS
    ]
    target_of = targets_in_task(task_ports)
    served, is_same = [], True
    for port in published:
        target = target_of(port)
        is_same = is_same and target == port.target_port
        if target is not None:
            served.append(pb.PortConfig())
            served[-1].CopyFrom(port)
            served[-1].target_port = target
    # If the task serves no published port, return its own ports: an empty list means the service's ports.
    return () if is_same else served or task_ports


def _own_routes(view: Tables, task: pb.Task, routes: Sequence[pb.Route]) -> pb.TaskRoutes | None:
    """Returns the task's own routes; None if it serves all of its service's at their target ports."""
    service = view.services.get(task.service_id)
    if service is None or target_ports(routes) <= target_ports(task.endpoint.spec.routes):
        return None
    return pb.TaskRoutes(routes=routes_of_task(service, task))


def takes_connections(task: pb.Task) -> bool:
    """Whether clients may have open connections to the task."""
    is_somewhere = bool(task.status.endpoint_addresses) or bool(_on_overlays(task))
    return task.status.state == pb.TASK_STATE_RUNNING and is_somewhere


def _service_networks(view: Tables, service: pb.Service) -> Iterator[pb.ServiceNetwork]:
    """Yields the service's virtual IPs and aliases on each of its overlay networks, including ingress."""
    virtual_ips = {vip.network_id: vip.addr for vip in service.endpoint.virtual_ips if ":" not in vip.addr}
    virtual_ips6 = {vip.network_id: vip.addr for vip in service.endpoint.virtual_ips if ":" in vip.addr}
    for attachment in service.spec.task_template.networks:
        network = view.networks.get(attachment.target)
        if network is not None and not networks.is_node_local(network):
            yield pb.ServiceNetwork(
                network_id=network.id,
                virtual_ip=virtual_ips.pop(network.id, ""),
                virtual_ip6=virtual_ips6.get(network.id, ""),
                aliases=attachment.aliases,
            )
    for network_id, address in virtual_ips.items():
        if is_ingress(view, network_id):
            yield pb.ServiceNetwork(network_id=network_id, virtual_ip=address)


def _local_networks(view: Tables, stack: str, spec: pb.ServiceSpec) -> Iterator[pb.ServiceNetwork]:
    """Yields the short names of a stack's service on each of its node-local networks."""
    for network_id, names in networks.short_names([spec] if stack else []).items():
        network = view.networks.get(network_id)
        if network is not None and networks.is_node_local(network):
            yield pb.ServiceNetwork(network_id=network_id, aliases=sorted(names))


def is_ingress(view: Tables, network_id: str) -> bool:
    network = view.networks.get(network_id)
    return network is not None and network.spec.ingress


def _is_fenced(view: Tables, task: pb.Task, node: pb.Node) -> bool:
    """Whether the task must lose its connections, although its container may still run.

    Its node is unreachable, and so does not stop it. A permanently replaced database would continue to
    acknowledge writes on its clients' open connections, and its successor would lack those writes.
    """
    is_given_up = not (taskstate.is_desired_up(task) or task.may_return)
    return node.status.state == pb.NODE_STATE_DOWN and is_given_up and bool(why_no_stand_in(view, task))


def _absence_of(view: Tables, task: pb.Task, node: pb.Node, *, is_reachable: bool) -> pb.Absence.ValueType:
    """Returns how load balancers are to treat a task whose node is or was Down.

    MAY_SERVE (new connections as a last resort) if it may still run, is wanted and has current data; else
    KEEPS_CONNECTIONS while the node is Down. NONE for all other tasks.
    """
    is_down = node.status.state == pb.NODE_STATE_DOWN
    if not is_down and not task.may_return:
        return pb.ABSENCE_NONE
    has_served = is_reachable and task.status.state == pb.TASK_STATE_RUNNING and not task.one_off
    is_wanted = (taskstate.is_desired_up(task) or task.may_return) and not task.evicted
    # A node that has lost its engine answers probes too, but its containers have probably ended.
    may_run = not is_down or is_silent(node)
    if has_served and is_wanted and may_run and _has_current_data(view, task):
        return pb.ABSENCE_MAY_SERVE
    return pb.ABSENCE_KEEPS_CONNECTIONS if is_down else pb.ABSENCE_NONE


def _has_current_data(view: Tables, task: pb.Task) -> bool:
    """Whether no volume of the task has been restored or claimed elsewhere, or is in doubt."""
    binding = Bindings(view).of(task)
    return not binding.problem and binding.node_id in ("", task.node_id)


def _may_be_sent(task: pb.Task) -> bool:
    """Whether the task's state and addresses qualify it for the endpoint table."""
    state = task.status.state
    if state == pb.TASK_STATE_RUNNING:
        return takes_connections(task)
    # A starting task may open connections, and replies must reach it. On ingress, only a router opens any.
    is_there = pb.TASK_STATE_ASSIGNED <= state < pb.TASK_STATE_RUNNING
    return is_there and any(
        is_router(task) or not attachment.network.spec.ingress for attachment in _on_overlays(task)
    )


def _task_networks(task: pb.Task) -> Iterator[pb.TaskNetwork]:
    """Yields the task's addresses and aliases on each of its overlay networks."""
    return (
        pb.TaskNetwork(
            network_id=attachment.network.id, addresses=attachment.addresses, aliases=attachment.aliases
        )
        for attachment in _on_overlays(task)
    )


def _on_overlays(task: pb.Task) -> list[pb.NetworkAttachment]:
    """Returns the task's attachments with addresses that other nodes need: those on a LAN are left out."""
    if not task.networks_attachments:
        return []
    return [
        attachment
        for attachment in task.networks_attachments
        if attachment.addresses and not networks.is_node_local(attachment.network)
    ]


def _hostname_of(view: Tables, task: pb.Task) -> str:
    """Returns the hostname of the task's container; empty if it is unknown, or nobody can look it up."""
    text, container = task.spec.container_spec.hostname, task.status.container_status
    node = view.nodes.get(task.node_id)
    described = node.description if node is not None else pb.NodeDescription()
    if not text and described.engine.runtime == networks.ATTACHED_RUNTIME:
        has_peers = any(not attachment.network.spec.ingress for attachment in _on_overlays(task))
        # The engine calls the container by its short id, and a restart in place keeps that name.
        return (container.hostname or _started_container(task))[:12] if has_peers else ""
    if "{{" not in text:
        return text
    if container.hostname or len(text) > _HOSTNAME_TEMPLATE_MAX:
        return container.hostname[:_HOSTNAME_TEMPLATE_MAX]
    try:
        return expand(text, context_for(task, described.hostname, described.platform), "hostname")
    except InvalidArgument:
        return ""


def _started_container(task: pb.Task) -> str:
    """Returns the task's container id once it has started. Sooner, it would cost another broadcast."""
    return task.status.container_status.container_id if task.status.state >= pb.TASK_STATE_STARTING else ""


def _state_of(task: pb.Task, *, is_reachable: bool) -> pb.EndpointState.ValueType:
    """Returns the state of the task's endpoint: STARTING if the task is not RUNNING or is a one-off task.

    Otherwise ACTIVE, or DRAINING if the task is unreachable, evicted or meant to stop.
    """
    # Packets reach a one-off task, but no balancer and no name leads to it.
    if task.status.state != pb.TASK_STATE_RUNNING or task.one_off:
        return pb.ENDPOINT_STATE_STARTING
    is_active = is_reachable and taskstate.is_running(task) and not task.evicted
    return pb.ENDPOINT_STATE_ACTIVE if is_active else pb.ENDPOINT_STATE_DRAINING


def _readiness_of(task: pb.Task, service: pb.Service | None = None) -> pb.Readiness.ValueType:
    """Classifies the task as READY, NOT_READY, UNHEALTHY, or STALLED (it listens but does not accept)."""
    status = task.status
    if taskstate.is_unhealthy(task):
        return pb.READINESS_UNHEALTHY
    if service is not None and misses_called_ports(task, service):
        return pb.READINESS_NOT_READY
    if not status.HasField("not_ready"):
        return pb.READINESS_READY
    may_be_busy = not (status.not_ready.is_starting or status.closed_ports.ports)
    return pb.READINESS_STALLED if status.not_ready.stalled_ports and may_be_busy else pb.READINESS_NOT_READY


def _has_begun(task: pb.Task) -> bool:
    """Whether the task is in the state STARTING, and is no one-off task."""
    return task.status.state == pb.TASK_STATE_STARTING and not task.one_off


def endpoint_facts(task: pb.Task) -> object:
    """Returns the task's fields on which its endpoint depends, to detect changes; None without one."""
    if not _may_be_sent(task):
        return None
    is_serving = task.status.state == pb.TASK_STATE_RUNNING
    return (
        task.node_id,
        task.desired_state if is_serving else taskstate.is_desired_up(task),
        is_serving,
        task.may_return,
        task.evicted,
        _has_begun(task),
        _started_container(task),
        _readiness_of(task),
        list(ports_for_callers(task)),
        [address.SerializeToString() for address in task.status.endpoint_addresses],
        [(attachment.network.id, list(attachment.addresses)) for attachment in task.networks_attachments],
    )
