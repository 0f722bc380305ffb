"""Standalone containers in the endpoint table: those on attachable networks that belong to no task.

Used by the dispatcher. Each has an entry of its own, like a service with one endpoint and no virtual IP. A
node's standalone containers count only if their addresses are in the node's own share or leases, so no node
can take over an address of another.
"""

from collections.abc import Iterator

from swarmlet.api import networks, pb
from swarmlet.rules.nodes.departure import is_silent
from swarmlet.store.tables import Tables

_SHORT_ID = 12


def standalone_of(node: pb.Node) -> Iterator[pb.Guest]:
    """Yields the node's standalone containers, at most one for each IPv4 address allocated to the node."""
    if not node.description.guests:
        return
    free = set(networks.standalone_addresses(node))
    for standalone in node.description.guests:
        address_key = (standalone.network_id, standalone.address)
        if address_key in free and ":" not in standalone.address:
            free.remove(address_key)
            yield standalone


def entry_ids(node: object) -> list[str]:
    """The ids of the entries of a node's standalone containers."""
    return list(_by_entry(node))


def changed_entry_ids(old: object, new: object) -> list[str]:
    """Returns the ids of only those entries that a node's change affects, since a node may have hundreds."""
    before, after = _by_entry(old), _by_entry(new)
    return [entry_id for entry_id in before | after if before.get(entry_id) != after.get(entry_id)]


def _by_entry(node: object) -> dict[str, tuple[pb.Guest, bool]]:
    """Returns the node's standalone containers by entry id, each with whether its IPv6 address is leased."""
    if not isinstance(node, pb.Node):
        return {}
    leased = {lease.address for lease in node.leases}
    return {
        f"{networks.STANDALONE_PREFIX}{node.id}/{container.endpoint_id}": (
            container,
            container.address6 in leased,
        )
        for container in standalone_of(node)
    }


def entry_of(view: Tables, entry_id: str) -> pb.ServiceEndpoints | None:
    """Builds a standalone container's entry in the endpoint table; None if it cannot be reached."""
    node_id, _, endpoint_id = entry_id.removeprefix(networks.STANDALONE_PREFIX).partition("/")
    node = view.nodes.get(node_id)
    if node is None:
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
    if node.status.state == pb.NODE_STATE_DOWN:
        endpoint.state = pb.ENDPOINT_STATE_STARTING
        endpoint.absence = pb.ABSENCE_MAY_SERVE if is_silent(node) else pb.ABSENCE_KEEPS_CONNECTIONS
    attachment = endpoint.networks.add(network_id=standalone.network_id, addresses=[standalone.address])
    shares = [share for share in node.shares if share.network_id == network.id]
    held = {address for share in shares for address in networks.ipv6_addresses_of(share, network)}
    held.update(lease.address for lease in node.leases if lease.network_id == network.id)
    if ":" in standalone.address6 and standalone.address6 in held:
        attachment.addresses.append(standalone.address6)
    return entry


def is_on(view: Tables, node_id: str, network_id: str) -> bool:
    """Whether the node has a task or a standalone container on the network."""
    if view.tasks.count("node_network", (node_id, network_id)) > 0:
        return True
    node = view.nodes.get(node_id)
    return node is not None and any(standalone.network_id == network_id for standalone in standalone_of(node))


def facts_of(node: pb.Node) -> object:
    """Returns the node's address shares, leases and standalone containers, to detect changes."""
    return list(node.shares), list(node.leases), list(node.description.guests)


def networks_with(node: object) -> Iterator[str]:
    """Yields the ids of the networks on which the node has reserved addresses or standalone containers.

    An id may repeat. Yields nothing if `node` is not a Node.
    """
    if isinstance(node, pb.Node):
        yield from (share.network_id for share in node.shares)
        yield from (lease.network_id for lease in node.leases)
        yield from (standalone.network_id for standalone in node.description.guests)
