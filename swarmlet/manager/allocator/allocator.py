"""The controller that gives networks, services, tasks and nodes the resources that must be unique.

Networks get a VXLAN id and subnets, services their ports and virtual IPs, tasks an address on each of their
networks. Tasks then go from NEW to PENDING (`requirements`), most of them already when they are created. If
something cannot be allocated, the tasks that wait for it say why. Addresses are free again when their task
has ended or is gone, or is on a node that is down (`lost_tasks`). Nodes get their shares of attachable
networks, see `address_blocks`, and single addresses on request, see `leases`.

Keys are pairs of a kind and an id: "service", "network" (one to allocate), "users" (of a network that can be
used from now on), "room" (a network that lost a user), "shares" (of a network, for nodes that lack theirs, or
of one that is gone), "node", "leases" (of a node), "down" (a node); and the kinds without an id: "ports" or
"subnets" changed hands, "recalls" may have ended, and "predefined", the networks that every cluster has.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta

from swarmlet.api import networks, pb
from swarmlet.api.taskstate import is_desired_up, is_terminal, needs_no_service
from swarmlet.manager.allocator import AllocationError, address_blocks, addresses, leases, lost_tasks
from swarmlet.manager.allocator.ports import assigned_ports, competitors, has_ports
from swarmlet.manager.allocator.requirements import (
    check_networks,
    check_virtual_ips,
    is_allocated,
    is_allocated_for,
    make_ready,
    take_virtual_ips,
)
from swarmlet.manager.allocator.subnets import allocated_network
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

NODES_PER_EDIT_MAX = 100
REQUEUE_NODE = timedelta(seconds=5)
"""After which a node is planned again, since it may not have got an address on the ingress network."""

_PREDEFINED = ("predefined", "")
_PORTS = ("ports", "")
_RECALLS = ("recalls", "")
_SUBNETS = ("subnets", "")


class Allocator:
    name = "allocator"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match change.current:
            case pb.Task() as task:
                if change.new is not None and task.status.state == pb.TASK_STATE_NEW:
                    yield "service", task.service_id
                yield from _freed_by_task(change)
            case pb.Service() as service:
                yield "service", service.id
                yield from _freed_by_service(change)
            case pb.Network() as network:
                yield from _keys_of_network(change, network)
            case pb.Node() as node:
                yield from _keys_of_leases(change, node)
                if node.status.state == pb.NODE_STATE_DOWN and change.differs(lambda node: node.status.state):
                    yield "down", node.id
                if change.new is None:
                    if node.HasField("ingress"):
                        yield "room", node.ingress.network.id
                    for block in node.shares:
                        yield "room", block.network_id
                elif _needs_attachments(change.old, node):
                    yield "node", node.id
            case pb.Cluster():
                if change.old is None:
                    yield _PREDEFINED

    def all_keys(self, view: Tables) -> Iterable[Key]:
        yield _PREDEFINED
        for network in view.networks:
            if not networks.is_allocated(network):
                yield "network", network.id
            elif networks.takes_standalone_containers(network):
                yield "shares", network.id
        for service in view.services:
            yield "service", service.id
        for node in view.nodes:
            if _has_networks(node):
                yield "node", node.id
            if leases.facts_of(node) is not None:
                yield "leases", node.id
        for network_id in view.nodes.index_keys("share_network"):
            if view.networks.get(network_id) is None:
                yield "shares", network_id

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        match key:
            case ("service", str(service_id)):
                plan = ReconcilePlan()
                plan.edits += _plan_service(view, service_id, now, plan)
                return plan
            case ("network", str(network_id)):
                return _plan_network(view, network_id)
            case ("node", str(node_id)):
                edits = list(_plan_node(view, node_id))
                return ReconcilePlan(edits, requeue=now + REQUEUE_NODE if edits else None)
            case ("shares", str(network_id)):
                return ReconcilePlan(_plan_address_blocks(view, network_id))
            case ("leases", str(node_id)):
                return ReconcilePlan(leases.plan_leases(view, node_id))
            case ("recalls", _):
                return ReconcilePlan(
                    others=[("leases", node.id) for node in view.nodes.find("awaits_lease", True)]
                )
            case ("users", str(network_id)):
                return ReconcilePlan(others=list(_users(view, network_id)))
            case ("room", str(network_id)):
                plan = ReconcilePlan(others=[("shares", network_id)])
                plan.gradual = _plan_room(view, network_id, now, plan)
                return plan
            case ("down", str(node_id)):
                held = (a for task in view.tasks.find("node", node_id) for a in task.networks_attachments)
                return ReconcilePlan(
                    others=list(dict.fromkeys(("room", attachment.network.id) for attachment in held))
                )
            case ("ports", _):
                lacking = (s for s in view.services if not has_ports(s, s.spec.endpoint_spec))
                return ReconcilePlan(others=[("service", service.id) for service in lacking])
            case ("subnets", _):
                return ReconcilePlan(
                    others=[("network", n.id) for n in view.networks if not networks.is_allocated(n)]
                )
        return ReconcilePlan(_plan_predefined(view))


def _freed_by_task(change: ObjectChange) -> Iterator[Key]:
    """Yields a "room" key for each network on which the change may free a task's address."""
    old, new = change.old, change.new
    if not isinstance(old, pb.Task) or not old.networks_attachments or is_terminal(old.status.state):
        return
    # One that is told to stop may be on a node that is down.
    if not isinstance(new, pb.Task) or is_terminal(new.status.state) or change.differs(_retention_state):
        for attachment in old.networks_attachments:
            yield "room", attachment.network.id


