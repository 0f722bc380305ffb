"""Leases: single addresses for a node's standalone containers, beyond its share or chosen by a user.

Called by the allocator. A node lists in its description the leases that it wants, and gives one back by
leaving it out. An address that another node holds without using it is recalled. It stays that node's until it
has said that it will not use it again, since nodes give out what they hold without asking.
"""

import ipaddress
from collections.abc import Iterator
from copy import deepcopy
from typing import NamedTuple

from swarmlet.api import networks, pb
from swarmlet.manager.allocator import AllocationError, addresses
from swarmlet.manager.allocator.pools import pool_of
from swarmlet.manager.reconcile import Edit, edit
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables


class _Obstacle(NamedTuple):
    error: str
    holder_id: str = ""
    """The node that can release the address; empty: the refusal is final."""


def facts_of(node: pb.Node) -> object:
    """Returns the fields that lease plans depend on; None without leases, requests or recalls."""
    description = node.description
    if not (node.leases or description.lease_requests or any(share.recalled for share in node.shares)):
        return None
    used = [(guest.address, guest.address6) for guest in description.guests]
    return (
        [*node.leases],
        [*node.shares],
        [*description.lease_requests],
        [*description.released_addresses],
        used,
    )


def plan_leases(view: Tables, node_id: str) -> list[Edit]:
    """Returns the edits that drop the node's released leases and respond to its open lease requests."""
    node = view.nodes.get(node_id)
    if node is None:
        return []
    edits = [_drop_released(node_id)] if _without_released(node) != node else []
    responses = {lease.id: lease for lease in node.leases}
    for request in node.description.lease_requests[: networks.LEASES_MAX]:
        response = responses.get(request.id)
        if response is None or (response.is_waiting and _is_response_outdated(view, request, response)):
            edits.append(_respond(node_id, request.id))
    return edits


def _is_response_outdated(view: Tables, request: pb.AddressLease, response: pb.AddressLease) -> bool:
    """Whether the reason for which the request waits has changed or is gone."""
    obstacle = _obstacle(view, request)
    return obstacle is None or obstacle.error != response.error


@edit
def _drop_released(tx: Transaction, node_id: str) -> None:
    node = tx.get(pb.Node, node_id)
    if node is not None and (changed := _without_released(node)) != node:
        tx.update(changed)


def _without_released(node: pb.Node) -> pb.Node:
    """Returns a copy of the node without the leases and recalled addresses that it has released."""
    description, changed = node.description, deepcopy(node)
    requested_ids = {request.id for request in description.lease_requests}
    # A node that has lost its records wants none of those in use.
    used = {
        (guest.network_id, a) for guest in description.guests for a in (guest.address, guest.address6) if a
    }
    del changed.leases[:]
    changed.leases.extend(
        lease
        for lease in node.leases
        if lease.id in requested_ids or (lease.network_id, lease.address) in used
    )
    released = {(entry.network_id, entry.address) for entry in description.released_addresses}
    for share in changed.shares:
        share.released.extend(
            [a for a in share.recalled if (share.network_id, a) in released and a not in share.released]
        )
    return changed


@edit
def _respond(tx: Transaction, node_id: str, request_id: str) -> None:
    """Grants or refuses a node's lease request, and recalls the address if a node holds it unused."""
    node = tx.get(pb.Node, node_id)
    requests = node.description.lease_requests if node is not None else ()
    request = next((lease for lease in requests if lease.id == request_id), None)
    if node is None or request is None:
        return
    if any(lease.id == request_id and not lease.is_waiting for lease in node.leases):
        return
    response = pb.AddressLease(id=request.id, network_id=request.network_id)
    obstacle = _obstacle(tx.view, request)
    if obstacle is None:
        try:
            _grant(tx, request, response)
        except AllocationError as error:
            response.error = str(error)
    else:
        response.error, response.is_waiting = obstacle.error, bool(obstacle.holder_id)
        _recall(tx, obstacle.holder_id, request)
    # Read again: it may be the holder itself.
    with tx.edit(tx.get(pb.Node, node_id) or node) as changed:
        others = [deepcopy(lease) for lease in changed.leases if lease.id != request_id]
        del changed.leases[:]
        changed.leases.extend([*others, response])


