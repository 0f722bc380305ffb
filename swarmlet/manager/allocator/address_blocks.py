"""Address blocks (shares): the part of an attachable network that a node assigns to standalone containers.

Called by the allocator. A standalone container is a container that does not belong to a task; its engine
gives it an address at once, even if no manager can be reached, so each node needs a range of its own. Nodes
get one each, as long as tasks and services keep at least half of the network. A node keeps its share until
the node or the network is removed, but for single addresses that others ask for (see `leases`).
"""

from collections.abc import Callable, Iterable

from swarmlet.api import networks, pb
from swarmlet.manager.allocator import addresses
from swarmlet.manager.allocator.pools import Pool, pool_of
from swarmlet.manager.reconcile import edit
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

PARTS_OF_ROOM = 8
"""A share takes at most this part of what is left for shares, so that many nodes have some."""


def nodes_without_block(view: Tables, network: pb.Network) -> list[str]:
    """Returns the nodes that lack the address block that they should have on the network."""
    if not networks.takes_standalone_containers(network) or not networks.is_allocated(network):
        return []
    if not _unassigned_capacity(network, addresses.shared(view, network.id)):
        return []
    return [
        node.id
        for node in view.nodes
        if networks.is_attached(node) and all(s.network_id != network.id for s in node.shares)
    ]


def has_free_block(view: Tables, network: pb.Network) -> bool:
    return _free_range(network, addresses.shared(view, network.id), _held_in(view, network, ())) is not None


@edit
def assign_blocks(tx: Transaction, node_ids: Iterable[str], network_id: str) -> None:
    """Assigns each node its address block of the network, until the addresses run out."""
    network = tx.get(pb.Network, network_id)
    if network is None or not networks.is_allocated(network):
        return
    shared_addresses = set(addresses.given_by(tx, network_id))
    shared = addresses.shared(tx.view, network_id) + len(addresses.shared_by(tx, network_id))
    for node_id in node_ids:
        node = tx.get(pb.Node, node_id)
        if node is None or any(block.network_id == network_id for block in node.shares):
            continue
        ip_range = _free_range(network, shared, _held_in(tx.view, network, shared_addresses))
        if ip_range is None:
            return
        with tx.edit(node) as changed:
            block = changed.shares.add(network_id=network_id, ip_range=ip_range)
            block.prefix_length = _pool(network).subnet.prefixlen
        shared_addresses.update(networks.addresses_of(block))
        shared += len(networks.addresses_of(block))
        # So that a transaction that takes an address of the network at the same time is made again.
        tx.update(network)


@edit
def release_block(tx: Transaction, node_id: str, network_id: str) -> None:
    """Takes the node's share of a removed network away."""
    node = tx.get(pb.Node, node_id)
    if node is None or tx.get(pb.Network, network_id) is not None:
        return
    with tx.edit(node) as changed:
        del changed.shares[:]
        changed.shares.extend(block for block in node.shares if block.network_id != network_id)


def _pool(network: pb.Network) -> Pool:
    """Returns the pool of the first IPv4 subnet: standalone containers have an IPv4 address."""
    pools = (pool_of(config) for config in network.ipam_options.configs)
    return next(pool for pool in pools if pool.subnet.version == 4)


def _unassigned_capacity(network: pb.Network, shared: int) -> int:
    """Returns how many more of the network's addresses may go into nodes' address blocks."""
    return max(0, _pool(network).capacity // 2 - shared)


def _held_in(view: Tables, network: pb.Network, shared_addresses: Iterable[str]) -> Callable[[str], bool]:
    """Returns a predicate for the addresses that are in use on the network, or in a node's share."""
    return lambda address: address in shared_addresses or addresses.is_held(view, network.id, address)


def _free_range(network: pb.Network, shared: int, is_taken: Callable[[str], bool]) -> str | None:
    """Returns a free range for a node's next share, in CIDR notation; None if there is none."""
    capacity = _unassigned_capacity(network, shared)
    if not capacity:
        return None
    desired = max(1, capacity // PARTS_OF_ROOM)
    for size in (size for size in addresses.BLOCK_SIZES if size <= desired):
        block = _pool(network).free_block(size, is_taken, shared_count=shared)
        if block is not None:
            return str(block)
    return None
