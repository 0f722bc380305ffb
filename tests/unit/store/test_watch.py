"""A watcher gets all changes that match its filter in order, or raises WatchOverflow."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.store import watch
from swarmlet.store.store import Store, Transaction
from swarmlet.store.watch import ObjectChange, WatchOverflow
from tests.builders import a_node, a_service, a_task, make_store
from tests.unit.store.services import renamed, stored


async def create(store: Store, *names: str) -> None:
    def change(tx: Transaction) -> None:
        for name in names:
            tx.create(a_service(name))

    await store.update(change)


def names(changes: list[ObjectChange]) -> list[str]:
    return [c.current.spec.name for c in changes if isinstance(c.current, pb.Service)]


async def test_a_watcher_sees_only_changes_made_after_its_view() -> None:
    store = make_store(a_service("before"))

    with store.watching() as watcher:
        in_view = [service.spec.name for service in store.view.services]
        await create(store, "one", "two")
        await create(store, "three")
        changes = await watcher.next()

    assert in_view == ["before"]
    assert names(changes) == ["one", "two", "three"]
    assert [c.index for c in changes] == [2, 2, 3]


async def test_changes_carry_the_old_and_the_new_object() -> None:
    store = make_store(service := a_service("old"))
    old = stored(store, service)

    with store.watching() as watcher:
        await store.update(lambda tx: tx.update(renamed(old, "new")))
        new = stored(store, service)
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        updated, deleted = await watcher.next()

    assert (updated.kind, updated.old, updated.new) == (pb.CHANGE_KIND_UPDATE, old, new)
    assert (deleted.kind, deleted.old, deleted.new) == (pb.CHANGE_KIND_DELETE, new, None)
    assert deleted.current is new


async def test_an_object_change_without_an_old_or_a_new_object_raises_value_error() -> None:
    with pytest.raises(ValueError, match="without an object"):
        ObjectChange(pb.CHANGE_KIND_DELETE, 1, None, None)


async def test_a_watcher_blocks_until_a_change_matches_its_filter() -> None:
    store = make_store()

    with store.watching(lambda change: isinstance(change.current, pb.Task)) as watcher:
        reading = asyncio.create_task(watcher.next())
        await create(store, "ignored")
        await asyncio.sleep(0)
        was_waiting = not reading.done()
        task = a_task(next(iter(store.view.services)))
        await store.update(lambda tx: tx.create(task))
        changes = await reading

    assert was_waiting
    assert [c.current.id for c in changes] == [task.id]


async def test_a_cancelled_read_loses_no_changes() -> None:
    store = make_store()

    with store.watching() as watcher:
        reading = asyncio.create_task(watcher.next())
        await asyncio.sleep(0)
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        await create(store, "one")
        changes = await watcher.next()

    assert names(changes) == ["one"]


async def test_a_refused_transaction_is_not_delivered_to_watchers() -> None:
    store = make_store(service := a_service())
    outdated = pb.Transaction(operation_id="x")
    outdated.changes.add(kind=pb.CHANGE_KIND_UPDATE, expected_version=99).object.service.CopyFrom(service)

    with store.watching() as watcher:
        store.apply(2, outdated.SerializeToString())
        await create(store, "after")
        changes = await watcher.next()

    assert names(changes) == ["after"]


async def test_a_slow_watcher_overflows_once_and_then_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "QUEUE_CHANGES_MAX", 3)
    store = make_store()

    with store.watching() as slow, store.watching() as quick:
        await create(store, "a", "b", "c")
        seen = names(await quick.next())
        await create(store, "d")
        await create(store, "e")
        with pytest.raises(WatchOverflow):
            await slow.next()
        in_view = {service.spec.name for service in store.view.services}
        await create(store, "f")
        later = names(await slow.next())
        seen += names(await quick.next())

    assert in_view == {"a", "b", "c", "d", "e"}
    assert later == ["f"]
    assert seen == ["a", "b", "c", "d", "e", "f"]


async def test_a_queue_at_its_bound_does_not_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "QUEUE_CHANGES_MAX", 3)
    store = make_store()

    with store.watching() as watcher:
        await create(store, "a", "b", "c")

        assert names(await watcher.next()) == ["a", "b", "c"]


async def test_restoring_a_snapshot_raises_overflow_in_every_watcher() -> None:
    store = make_store(a_node())
    data = b"".join(store.snapshot())

    with store.watching() as one, store.watching() as other:
        await create(store, "lost")
        store.restore(7, data)
        for watcher in (one, other):
            with pytest.raises(WatchOverflow):
                await watcher.next()

    assert len(store.view.services) == 0


async def test_a_filter_that_fails_overflows_only_its_own_watcher() -> None:
    store = make_store()

    def broken(change: ObjectChange) -> bool:
        raise RuntimeError("defect")

    with store.watching(broken) as bad, store.watching() as good:
        await create(store, "one")

        assert names(await good.next()) == ["one"]
        with pytest.raises(WatchOverflow):
            await bad.next()


async def test_a_closed_watcher_gets_no_more_changes() -> None:
    store = make_store()
    seen: list[ObjectChange] = []

    def remember(change: ObjectChange) -> bool:
        seen.append(change)
        return True

    with store.watching(remember):
        await create(store, "one")
    await create(store, "two")

    assert names(seen) == ["one"]
