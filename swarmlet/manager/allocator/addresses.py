"""Addresses on networks: of services (virtual IPs), of tasks, and of nodes on the ingress network.

Called by the allocator. The stored objects, found by index, say which addresses are
taken. Where the search begins is stored with the network, and moves on with every
address: so a released one is assigned again as late as possible, also by a new leader.
The virtual IPs of removed services are the last to be given to others.
"""

from collections.abc import Collection, Iterable, Iterator

from swarmlet.api import networks, pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.manager.allocator import AddressesExhausted, AllocationError
from swarmlet.manager.allocator.pools import Pool, pool_of
from swarmlet.rules.tasks.task_errors import NO_ADDRESSES
from swarmlet.store.former_addresses import forget_address, former_address
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

BLOCK_SIZES = (16, 8, 4, 2, 1)
"""How many addresses of a network a node's share begins with; see `NodeShare`."""
BOTH = (4, 6)


def exhausted(network: pb.Network, family: int) -> AllocationError:
    """Builds the error for a network that has no free address of that IP version."""
    return AddressesExhausted(
        f"no available IPv{family} {NO_ADDRESSES}: {network.spec.name} ({network.id})",
        network.id,
    )


def check_capacity(view: Tables, network: pb.Network, families: Collection[int] = BOTH) -> None:
    """Raises AllocationError if the network has no free address left."""
    _check_capacity(network, families, _held_count(view, network.id))


def free_count(view: Tables, network: pb.Network) -> int:
    """Returns for how many more tasks the network has addresses, at least."""
    return max(0, min(_capacities(network).values(), default=0) - _held_count(view, network.id))


def _check_capacity(network: pb.Network, families: Collection[int], held: int) -> None:
    for family, capacity in _capacities(network).items():
        if family in families and capacity <= held:
            raise exhausted(network, family)


def families_of(network: pb.Network) -> list[int]:
    """The IP versions of which each task on the network has an address; IPv4 first."""
    return sorted(_capacities(network))


