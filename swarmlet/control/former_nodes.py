"""The entries that a host leaves behind when it joins again under a new id, and advice about them.

A name alone does not identify a host: many are called "debian". So an entry counts as a former one of a node
only if it is Down or has never connected, and has both its name and its address.
"""

import shlex
from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.api.labels import user_labels
from swarmlet.rules.nodes.joins import is_unfinished_join
from swarmlet.store.tables import Tables


def present_node(namesakes: Sequence[pb.Node]) -> pb.Node | None:
    """Returns the only one of the nodes that is not Down, if they all have one address; else None."""
    up = [node for node in namesakes if node.status.state != pb.NODE_STATE_DOWN]
    is_one_host = len({node.status.addr for node in namesakes}) == 1
    return up[0] if is_one_host and len(up) == 1 else None


def unfinished_joins(view: Tables, joiner: pb.Node) -> list[pb.Node]:
    """Returns the entries that a joining host has left in earlier attempts."""
    hostname = joiner.description.hostname
    namesakes = view.nodes.find("hostname", hostname) if hostname else []
    return [node for node in namesakes if node.status.addr == joiner.status.addr and is_unfinished_join(node)]


def removal_commands(node: pb.Node) -> list[str]:
    """Returns the commands that remove a node which is Down."""
    demotion = [f"swarmlet node demote {node.id}"] if node.HasField("manager_status") else []
    return [*demotion, f"swarmlet node rm {node.id}"]


def former_note(view: Tables, node_id: str) -> str:
    """Returns advice for a node that has just joined: how to remove its old entries and restore its labels.

    The labels are not simply passed on: they decide where secrets go, and a node chooses its own hostname.
    """
    node = view.nodes.get(node_id)
    if node is None or not node.description.hostname:
        return ""
    others = [
        other for other in view.nodes.find("hostname", node.description.hostname) if other.id != node.id
    ]
    others.sort(key=lambda other: other.created_at.ToNanoseconds())
    # An entry is still Ready for some seconds after its host has left. And a host may have a new address.
    at_address = [other for other in others if other.status.addr == node.status.addr]
    former_nodes = at_address or [other for other in others if other.status.state == pb.NODE_STATE_DOWN]
    if not former_nodes:
        return ""
    # A join that has failed half-way leaves an entry without labels.
    labelled = [user_labels(other.spec.labels) for other in former_nodes if user_labels(other.spec.labels)]
    labels = labelled[-1] if labelled else {}
    flags = [
        f"--label-add {shlex.quote(f'{key}={value}')}"
        for key, value in sorted(labels.items())
        if key not in node.spec.labels
    ]
    commands = [f"swarmlet node update {' '.join(flags)} {node.id}"] if flags else []
    commands += [command for other in former_nodes for command in removal_commands(other)]
    entries = " and ".join(f"{other.id} at {other.status.addr}" for other in former_nodes)
    removal = "remove the old entry" if len(former_nodes) == 1 else "remove the old entries"
    aim = f"get its labels back and {removal}" if flags else removal
    return (
        f"The swarm already lists {node.description.hostname} as {entries}.\n"
        f"If that was this host, run this on a manager to {aim}:\n\n"
        + "".join(f"    {command}\n" for command in commands)
    )