def _grant(tx: Transaction, request: pb.AddressLease, response: pb.AddressLease) -> None:
    """Puts the requested address, or a free one, into the response. Raises AllocationError."""
    if not request.address:
        (response.address,) = _take_one(tx, request)
        return
    network = tx.get(pb.Network, request.network_id)
    if network is None or request.address in addresses.given_by(tx, request.network_id):
        raise AllocationError(f"address {request.address} has just been given to another container")
    response.address = request.address
    address = ipaddress.ip_interface(request.address).ip
    response.is_outside_pool = not any(
        pool_of(config).has(address) for config in network.ipam_options.configs
    )
    # So that a transaction that takes an address of the network at the same time is made again.
    tx.update(network)


def _take_one(tx: Transaction, request: pb.AddressLease) -> list[str]:
    """Allocates a free address of the requested IP version. Raises AllocationError."""
    family = 6 if request.is_ipv6 else 4
    taken = addresses.take(tx, request.network_id, [family])
    if not taken:
        raise AllocationError(f"network {request.network_id} has no IPv{family} subnet")
    return taken


def _recall(tx: Transaction, holder_id: str, request: pb.AddressLease) -> None:
    """Marks the requested address as recalled in the holder's leases and shares."""
    holder = tx.get(pb.Node, holder_id) if holder_id else None
    if holder is None:
        return
    changed = deepcopy(holder)
    for lease in changed.leases:
        if (lease.network_id, lease.address) == (request.network_id, request.address):
            lease.is_recalled = True
    for share in changed.shares:
        is_in_it = share.network_id == request.network_id and request.address in networks.addresses_of(share)
        if is_in_it and request.address not in share.recalled:
            share.recalled.append(request.address)
    if changed != holder:
        tx.update(changed)


def _obstacle(view: Tables, request: pb.AddressLease) -> _Obstacle | None:
    """Returns why the lease cannot be granted now; None if it can."""
    network = view.networks.get(request.network_id)
    if network is None or not networks.takes_standalone_containers(network):
        return _Obstacle(f"network {request.network_id} not found")
    if not request.address:
        return None
    obstacle = next(_obstacles(view, network, request.address), None)
    subject = f"address {request.address.partition('/')[0][:64]} on network {network.spec.name}"
    return obstacle and obstacle._replace(error=f"{subject} {obstacle.error}")


def _obstacles(view: Tables, network: pb.Network, address: str) -> Iterator[_Obstacle]:
    """Yields the reasons why the address cannot be leased, each as the end of a sentence."""
    if reason := _why_not_assignable(network, address):
        yield _Obstacle(reason)
    address_key = network.id, address
    for task in view.tasks.find("address", address_key):
        yield _Obstacle(f"is already in use by task {task.name or task.id}")
    for service in view.services.find("virtual_ip", address_key):
        yield _Obstacle(f"is already in use by service {service.spec.name}")
    for node in view.nodes.find("guest_network", network.id):
        for guest in node.description.guests:
            if address_key in ((guest.network_id, guest.address), (guest.network_id, guest.address6)):
                name = guest.name or guest.endpoint_id[:12]
                yield _Obstacle(f"is already in use by container {name} on node {node.description.hostname}")
    for node in view.nodes.find("address", address_key):
        yield _held_by(node)
    for node in view.nodes.find("share_network", network.id) if ":" in address else ():
        shares = (share for share in node.shares if share.network_id == network.id)
        if any(address in networks.ipv6_addresses_of(share, network) for share in shares):
            yield _Obstacle(f"is set aside for the containers of node {node.description.hostname}")


def _held_by(node: pb.Node) -> _Obstacle:
    """Returns the obstacle for an address that the node holds. It is final if the node is down."""
    held = f"is set aside for the containers of node {node.description.hostname}"
    if node.status.state == pb.NODE_STATE_DOWN:
        return _Obstacle(f"{held}, which is down: choose another address, or start or remove that node")
    return _Obstacle(f"{held}, which has not released it: choose another address", node.id)


def _why_not_assignable(network: pb.Network, text: str) -> str:
    try:
        address = ipaddress.ip_interface(text)
    except ValueError:
        return "is not valid"
    for config in network.ipam_options.configs:
        if config.subnet == str(address.network) and text == str(address):
            whole = pb.IPAMConfig(
                subnet=config.subnet, gateway=config.gateway, auxiliary_addresses=config.auxiliary_addresses
            )
            return "is reserved" if pool_of(whole).is_reserved(address.ip) else ""
    return "is in none of its subnets"
