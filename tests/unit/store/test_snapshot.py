"""Store snapshots are complete, consistent and deterministic, and a restore is atomic."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.store.snapshot import PART_BYTES
from swarmlet.store.store import Store
from swarmlet.store.tables import wrap
from tests.builders import (
    NOW,
    LocalProposer,
    a_cluster,
    a_config,
    a_global_service,
    a_network,
    a_node,
    a_secret,
    a_service,
    a_task,
    make_store,
)


def a_full_store() -> Store:
    service = a_service("web", labels={f"l{n}": "x" for n in range(10)})
    node = a_node("one", labels={"rack": "r"})
    return make_store(
        a_cluster(),
        node,
        service,
        a_global_service(),
        a_task(service, 1, node_id=node.id),
        a_task(service, 2),
        a_network(),
        a_secret(),
        a_config(),
    )


def an_empty_store() -> Store:
    return Store(now=lambda: NOW, rng=random.Random(0))


def all_objects(store: Store) -> list[pb.StoreObject]:
    return [wrap(value) for table in store.view.all_tables() for value in table]


def test_a_restored_store_holds_the_same_objects_and_indexes() -> None:
    store = a_full_store()
    other = an_empty_store()

    other.restore(store.applied_index, b"".join(store.snapshot()))

    assert all_objects(other) == all_objects(store)
    assert len(all_objects(other)) == 9
    assert other.applied_index == store.applied_index
    assert other.operation_index("builders") == 1
    assert other.view.cluster() == store.view.cluster()
    assert other.view.services.by_name("web") is not None


def test_an_empty_store_has_an_empty_snapshot() -> None:
    store = a_full_store()

    store.restore(9, b"".join(an_empty_store().snapshot()))

    assert all_objects(store) == []
    assert store.view.cluster() is None
    assert store.applied_index == 9


async def test_a_snapshot_excludes_later_changes() -> None:
    store = make_store(kept := a_service("kept"))
    parts = store.snapshot()
    await store.update(lambda tx: tx.delete(pb.Service, kept.id), operation_id="later")
    await store.update(lambda tx: tx.create(a_service("new")))

    other = an_empty_store()
    other.restore(1, b"".join(parts))

    assert [service.spec.name for service in other.view.services] == ["kept"]
    assert other.operation_index("later") is None


async def test_the_same_log_produces_identical_snapshot_bytes() -> None:
    store = a_full_store()
    proposer = LocalProposer(store)
    store.attach(proposer)
    other = an_empty_store()
    other.restore(store.applied_index, b"".join(store.snapshot()))

    await store.update(lambda tx: tx.create(a_service("late", labels={"b": "1", "a": "2"})))
    for index, data in proposer.log:
        other.apply(index, data)

    assert b"".join(other.snapshot()) == b"".join(store.snapshot())


@pytest.mark.parametrize(
    "data", [b"\xff\xff\xff", pb.StoreSnapshot(objects=[pb.StoreObject()]).SerializeToString()]
)
def test_a_malformed_snapshot_is_refused_and_changes_nothing(data: bytes) -> None:
    store = a_full_store()
    before = b"".join(store.snapshot())

    with pytest.raises(ValueError, match=r"snapshot|newer version"):
        store.restore(99, data)

    assert b"".join(store.snapshot()) == before
    assert store.applied_index == 1


@pytest.mark.integration
@settings(max_examples=40, deadline=None)
@given(st.integers(1, 2000))
def test_a_restore_gives_the_same_state_for_any_chunk_size(size: int) -> None:
    store, other = a_full_store(), an_empty_store()
    data = b"".join(store.snapshot())
    restoring = other.begin_restore(7)

    for start in range(0, len(data), size):
        restoring.feed(data[start : start + size])
        assert all_objects(other) == [], "nothing shows before the end"
    restoring.finish()

    assert all_objects(other) == all_objects(store)
    assert b"".join(other.snapshot()) == data


def test_a_snapshot_that_ends_within_an_object_changes_nothing() -> None:
    store, other = a_full_store(), a_full_store()
    before = all_objects(other)
    restoring = other.begin_restore(99)
    restoring.feed(b"".join(store.snapshot())[:-1])

    with pytest.raises(ValueError, match="ends within an object"):
        restoring.finish()

    assert all_objects(other) == before
    assert other.applied_index == 1


def test_freeing_the_replaced_state_leaves_the_restored_one_intact() -> None:
    store, other = a_full_store(), a_full_store()
    restoring = other.begin_restore(7)
    restoring.feed(b"".join(store.snapshot()))
    restoring.finish()

    while restoring.free_some():
        pass

    assert all_objects(other) == all_objects(store)
    assert other.view.services.by_name("web") is not None


@pytest.mark.integration
def test_a_large_state_is_encoded_in_small_parts() -> None:
    store = make_store(*(a_service(f"service-{number}") for number in range(2000)))

    sizes = [len(part) for part in store.snapshot()]

    assert len(sizes) > 3
    assert max(sizes) < 2 * PART_BYTES


@pytest.mark.parametrize("data", [b"\x0a" + b"\xff" * 12, b"\x0a\xff\xff\xff\xff\x7f", b"\x12\x02\xff\xff"])
def test_invalid_length_prefixes_are_refused_at_once(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a snapshot"):
        an_empty_store().begin_restore(1).feed(data)
