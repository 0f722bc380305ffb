"""A node's inventory of volumes: how much of it a description has room for, and what has changed. Pure.

That an inventory lacks a name means that the node lacks the volume only if the inventory `is_complete`.
"""

from collections import Counter
from collections.abc import Collection

from swarmlet.api import pb
from swarmlet.api.wire import DESCRIPTION_BYTES_MAX

_RECORD_FIELDS = ("superseded", "unnamed", "folders", "imported")
"""The fields with a record for some of the names."""
_ENTRY_BYTES_MIN = 2
"""What the tag and the length add to each entry of a list."""


def lacks_volume(node: pb.Node, name: str) -> bool:
    """Whether the node certainly has no volume of this name."""
    inventory = node.description.volumes
    return inventory.is_complete and name not in inventory.names


def is_cut(inventory: pb.VolumeInventory) -> bool:
    """Whether the node has reported only some of its volumes."""
    return bool(inventory.names) and not (inventory.is_complete or inventory.was_complete)


def fit_inventory(description: pb.NodeDescription, used: Collection[str]) -> None:
    """Shortens the inventory of a description that managers would refuse as too large.

    It first stops saying that unused volumes are empty, so those count as data. Then it leaves out volumes,
    and last those that are superseded or `used` by the node's tasks.
    """
    inventory = description.volumes
    if description.ByteSize() <= DESCRIPTION_BYTES_MAX:
        return
    inventory.empty[:] = [name for name in inventory.empty if name in used]
    excess_bytes = description.ByteSize() - DESCRIPTION_BYTES_MAX
    if excess_bytes <= 0:
        return
    sizes = Counter({name: len(name) + _ENTRY_BYTES_MIN for name in inventory.names})
    for field in _RECORD_FIELDS:
        for record in getattr(inventory, field):
            sizes[record.name] += record.ByteSize() + _ENTRY_BYTES_MIN
    superseded = {mark.name for mark in inventory.superseded}
    for name in sorted(sizes, key=lambda name: (name in used, name in superseded)):
        if excess_bytes > 0:
            excess_bytes -= sizes.pop(name)
    inventory.is_complete = False
    inventory.names[:] = list(sizes)
    for field in _RECORD_FIELDS:
        records = getattr(inventory, field)
        kept_records = [record for record in records if record.name in sizes]
        del records[:]
        records.extend(kept_records)


def with_known_volumes(reported: pb.NodeDescription, stored: pb.NodeDescription) -> pb.NodeDescription:
    """Returns the reported description, with the stored inventory if the engine has not listed its volumes.

    That takes a new daemon a while if there are thousands, or if a volume plugin hangs.
    """
    is_unlisted = not (reported.volumes.is_complete or reported.volumes.names)
    if not (is_unlisted and reported.engine.runtime == "docker" and stored.volumes.names):
        return reported
    merged = pb.NodeDescription()
    merged.CopyFrom(reported)
    merged.volumes.was_complete = not is_cut(stored.volumes)
    for field in ("names", *_RECORD_FIELDS):
        getattr(merged.volumes, field).extend(getattr(stored.volumes, field))
    # Tasks have kept running meanwhile.
    for folder in merged.volumes.folders:
        folder.is_written = True
    return merged


def changed_volumes(old: pb.VolumeInventory, new: pb.VolumeInventory) -> list[str]:
    """Returns the names of the volumes about which the two inventories differ."""
    if old == new:
        return []
    changed: set[str] = set()
    for field in ("names", "empty", "unwritten"):
        changed |= set(getattr(old, field)) ^ set(getattr(new, field))
    for field in _RECORD_FIELDS:
        before, after = ({record.name: record for record in getattr(side, field)} for side in (old, new))
        changed.update(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
    return sorted(changed)