def _retention_state(task: pb.Task) -> tuple[bool, bool]:
    """Returns whether the task should run and whether it may return: both keep its addresses reserved."""
    return is_desired_up(task), task.may_return


def _freed_by_service(change: ObjectChange) -> Iterator[Key]:
    """Yields the keys to plan because the change frees a service's ports or virtual IPs."""
    old, new = change.old, change.new
    if not isinstance(old, pb.Service):
        return
    current = new.endpoint if isinstance(new, pb.Service) else pb.Endpoint()
    if old.endpoint.ports != current.ports:
        yield _PORTS
    kept_network_ids = {vip.network_id for vip in current.virtual_ips}
    for vip in old.endpoint.virtual_ips:
        if vip.network_id not in kept_network_ids:
            yield "room", vip.network_id


def _keys_of_leases(change: ObjectChange, node: pb.Node) -> Iterator[Key]:
    if not change.differs(leases.facts_of):
        return
    yield "leases", node.id
    yield _RECALLS
    old, new = (
        set(networks.standalone_addresses(version)) if isinstance(version, pb.Node) else set()
        for version in (change.old, change.new)
    )
    yield from (("room", network_id) for network_id in sorted({network_id for network_id, _ in old - new}))


def _keys_of_network(change: ObjectChange, network: pb.Network) -> Iterator[Key]:
    if change.new is None:
        yield _SUBNETS
        if networks.takes_standalone_containers(network):
            yield "shares", network.id
        if network.spec.ingress:
            yield "users", network.id
    elif not networks.is_allocated(network):
        yield "network", network.id
    elif not isinstance(change.old, pb.Network) or not networks.is_allocated(change.old):
        yield _SUBNETS
        yield "users", network.id


def _plan_service(view: Tables, service_id: str, now: datetime, plan: ReconcilePlan) -> list[Edit]:
    """Returns the edits that allocate the service's ports and virtual IPs or, after that, its NEW tasks."""
    service = view.services.get(service_id) or _placeholder_service(service_id)
    if service is None:
        return []
    waiting = _new_tasks(view, service.id)
    if is_allocated(view, service):
        return _plan_tasks(view, waiting, now, plan)
    try:
        assigned_ports(service, competitors(view, service))
        check_virtual_ips(view, service)
    except AllocationError as failure:
        earlier = [task for task in waiting if is_allocated_for(view, service, task)]
        blocked = [task for task in waiting if not is_allocated_for(view, service, task)]
        return [*_plan_tasks(view, earlier, now, plan), *_plan_failure(view, failure, blocked, now, plan)]
    # Its tasks are next, also if another service of the same round takes what it needs.
    plan.others.append(("service", service.id))
    return [_allocate_service(service.id)]


def _placeholder_service(service_id: str) -> pb.Service | None:
    """Builds a placeholder service without ports and virtual IPs, for one-off tasks that have no service."""
    return pb.Service(id=service_id) if needs_no_service(service_id) else None


def _plan_tasks(view: Tables, waiting: Iterable[pb.Task], now: datetime, plan: ReconcilePlan) -> list[Edit]:
    """Returns the edits that allocate the waiting tasks of one service.

    Tasks of the same revision and ports need the same networks, but a one-off task may have its own.
    """
    by_revision: dict[object, list[pb.Task]] = {}
    for task in waiting:
        revision = task.spec_version.index, task.endpoint.spec.SerializeToString(deterministic=True)
        by_revision.setdefault(task.id if task.one_off else revision, []).append(task)
    edits: list[Edit] = []
    for tasks in by_revision.values():
        try:
            check_networks(view, tasks[0])
        except AllocationError as failure:
            edits += _plan_failure(view, failure, tasks, now, plan)
        else:
            edits += (_allocate_task(task.id, now) for task in tasks)
    return edits