def take(tx: Transaction, network_id: str, families: Collection[int] = BOTH) -> list[str]:
    """Allocates one address of each of the families that the network has, with prefix length; IPv4 first.

    Writes where the next search begins. Raises AllocationError, with nothing written.
    """
    network = tx.get(pb.Network, network_id)
    if network is None or not networks.is_allocated(network):
        raise AllocationError(f"network {network_id} no longer exists")
    capacities = _capacities(network)
    held = _held_count(tx.view, network_id)
    shared_addresses = (
        shared_by(tx, network_id) if networks.takes_standalone_containers(network) else frozenset()
    )
    former_addresses = {vip.addr for vip in network.former_virtual_ips}
    if min(pool.capacity for _, pool in _pools(network)) - held - len(former_addresses) <= len(tx.changes):
        # Only with so few left could the search come round to an address that this transaction has
        # assigned itself.
        shared_addresses = given_by(tx, network_id)
    _check_capacity(network, families, held + len(shared_addresses) // len(capacities))
    addresses = []
    with tx.edit(network) as changed:
        # Networks on a LAN begin without any.
        changed.next_places.extend(0 for number, _ in _pools(network) if number >= len(network.next_places))
        for family in sorted(set(families) & capacities.keys()):
            free_address = _next_address(tx.view, changed, family, shared_addresses | former_addresses)
            free_address = free_address or _next_address(tx.view, changed, family, shared_addresses)
            if free_address is None:
                raise exhausted(network, family)
            forget_address(changed, free_address)
            addresses.append(free_address)
    return addresses


def take_virtual_ip(tx: Transaction, network_id: str, family: int, service_name: str) -> str:
    """Allocates like `take`, but prefers the address that a removed service of this name had."""
    network = tx.get(pb.Network, network_id) or pb.Network()
    address = former_address(network, service_name, family)
    if address is None or is_held(tx.view, network_id, address) or address in given_by(tx, network_id):
        return take(tx, network_id, [family])[0]
    # The record stays: it keeps later searches of this transaction, whose view lacks the address, off it.
    return address


def _next_address(
    view: Tables, network: pb.Network, family: int, shared_addresses: frozenset[str]
) -> str | None:
    """Returns the next free address of the family, or None, and advances the network's search position."""

    def is_taken(address: str) -> bool:
        return address in shared_addresses or is_held(view, network.id, address)

    for number, pool in _pools(network):
        if pool.subnet.version != family:
            continue
        position = pool.next_free(network.next_places[number], is_taken)
        if position is not None:
            network.next_places[number] = position + 1
            return pool.address(position)
    return None


def is_held(view: Tables, network_id: str, address: str) -> bool:
    """Whether the address, given with its prefix length, is in use."""
    key = (network_id, address)
    return (
        view.tasks.count("address", key) > 0
        or view.services.count("virtual_ip", key) > 0
        or view.nodes.count("address", key) > 0
    )


def shared(view: Tables, network_id: str) -> int:
    """Returns how many of the network's addresses are in nodes' address blocks."""
    sizes = range(1, max(BLOCK_SIZES) + 1)
    return sum(size * view.nodes.count("share", (network_id, size)) for size in sizes)


def _leased_count(view: Tables, network_id: str) -> int:
    """How many addresses of the pools are leased, in the family with more of them."""
    leases = (lease for node in view.nodes.find("lease_network", network_id) for lease in node.leases)
    counted = [
        e.address for e in leases if e.network_id == network_id and e.address and not e.is_outside_pool
    ]
    of_ipv6 = sum(":" in address for address in counted)
    return max(of_ipv6, len(counted) - of_ipv6)


def _pools(network: pb.Network) -> Iterator[tuple[int, Pool]]:
    configs = (config for config in networks.ipam_configs(network) if config.subnet)
    return ((number, pool_of(config)) for number, config in enumerate(configs))


def _capacities(network: pb.Network) -> dict[int, int]:
    """Returns the number of assignable addresses, by IP version."""
    capacities: dict[int, int] = {}
    for _, pool in _pools(network):
        capacities[pool.subnet.version] = capacities.get(pool.subnet.version, 0) + pool.capacity
    return capacities


def _held_count(view: Tables, network_id: str) -> int:
    """An upper limit for the number of addresses that are taken of each family."""
    return (
        view.tasks.count("network", network_id)
        + view.services.count("virtual_ip_network", network_id)
        + view.nodes.count("network", network_id)
        + shared(view, network_id)
        + _leased_count(view, network_id)
    )


def shared_by(tx: Transaction, network_id: str) -> frozenset[str]:
    """Returns the network's addresses that the transaction has added to nodes' shares and leases."""
    added_addresses: set[tuple[str, str]] = set()
    for node in (change.object.node for change in tx.changes):
        if node.shares or node.leases:
            stored_addresses = networks.standalone_addresses(tx.view.nodes.get(node.id) or pb.Node())
            added_addresses.update(set(networks.standalone_addresses(node)).difference(stored_addresses))
    return frozenset(address for owner_id, address in added_addresses if owner_id == network_id)


def given_by(tx: Transaction, network_id: str) -> frozenset[str]:
    """The addresses that the transaction has assigned so far, which `view` does not have yet."""
    addresses: set[str] = set()
    for change in tx.changes:
        match change.object.WhichOneof("object"):
            case "task" if not is_terminal(change.object.task.status.state):
                addresses.update(_addresses_on(change.object.task.networks_attachments, network_id))
            case "service":
                vips = change.object.service.endpoint.virtual_ips
                addresses.update(vip.addr for vip in vips if vip.network_id == network_id)
            case "node":
                addresses.update(_addresses_on([change.object.node.ingress], network_id))
    return frozenset(addresses | shared_by(tx, network_id))


def _addresses_on(attachments: Iterable[pb.NetworkAttachment], network_id: str) -> Iterator[str]:
    return (
        a for attachment in attachments if attachment.network.id == network_id for a in attachment.addresses
    )
