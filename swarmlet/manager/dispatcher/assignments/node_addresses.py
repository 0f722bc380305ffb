"""The nodes' addresses: where their overlays' packets go, and where their packets may come from."""

from swarmlet.api import networks, pb
from swarmlet.manager.dispatcher.assignments.broadcast_log import BroadcastLog, part


def address_part(node: pb.Node) -> bytes | None:
    """Returns what other nodes are sent of the node, as a message part; None before its first session."""
    if not node.HasField("description"):
        return None
    address = pb.NodeAddress(
        node_id=node.id,
        address=networks.data_path_address(node),
        other_addresses=networks.other_addresses(node),
    )
    if not networks.is_attached(node):
        # The node may have had overlays until now.
        return part(pb.Assignments(removed_node_ids=[node.id], nodes_without_overlays=[address]))
    # Nothing has that address on a node whose daemon publishes the ports, so probes of it would fail.
    if node.description.publishes_in_kernel or not node.description.HasField("publishes_in_kernel"):
        address.ingress_address = next(iter(node.ingress.addresses), "")
    address.ingress_ipv6 = node.description.engine.ingress_ipv6
    address.is_down = node.status.state == pb.NODE_STATE_DOWN
    address.publishes_in_kernel = node.description.publishes_in_kernel
    return part(pb.Assignments(nodes=[address]))


class NodeAddresses:
    """The dispatcher's table of node addresses. `revision` rises with every change."""

    def __init__(self) -> None:
        self.revision = 1
        self._sent: dict[str, bytes] = {}
        self._deltas = BroadcastLog(self._notify, lambda digest: pb.Assignments(nodes_digest=digest))

    def refresh(self, node_id: str, node: pb.Node | None) -> bool:
        """Updates or removes the node's address entry, and returns whether the entry has changed."""
        sent = None if node is None else address_part(node)
        if self._sent.get(node_id) == sent:
            return False
        former_entry = self._sent.pop(node_id, None)
        if sent is not None:
            self._sent[node_id] = sent
        self.revision += 1
        self._deltas.note(self.revision, node_id, gone=filter(None, [former_entry]), new=filter(None, [sent]))
        return True

    @property
    def node_ids(self) -> list[str]:
        return list(self._sent)

    def everything(self) -> bytes:
        """Returns the addresses of all nodes, as a part of a ManagerMessage."""
        return self._deltas.everything(self._sent.values)

    def kept_by(self, digest: bytes) -> bytes | None:
        """Returns the message part that lets a node keep its addresses; None if `digest` is stale."""
        return self._deltas.kept_by(digest, lambda: pb.Assignments(keeps_nodes=True))

    def since(self, revision: int) -> bytes | None:
        """Returns the changes since `revision`; None if that is too long ago, and everything must be sent."""
        return self._deltas.since(revision)

    def _notify(self, node_id: str, _revision: int) -> bytes:
        """Returns the message part with the node's address, or with its removal."""
        return self._sent.get(node_id) or part(pb.Assignments(removed_node_ids=[node_id]))