def _plan_failure(
    view: Tables, failure: AllocationError, waiting: list[pb.Task], now: datetime, plan: ReconcilePlan
) -> list[Edit]:
    """Returns edits that reclaim addresses of lost tasks, or else set the error of the waiting tasks."""
    error = str(failure)
    reclaimed = lost_tasks.reclaim(view, failure, len(waiting), now, plan)
    return reclaimed or [_set_task_error(task.id, error) for task in waiting if task.status.err != error]


def _plan_network(view: Tables, network_id: str) -> ReconcilePlan:
    network = view.networks.get(network_id)
    if network is None or networks.is_allocated(network):
        return ReconcilePlan()
    try:
        allocated_network(network, [n for n in view.networks if n.id != network_id], view.cluster())
    except AllocationError:
        # Its users are planned, so that the tasks that wait for it say why.
        return ReconcilePlan(others=[("users", network_id)])
    return ReconcilePlan([_allocate_network(network_id)])


def _users(view: Tables, network_id: str) -> Iterator[Key]:
    """Yields the keys to plan for everything that uses the network: shares, services and nodes."""
    network = view.networks.get(network_id)
    yield "shares", network_id
    yield from (("service", service.id) for service in view.services.find("network", network_id))
    yield from (("service", service_id) for service_id in view.tasks.index_keys("one_off"))
    if network is None or network.spec.ingress:
        yield from (("service", s.id) for s in view.services if networks.needs_ingress(s.spec.endpoint_spec))
        yield from (("node", node.id) for node in view.nodes)


def _plan_room(view: Tables, network_id: str, now: datetime, plan: ReconcilePlan) -> Iterator[Edit | None]:
    """Yields the edits of services that may wait for the network, until they could use its free addresses up.

    Any NEW task may wait, since its service may need a virtual IP on a network that the task is not on. A
    service without tasks gets its virtual IP once it has tasks.
    """
    network = view.networks.get(network_id)
    service_ids = dict.fromkeys(task.service_id for task in view.tasks.find("state", pb.TASK_STATE_NEW))
    if network is None or not service_ids:
        return
    free_count = addresses.free_count(view, network)
    if not free_count:
        if any(lost_tasks.tasks_on(view, network_id)):
            plan.others += (("service", service_id) for service_id in service_ids)
        return
    for service_id in service_ids:
        edits = _plan_service(view, service_id, now, plan)
        yield from (*edits, None)
        free_count -= len(edits)
        if free_count <= 0:
            # Not every edit takes one of these addresses.
            plan.others.append(("room", network_id))
            return


def _plan_address_blocks(view: Tables, network_id: str) -> list[Edit]:
    """Plans address blocks for the nodes that lack one, or releases those of a removed network."""
    network = view.networks.get(network_id)
    if network is None:
        return [
            address_blocks.release_block(node.id, network_id)
            for node in view.nodes.find("share_network", network_id)
        ]
    lacking = address_blocks.nodes_without_block(view, network)
    if not lacking or not address_blocks.has_free_block(view, network):
        return []
    starts = range(0, len(lacking), NODES_PER_EDIT_MAX)
    return [
        address_blocks.assign_blocks(lacking[start : start + NODES_PER_EDIT_MAX], network_id)
        for start in starts
    ]


def _plan_node(view: Tables, node_id: str) -> Iterator[Edit]:
    """Yields the edits that give a node its ingress address and its shares of attachable networks."""
    node = view.nodes.get(node_id)
    if node is None:
        return
    ingress = view.ingress_network()
    if ingress is not None and networks.is_allocated(ingress) and _lacks_ingress(node, ingress.id):
        yield _attach_node(node_id, ingress.id)
    if networks.is_attached(node):
        held = {block.network_id for block in node.shares}
        for network in view.networks:
            may_share = networks.takes_standalone_containers(network) and networks.is_allocated(network)
            if may_share and network.id not in held and address_blocks.has_free_block(view, network):
                yield address_blocks.assign_blocks([node_id], network.id)


def _plan_predefined(view: Tables) -> list[Edit]:
    """Returns the edits that create the missing predefined networks and the ingress network."""
    cluster = view.cluster()
    if cluster is None:
        return []
    edits = [
        _create_predefined_network(name)
        for name in networks.PREDEFINED
        if view.networks.by_name(name) is None
    ]
    has_ingress = view.networks.count("ingress", True) or view.networks.by_name(networks.INGRESS_NAME)
    return edits if cluster.ingress_removed or has_ingress else [*edits, _create_ingress_network]


