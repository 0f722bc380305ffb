"""Finds the Down nodes that a host of `node add` replaces, and removes them.

A former node loses its vote before the host joins, and its entry only after the host has its labels. Until
then a label on the entry keeps its role, so an interrupted command can be run again.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.labels import user_labels
from swarmlet.backups.restic.layout import TEMPORARY_SUFFIXES
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, NotFound
from swarmlet.client.requests import warn
from swarmlet.provision.host import Host, Refused
from swarmlet.provision.waiting import wait_until
from swarmlet.rules.data.volumes import describe_volumes, is_path, volume_argument
from swarmlet.rules.nodes.departure import is_silent
from swarmlet.rules.nodes.joins import is_unfinished_join

_REPLACED_LABEL = "swarmlet.replaced"
"""On a node whose replacement has begun: the role that it had."""
_DOWN_TIMEOUT_SECONDS = 60.0
_DEMOTION_TIMEOUT_SECONDS = 60.0


def find_former(client: Client, host: Host) -> list[pb.Node]:
    """Returns the Down nodes with the checked host's name or address, oldest first. Changes nothing.

    Raises StepFailed if it is not safe to replace them.
    """
    with host.step("look for the node that it replaces"):
        if host.membership is None:
            _wait_until_down(client, host)
        own_id = host.membership.node_id if host.membership else ""
        others = [node for node in _joined_nodes(client) if node.id != own_id]
        namesakes = [node for node in others if node.description.hostname == host.hostname]
        nodes_by_id = {
            node.id: node for node in others if node.status.addr in host.addresses and _is_down(node)
        }
        if not all(map(_is_down, namesakes)):
            # A name that several hosts share, such as "debian", identifies none of them.
            host.say(f"WARNING: another node is named {host.hostname} too")
        elif host.membership is None:
            nodes_by_id |= {node.id: node for node in namesakes}
        else:
            nodes_by_id |= {node.id: node for node in namesakes if _REPLACED_LABEL in node.spec.labels}
        former_nodes = sorted(nodes_by_id.values(), key=lambda node: node.created_at.ToNanoseconds())
        _check_safe(host, former_nodes)
        return former_nodes


def check_distinct(former_nodes: Iterable[Sequence[pb.Node]]) -> None:
    """Raises CliError if several hosts would replace the same node."""
    nodes = [node for of_host in former_nodes for node in of_host]
    counts = Counter(node.id for node in nodes)
    if shared := [node for node in nodes if counts[node.id] > 1]:
        raise CliError(
            f"several of these hosts have the name or address of {_describe_node(shared[0])}, which is Down: "
            "first add only the one that replaces it"
        )


def role_of(former_nodes: Sequence[pb.Node]) -> str:
    """Returns "manager" if one of the former nodes was a manager, else empty."""
    roles = (
        node.spec.labels.get(_REPLACED_LABEL) or word_of(pb.NodeRole, node.spec.role) for node in former_nodes
    )
    return "manager" if "manager" in roles else ""


def labels_of(former_nodes: Sequence[pb.Node]) -> dict[str, str]:
    """Returns the user's labels of the newest former node."""
    return user_labels(former_nodes[-1].spec.labels) if former_nodes else {}


def demote(client: Client, host: Host, node: pb.Node) -> None:
    """Demotes a manager that is being replaced. Raises CliError.

    The reachable managers keep their votes, so they are a majority of the smaller group too.
    """

    def edit(stored_node: pb.Node) -> None:
        if not _is_down(stored_node):
            raise Refused(f"{_describe_node(node)} is no longer Down, and is not replaced")
        stored_node.spec.labels.setdefault(_REPLACED_LABEL, word_of(pb.NodeRole, stored_node.spec.role))
        stored_node.spec.role = pb.NODE_ROLE_WORKER

    def why_not_demoted() -> str:
        is_voter = client.get(pb.Node, node.id).HasField("manager_status")
        return f"{_describe_node(node)} still votes" if is_voter else ""

    host.say(f"replacing {_describe_node(node)}, which is Down")
    client.update(pb.Node, node.id, edit)
    wait_until(why_not_demoted, _DEMOTION_TIMEOUT_SECONDS)


def remove(client: Client, node: pb.Node, successor: pb.Node) -> None:
    """Says what becomes of a former node's volumes, and removes its entry. Raises CliError."""
    volumes = client.find(pb.Volume, pb.Filter(key="node", values=[node.id]))
    has_backups = bool(client.get(pb.Cluster).spec.backup.repository)
    notes = _volume_notes(volumes, node, successor, has_backups=has_backups)
    if node.spec.availability != successor.spec.availability:
        before, now = (word_of(pb.NodeAvailability, member.spec.availability) for member in (node, successor))
        notes.append(f'its availability was "{before}", and that of the new node is "{now}"')
    warn(notes, f"WARNING: the former {node.description.hostname}: ")
    with suppress(NotFound):
        client.remove(pb.Node, node.id)


