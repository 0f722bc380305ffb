"""The log has only the changes of a node's volumes, and the state has all of them."""

import pytest

from swarmlet.api.errors import Conflict
from tests.builders import LocalProposer, a_cluster, a_node, make_store

NAMES = [f"pr-{number:05}" for number in range(10_000)]
CHANGED = ["app", *NAMES[:70], *NAMES[71:], "shop"]


async def after_report(names):
    """Returns a store whose node has changed from `NAMES` to `names`, and the log entry of that."""
    node = a_node("a", id="a")
    node.description.volumes.names[:] = node.description.volumes.empty[:] = NAMES
    store = make_store(a_cluster(), node)
    store.attach(proposer := LocalProposer(store))

    def report(tx):
        with tx.edit(tx.view.nodes.get("a")) as changed:
            changed.description.volumes.names[:] = names
            changed.description.volumes.empty[:] = names[1:]

    await store.update(report, operation_id=names[0])
    return store, proposer.log[-1][1]


@pytest.mark.parametrize(
    ("names", "is_short"),
    [
        (NAMES, True),
        (CHANGED, True),
        (CHANGED[::-1], False),
    ],
)
async def test_a_volume_inventory_entry_is_compact_if_its_lists_are_sorted(names, is_short):
    store, entry = await after_report(names)

    inventory = store.view.nodes.get("a").description.volumes
    assert (inventory.names, inventory.empty) == (names, names[1:])
    assert (len(entry) < 1000) == is_short


async def test_differences_from_an_outdated_version_are_refused():
    store, _ = await after_report(NAMES)
    _, rival = await after_report(CHANGED)

    assert isinstance(store.apply(store.applied_index + 1, rival), Conflict)
    assert store.view.nodes.get("a").description.volumes.names == NAMES
