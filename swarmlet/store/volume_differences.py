"""Keeps the unchanged names of a node's volumes out of the log. There may be ten thousand of them.

An update is applied only to the version that its writer has read, so all managers have the same base.
"""

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.store.tables import Tables


def shorten(change: pb.StoreChange, view: Tables) -> None:
    """In an update of a node, replaces the lists of its volumes by the names that were added or removed."""
    base = _base(change, view)
    if base is None or not base.names:
        return
    inventory = change.object.node.description.volumes
    # Only sorted lists come back as they were, and releases up to 0.9 stored unsorted ones.
    lists = (list(inventory.names), list(inventory.empty))
    if inventory.names and all(names == sorted(dict.fromkeys(names)) for names in lists):
        _toggle(inventory, base)
        change.has_volume_differences = True


def expand(change: pb.StoreChange, view: Tables) -> None:
    """Undoes `shorten`. A change whose base is gone stays as it is, because it will be refused."""
    if change.has_volume_differences and (base := _base(change, view)) is not None:
        _toggle(change.object.node.description.volumes, base)


def _base(change: pb.StoreChange, view: Tables) -> pb.VolumeInventory | None:
    """Returns the stored volume inventory of the updated node; None for other or outdated changes."""
    if change.kind != pb.CHANGE_KIND_UPDATE or not change.object.HasField("node"):
        return None
    node = view.nodes.get(change.object.node.id)
    if node is None or node.version.index != change.expected_version:
        return None
    return node.description.volumes


def _toggle(inventory: pb.VolumeInventory, base: pb.VolumeInventory) -> None:
    inventory.names[:] = _symmetric_difference(inventory.names, base.names)
    inventory.empty[:] = _symmetric_difference(inventory.empty, base.empty)


def _symmetric_difference(first: Iterable[str], second: Iterable[str]) -> list[str]:
    # Unlike sets, dicts keep the order, which makes the sorting linear.
    first_names, second_names = dict.fromkeys(first), dict.fromkeys(second)
    return sorted(
        [name for name in first_names if name not in second_names]
        + [name for name in second_names if name not in first_names]
    )