def _joined_nodes(client: Client) -> list[pb.Node]:
    """Lists the nodes, except unfinished joins: the leader removes those when their host joins."""
    return [node for node in client.find(pb.Node) if not is_unfinished_join(node)]


def _wait_until_down(client: Client, host: Host) -> None:
    """Waits for nodes at the address of a host that is in no swarm: they have only just been lost."""

    def still_up() -> list[pb.Node]:
        return [
            node
            for node in _joined_nodes(client)
            if node.status.addr in host.addresses and not _is_down(node)
        ]

    if nodes := still_up():
        host.say(f"waiting until {_describe_node(nodes[0])} is Down")
        reason = f"{_describe_node(nodes[0])} has its address, and is not Down"
        try:
            wait_until(lambda: reason * bool(still_up()), _DOWN_TIMEOUT_SECONDS)
        except CliError as error:
            raise Refused(f"{error}. {_how_to_remove(nodes[0])}") from None


def _check_safe(host: Host, former_nodes: Sequence[pb.Node]) -> None:
    """Raises Refused if one of the former nodes may still run, or if they were different servers."""
    for node in former_nodes:
        answers = node.manager_status.reachability == pb.REACHABILITY_REACHABLE
        if (answers or not is_silent(node)) and node.status.addr not in host.addresses:
            sign = "it answers as a manager" if answers else node.status.message
            raise Refused(
                f"it has the name of {_describe_node(node)}, which is Down, but whose daemon may still run: "
                f'{sign}\nTo keep both, rename this host: "hostnamectl set-hostname NAME". '
                + _how_to_remove(node)
            )
    if len({(node.description.hostname, node.status.addr) for node in former_nodes}) > 1:
        raise Refused(
            "it has the name or address of several Down nodes: "
            f"{', '.join(map(_describe_node, former_nodes))}. "
            'Remove those that it does not replace with "swarmlet node rm --uninstall ID"'
        )


def _volume_notes(
    volumes: Iterable[pb.Volume], node: pb.Node, successor: pb.Node, *, has_backups: bool
) -> list[str]:
    """Returns advice on the replaced node's volumes and paths: how to restore, claim or release them."""
    name, present = successor.description.hostname, set(successor.description.volumes.names)
    notes, unclaimed = [], []
    for volume in volumes:
        argument = volume_argument(volume.claim.spec)
        if not volume.HasField("claim"):
            is_leftover = volume.HasField("superseded") or volume.name.endswith(TEMPORARY_SUFFIXES)
            if volume.name not in present and not is_leftover:
                unclaimed.append(volume.name)
        elif is_path(volume.name):
            notes.append(
                f"the tasks of its pinned path {volume.name} wait for the data. Once {name} has it, run "
                f'"swarmlet volume claim --force {argument} {name}"; '
                f'after "swarmlet volume release {argument}" they start without data'
            )
        elif volume.name not in present:
            restore = f'"swarmlet volume restore --node {name} {argument}" restores the last backup'
            notes.append(
                f"the tasks of its pinned volume {volume.name} wait for the data. "
                f"{restore if has_backups else 'There is no backup'}; "
                f'after "swarmlet volume release {argument}" they start without data'
            )
        elif name != node.description.hostname:
            # Under the same name the claim follows by itself.
            notes.append(
                f"its pinned volume {volume.name} is on the new node too: "
                f'"swarmlet volume claim --force {argument} {name}" uses that copy'
            )
    if unclaimed:
        restore = f'"swarmlet volume restore --origin {node.description.hostname} --node {name} VOLUME"'
        notes.append(
            f"it had the unpinned {describe_volumes(unclaimed)}; tasks start without that data. "
            + (f"{restore} restores a backup" if has_backups else "There is no backup")
        )
    return notes


def _how_to_remove(node: pb.Node) -> str:
    demotion = f'"swarmlet node demote {node.id}" and ' if node.spec.role == pb.NODE_ROLE_MANAGER else ""
    return f'If that node is gone for good, first run {demotion}"swarmlet node rm --force {node.id}"'


def _is_down(node: pb.Node) -> bool:
    return node.status.state == pb.NODE_STATE_DOWN


def _describe_node(node: pb.Node) -> str:
    return f"{node.description.hostname} ({node.id}, {node.status.addr})"