def _new_tasks(view: Tables, service_id: str) -> list[pb.Task]:
    """Returns the service's NEW tasks, found by the smaller of two indexes."""
    of_service = view.tasks.count("service", service_id)
    if of_service <= view.tasks.count("state", pb.TASK_STATE_NEW):
        return [t for t in view.tasks_of(service_id) if t.status.state == pb.TASK_STATE_NEW]
    return [t for t in view.tasks.find("state", pb.TASK_STATE_NEW) if t.service_id == service_id]


def _has_networks(node: pb.Node) -> bool:
    """Whether the node's runtime can attach containers to the swarm's networks."""
    return node.description.engine.runtime == networks.ATTACHED_RUNTIME


def _needs_attachments(old: object, node: pb.Node) -> bool:
    """Whether the node lacks its ingress address, or has just become able to use overlay networks."""
    if _has_networks(node) and not node.HasField("ingress"):
        return True
    return networks.is_attached(node) and not (isinstance(old, pb.Node) and networks.is_attached(old))


def _lacks_ingress(node: pb.Node, ingress_id: str) -> bool:
    """Whether the node should be on the ingress network and is not, or on one that was removed."""
    return _has_networks(node) and node.ingress.network.id != ingress_id


@edit
def _allocate_service(tx: Transaction, service_id: str) -> None:
    service = tx.get(pb.Service, service_id)
    if service is None or is_allocated(tx.view, service):
        return
    # With the ports that this transaction has just given to other services.
    current = (tx.get(pb.Service, other.id) for other in competitors(tx.view, service))
    others = [other for other in current if other is not None]
    # If that has become impossible, the service is planned again, and its tasks say why.
    with suppress(AllocationError), tx.edit(service) as changed:
        changed.endpoint.Clear()
        changed.endpoint.spec.CopyFrom(service.spec.endpoint_spec)
        changed.endpoint.ports.extend(assigned_ports(service, others))
        changed.endpoint.virtual_ips.extend(take_virtual_ips(tx, service))


@edit
def _allocate_task(tx: Transaction, task_id: str, now: datetime) -> None:
    """Allocates a NEW task's addresses and makes it PENDING, or stores why that has failed."""
    task = tx.get(pb.Task, task_id)
    if task is None or task.status.state != pb.TASK_STATE_NEW:
        return
    service = tx.get(pb.Service, task.service_id) or _placeholder_service(task.service_id)
    if service is None or not is_allocated_for(tx.view, service, task):
        return
    try:
        with tx.edit(task) as changed:
            make_ready(tx, service, changed, now)
    except AllocationError as error:
        _set_task_error(task_id, str(error))(tx)


@edit
def _set_task_error(tx: Transaction, task_id: str, error: str) -> None:
    task = tx.get(pb.Task, task_id)
    if task is None or task.status.state != pb.TASK_STATE_NEW or task.status.err == error:
        return
    with tx.edit(task) as changed:
        changed.status.err = error


@edit
def _allocate_network(tx: Transaction, network_id: str) -> None:
    network = tx.get(pb.Network, network_id)
    if network is None or networks.is_allocated(network):
        return
    # With what this transaction has just given to other networks.
    current = (tx.get(pb.Network, other.id) for other in tx.view.networks if other.id != network_id)
    try:
        others = [other for other in current if other is not None]
        tx.update(allocated_network(network, others, tx.view.cluster(), tx.view.nodes))
    except AllocationError:
        # The network is planned again, because another one was allocated meanwhile.
        return


@edit
def _attach_node(tx: Transaction, node_id: str, network_id: str) -> None:
    """Gives the node an address on the ingress network, if one is free."""
    node, network = tx.get(pb.Node, node_id), tx.get(pb.Network, network_id)
    if node is None or network is None or not _lacks_ingress(node, network_id):
        return
    with suppress(AllocationError), tx.edit(node) as changed:
        changed.ingress.Clear()
        changed.ingress.addresses.extend(addresses.take(tx, network_id))
        changed.ingress.network.id = network_id


@edit
def _create_predefined_network(tx: Transaction, name: str) -> None:
    network = pb.Network(id=tx.new_id())
    network.spec.name = name
    network.spec.scope = networks.SCOPE_LOCAL
    network.spec.labels[networks.PREDEFINED_LABEL] = "true"
    network.spec.driver_configuration.name = networks.PREDEFINED[name]
    tx.create(network)


def _create_ingress_network(tx: Transaction) -> None:
    if tx.view.networks.count("ingress", True):
        return
    network = pb.Network(id=tx.new_id())
    network.spec.name = networks.INGRESS_NAME
    network.spec.ingress = True
    network.spec.scope = networks.SCOPE_SWARM
    network.spec.driver_configuration.name = networks.OVERLAY
    network.spec.ipam_options.driver.name = networks.DEFAULT_IPAM
    tx.create(network)
