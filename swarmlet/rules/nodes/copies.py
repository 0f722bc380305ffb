"""Messages about a copy, which is a cloned server that uses a node's identity. See `Node.copies`."""

from swarmlet.api import pb

REPORT_SECONDS = 10.0
"""How often a copy reports to the leader that it is still running."""
REMEDY = (
    'Switch the copy off, or make it a node of its own: on it, run "swarmlet swarm leave --force" and give '
    'it another hostname; then add it with "swarmlet node add USER@HOST"'
)


def describe_copy(node: pb.Node, copy: pb.NodeCaller) -> str:
    """Returns a message saying that the server at the caller's address is a clone of the node."""
    address = copy.source_addr if copy.addr == node.status.addr else ""
    name = node.description.hostname or node.id
    return f"the server at {address or copy.addr} is a copy of node {name} at {node.status.addr}"


def describe_copies(node: pb.Node) -> list[str]:
    """Returns a message for each cloned server that was refused for using the node's identity."""
    return sorted({f"Refused: {describe_copy(node, copy)}" for copy in node.copies})
