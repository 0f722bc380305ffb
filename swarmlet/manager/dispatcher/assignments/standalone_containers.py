"""Standalone containers in the endpoint table: those on attachable networks that belong to no task.

Used by the dispatcher. Each has an entry of its own, like a service with one endpoint and no virtual IP. A
node's standalone containers count only if their addresses are in the node's own share, so no node can take
over an address of another.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmlet.api import networks, pb
from swarmlet.store.tables import Tables

_SHORT_ID = 12


def standalone_of(node: pb.Node) -> Iterator[pb.Guest]:
    """The node's standalone containers with a valid address: at most one for each address of its shares."""
    if not node.description.guests:
        return
    free = {(share.network_id, a) for share in node.shares for a in networks.addresses_of(share)}
    for standalone in node.description.guests:
        place = (standalone.network_id, standalone.address)
        if place in free:
            free.remove(place)
            yield standalone


def entry_ids(node: object) -> list[str]:
    """The ids of the entries of a node's standalone containers."""
    if not isinstance(node, pb.Node):
        return []
    return [
        f"{networks.STANDALONE_PREFIX}{node.id}/{standalone.endpoint_id}"
        for standalone in standalone_of(node)
    ]


def entry_of(view: Tables, entry_id: str) -> pb.ServiceEndpoints | None:
    """A standalone container's entry as the store has it now; None if the standalone container cannot be
    reached.
    """
    node_id, _, endpoint_id = entry_id.removeprefix(networks.STANDALONE_PREFIX).partition("/")
    node = view.nodes.get(node_id)
    if node is None or node.status.state == pb.NODE_STATE_DOWN:
        return None
    standalone = next(
        (standalone for standalone in standalone_of(node) if standalone.endpoint_id == endpoint_id), None
    )
    network = view.networks.get(standalone.network_id) if standalone is not None else None
    if standalone is None or network is None or not networks.takes_standalone_containers(network):
        return None
    entry = pb.ServiceEndpoints(
        service_id=entry_id,
        service_name=standalone.name or endpoint_id[:_SHORT_ID],
        mode=pb.ENDPOINT_MODE_DNSRR,
    )
    names = [*standalone.aliases, standalone.container_id[:_SHORT_ID]]
    entry.networks.add(network_id=standalone.network_id, aliases=dict.fromkeys(filter(None, names)))
    endpoint = entry.endpoints.add(task_id=endpoint_id, node_id=node_id, state=pb.ENDPOINT_STATE_ACTIVE)
    place = endpoint.networks.add(network_id=standalone.network_id, addresses=[standalone.address])
    shares = [share for share in node.shares if share.network_id == network.id]
    if any(standalone.address6 in networks.ipv6_addresses_of(share, network) for share in shares):
        place.addresses.append(standalone.address6)
    return entry


def is_on(view: Tables, node_id: str, network_id: str) -> bool:
    """Whether the node has a task or a standalone container on the network."""
    if view.tasks.count("node_network", (node_id, network_id)) > 0:
        return True
    node = view.nodes.get(node_id)
    return node is not None and any(standalone.network_id == network_id for standalone in standalone_of(node))


def facts_of(node: pb.Node) -> object:
    """What the entries of a node's standalone containers, and what it is told of networks, depend on."""
    return list(node.shares), list(node.description.guests)


def networks_with(node: object) -> Iterator[str]:
    """The networks of which the node has a share, or says that it has standalone containers."""
    if isinstance(node, pb.Node):
        yield from (share.network_id for share in node.shares)
        yield from (standalone.network_id for standalone in node.description.guests)
