"""Chooses the node for each volume and path, and says whether the swarm has data there already. Pure."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

from swarmlet.api import pb
from swarmlet.client.errors import CliError
from swarmlet.migration.compose.discovery import Item
from swarmlet.rules.data.volumes import SHARED, VolumeKey, is_moving, is_path, reported_folder
from swarmlet.stack.volume_nodes import VolumeNodes

_REASONS_MAX = 3


@dataclass(frozen=True)
class Placed:
    item: Item
    key: VolumeKey
    node: pb.Node
    is_in_place: bool
    """The old server is this node, and the services use its data where it is."""
    users: Sequence[str]
    """The services whose tasks mount it now, and must stop while it gets the data."""
    has_data: bool
    """The swarm's services may have written to it."""

    @property
    def hostname(self) -> str:
        return self.node.description.hostname


@dataclass(frozen=True)
class Swarm:
    nodes: Sequence[pb.Node]
    volumes: Sequence[pb.Volume]
    old_node_id: str
    """Empty unless the old server is a node."""
    tasks: Sequence[pb.Task] = ()

    def place(self, items: Sequence[Item], chosen: pb.Node | None) -> list[Placed]:
        """Assigns each item to a node, and names the anonymous volumes. Raises CliError.

        `chosen` is the node of --node, if any.
        """
        for item in items:
            item.name = item.name or self._anonymous_name(item)
        placed = []
        places = VolumeNodes(self.nodes, lambda: self.tasks)
        for group in _groups(items):
            homes = {item.name: self._home(item) for item in group}
            default = next(filter(None, homes.values()), None) or chosen or self._best_node(group, places)
            places = places.with_group(default, _specs(group))
            for item in group:
                node = homes[item.name] or default
                _check_node(item, node, chosen, places)
                placed.append(self._placed(item, node))
        return placed

    def _anonymous_name(self, item: Item) -> str:
        """Returns the volume that the slot has already, or a name that is the same in every attempt."""
        assert item.owner is not None
        owner_key = (item.owner.service, item.owner.slot, item.owner.target)
        claims = [volume.claim for volume in self.volumes if volume.claim.HasField("owner")]
        slot_claims = [
            claim
            for claim in claims
            if (claim.owner.service, claim.owner.slot, claim.owner.target) == owner_key
        ]
        newest = max(slot_claims, key=lambda claim: claim.created_at.ToNanoseconds(), default=None)
        return (
            newest.spec.name if newest else hashlib.sha256(f"{item.source} {owner_key}".encode()).hexdigest()
        )

    def _copies(self, item: Item) -> list[pb.Volume]:
        """Returns the nodes' existing copies of the item's volume or path, except superseded ones."""
        return [copy for copy in self.volumes if copy.name == item.name and not copy.HasField("superseded")]

    def _bound(self, item: Item) -> list[pb.Volume]:
        """Returns the claimed volumes that stand for the item's path."""
        return [volume for volume in self.volumes if volume.name in item.volumes and volume.HasField("claim")]

    def _home(self, item: Item) -> pb.Node | None:
        """Returns the node on which the project's services have the volume or path already."""
        names = {spec.name for spec in item.specs}
        copies = self._bound(item) or self._copies(item)
        if is_path(item.name):
            # Other projects may have the same path on other nodes.
            copies = [
                copy
                for copy in copies
                if not copy.claim.uses or names & {use.service for use in copy.claim.uses}
            ]
        claimed = [copy for copy in copies if copy.HasField("claim")]
        if any(is_moving(copy.claim) for copy in claimed):
            raise CliError(f"{item} is being moved or replaced: import again when that is done")
        first = min(claimed, key=lambda copy: copy.claim.spec.replica, default=None)
        home = first or next((copy for copy in copies if copy.services), None)
        if home is None:
            return None
        gone = pb.Node(description=pb.NodeDescription(hostname=home.hostname))
        return next((node for node in self.nodes if node.id == home.node_id), gone)

    def _best_node(self, group: Sequence[Item], places: VolumeNodes) -> pb.Node:
        """Chooses the eligible node for the items: the old server, else the one with the fewest claims.

        The old server's volumes need no copy, and it has the paths that services read. Raises CliError.
        """
        specs = _specs(group)
        claims = Counter(volume.node_id for volume in self.volumes if volume.HasField("claim"))
        eligible = places.best(specs)
        if not eligible:
            reasons = sorted(places.refusal(node, specs) for node in self.nodes)
            raise CliError(f"no node can run the services of {group[0]}: {'; '.join(reasons[:_REASONS_MAX])}")
        return min(
            eligible,
            key=lambda node: (node.id != self.old_node_id, claims[node.id], node.description.hostname),
        )

    def _placed(self, item: Item, node: pb.Node) -> Placed:
        """Builds the item's placement on the node: its replica, its users, and whether data exists there."""
        copy = next((volume for volume in self._copies(item) if volume.node_id == node.id), pb.Volume())
        replica = copy.claim.spec.replica or SHARED
        if is_path(item.name) and not copy.HasField("claim"):
            taken = {volume.claim.spec.replica for volume in self._copies(item)}
            replica = next(number for number in count(SHARED) if number not in taken)
        is_in_place = node.id == self.old_node_id and item.source == item.name
        bound = self._bound(item)
        is_used = any(volume.services or volume.claim.uses for volume in bound)
        has_data = not is_in_place and (is_used or _has_data(copy, node))
        users = [name for volume in (copy, *bound) for name in volume.services]
        return Placed(item, VolumeKey(item.name, replica), node, is_in_place, users, has_data)


def _has_data(copy: pb.Volume, node: pb.Node) -> bool:
    """Whether the copy may hold more than the project's files, or than an import that nothing has used."""
    inventory = node.description.volumes
    folder = reported_folder(node, copy.name)
    if folder is not None and not folder.is_written:
        return False
    if copy.services or copy.claim.uses or any(volume.name == copy.name for volume in inventory.unnamed):
        return True
    is_imported = any(volume.name == copy.name for volume in inventory.imported)
    return copy.name in inventory.names and copy.name not in inventory.empty and not is_imported


def _check_node(item: Item, node: pb.Node, chosen: pb.Node | None, places: VolumeNodes) -> None:
    """Raises CliError unless the node matches --node, and can run the item's services."""
    hostname = node.description.hostname
    if chosen is not None and chosen.id != node.id:
        raise CliError(
            f'the services of {item} have their data on {hostname}: leave out --node. "swarmlet volume move" '
            "takes a volume to another node afterwards"
        )
    if not node.id:
        raise CliError(f"{item} belongs on {hostname}, which is not in the swarm")
    if reason := places.refusal(node, item.specs):
        raise CliError(f"{item} belongs on {hostname}, but {reason}")


def _specs(group: Sequence[Item]) -> list[pb.ServiceSpec]:
    """Returns the distinct services that mount any of the items."""
    return list({spec.name: spec for item in group for spec in item.specs}.values())


def _groups(items: Sequence[Item]) -> list[list[Item]]:
    """Groups the items that must be on one node, because they share services."""
    groups: list[list[Item]] = []
    for item in items:
        joined = [
            group for group in groups if any(spec in item.specs for other in group for spec in other.specs)
        ]
        groups = [group for group in groups if group not in joined]
        groups.append([*(other for group in joined for other in group), item])
    return groups
