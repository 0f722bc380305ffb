"""Writers that race and operations that are repeated: no update is lost, none is done twice."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict
from swarmlet.store import store as store_module
from swarmlet.store.store import Transaction
from tests.builders import (
    InterleavingProposer,
    LocalProposer,
    a_config,
    a_network,
    a_node,
    a_secret,
    a_service,
    a_task,
    make_store,
)
from tests.unit.store.services import renamed, stored


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(20))
async def test_concurrent_updates_of_one_object_are_all_kept(seed: int) -> None:
    store = make_store(service := a_service(replicas=0))
    store.attach(InterleavingProposer(store, random.Random(seed)))

    def add_one(tx: Transaction) -> None:
        copy = pb.Service()
        copy.CopyFrom(stored(store, service))
        copy.spec.mode.replicated.replicas += 1
        tx.update(copy)

    await asyncio.gather(*(store.update(add_one) for _ in range(30)))

    assert stored(store, service).spec.mode.replicated.replicas == 30


async def test_of_concurrent_creates_of_one_name_all_but_one_raise_already_exists() -> None:
    store = make_store()
    store.attach(InterleavingProposer(store, random.Random(1)))

    outcomes = await asyncio.gather(
        *(store.update(lambda tx: tx.create(a_service("web"))) for _ in range(5)), return_exceptions=True
    )

    assert sum(outcome is None for outcome in outcomes) == 1
    assert sum(isinstance(outcome, AlreadyExists) for outcome in outcomes) == 4
    assert len(store.view.services) == 1


async def test_writers_that_create_an_object_unless_it_exists_all_succeed() -> None:
    store = make_store()
    store.attach(InterleavingProposer(store, random.Random(1)))

    def ensure(tx: Transaction) -> None:
        if tx.get(pb.Service, "derived") is None:
            tx.create(a_service(id="derived"))

    await asyncio.gather(*(store.update(ensure) for _ in range(5)))

    assert len(store.view.services) == 1


class InUse(Exception):
    """What control says of a network that a service is on, or of one that is not there."""


@pytest.mark.parametrize("seed", range(30))
async def test_a_removal_and_a_concurrent_new_reference_never_both_succeed(seed: int) -> None:
    rng = random.Random(seed)
    network, secret, config = a_network(), a_secret(), a_config()
    store = make_store(network, secret, config, service := a_service("late"))
    store.attach(InterleavingProposer(store, rng))
    indexes: dict[str, Any] = {"network": network, "secret": secret, "config": config}

    def remove(kind: str) -> Callable[[Transaction], None]:
        def change(tx: Transaction) -> None:
            if tx.view.services.find(kind, indexes[kind].id):
                raise InUse
            tx.delete(type(indexes[kind]), indexes[kind].id)

        return change

    def use(tx: Transaction) -> None:
        if any(tx.get(type(value), value.id) is None for value in indexes.values()):
            raise InUse
        copy = pb.Service()
        copy.CopyFrom(stored(store, service))
        copy.spec.task_template.networks.add(target=network.id)
        copy.spec.task_template.container_spec.secrets.add(secret_id=secret.id)
        copy.spec.task_template.container_spec.configs.add(config_id=config.id)
        tx.update(copy)

    changes = [use, *(remove(kind) for kind in indexes)]
    rng.shuffle(changes)
    outcomes = await asyncio.gather(*(store.update(change) for change in changes), return_exceptions=True)

    done = [change for change, outcome in zip(changes, outcomes, strict=True) if outcome is None]
    assert all(outcome is None or isinstance(outcome, InUse) for outcome in outcomes)
    assert done == [use] or use not in done
    for kind, value in indexes.items():
        is_there = store.view.table_of_kind(kind).get(value.id) is not None
        assert is_there or not store.view.services.find(kind, value.id)


async def test_no_task_is_assigned_to_a_concurrently_removed_node() -> None:
    store = make_store(node := a_node(), task := a_task(a_service(), 1, pb.TASK_STATE_PENDING))
    late = Transaction(store.view, lambda: "unused")
    given = pb.Task()
    given.CopyFrom(late.get(pb.Task, task.id) or task)
    given.node_id = node.id
    late.update(given)

    await store.update(lambda tx: tx.delete(pb.Node, node.id))
    refused = LocalProposer(store).apply(
        pb.Transaction(operation_id="late", changes=late.changes).SerializeToString()
    )

    assert isinstance(refused, Conflict)
    assert "no longer exists" in str(refused)


async def test_an_update_that_always_loses_the_race_raises_conflict_at_the_retry_limit() -> None:
    store = make_store(service := a_service())
    local = LocalProposer(store)

    class AlwaysLater:
        """Somebody else changes the service before every proposal."""

        async def propose(self, data: bytes) -> object:
            other = Transaction(store.view, lambda: "unused")
            other.update(renamed(stored(store, service), f"name{store.applied_index}"))
            local.apply(
                pb.Transaction(
                    operation_id=f"{store.applied_index}", changes=other.changes
                ).SerializeToString()
            )
            return local.apply(data)

    store.attach(AlwaysLater())
    attempts = 0

    def change(tx: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        tx.update(stored(store, service))

    with pytest.raises(Conflict, match="gave up after 50 attempts: update out of sequence"):
        await store.update(change)
    assert attempts == store_module.RETRIES_MAX
    with pytest.raises(Conflict, match="gave up"):
        await store.batch([change])


async def test_a_repeated_operation_changes_the_state_only_once() -> None:
    store = make_store(service := a_service(replicas=1))

    def add_one(tx: Transaction) -> None:
        copy = pb.Service()
        copy.CopyFrom(stored(store, service))
        copy.spec.mode.replicated.replicas += 1
        tx.update(copy)

    await store.update(add_one, operation_id="once")
    index = store.operation_index("once")
    await store.update(add_one, operation_id="once")

    assert stored(store, service).spec.mode.replicated.replicas == 2
    assert index == 2
    assert store.operation_index("once") == 2
    assert store.operation_index("other") is None


async def test_a_refused_operation_can_be_retried_successfully() -> None:
    store = make_store(service := a_service("web"))
    with pytest.raises(AlreadyExists):
        await store.update(lambda tx: tx.create(a_service("web")), operation_id="op")
    await store.update(lambda tx: tx.delete(pb.Service, service.id))

    await store.update(lambda tx: tx.create(a_service("web")), operation_id="op")

    assert store.operation_index("op") == store.applied_index


async def test_the_oldest_operation_ids_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "OPERATIONS_REMEMBERED", 2)
    store = make_store()

    for name in ("a", "b", "c"):
        await store.update(lambda tx, name=name: tx.create(a_service(name)), operation_id=name)  # type: ignore[misc]

    assert [store.operation_index(name) for name in ("a", "b", "c")] == [None, 2, 3]


def test_entries_without_an_operation_id_are_not_deduplicated() -> None:
    store = make_store()
    for name in ("one", "two"):
        entry = pb.Transaction()
        entry.changes.add(kind=pb.CHANGE_KIND_CREATE).object.service.CopyFrom(a_service(name))
        store.apply(store.applied_index + 1, entry.SerializeToString())

    assert len(store.view.services) == 2
