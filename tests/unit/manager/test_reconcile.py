"""The loop that runs controllers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.manager import reconcile
from swarmlet.manager.reconcile import Key, ReconcileLoop, ReconcilePlan
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.time_slicer import TimeSlicer
from swarmlet.store.watch import ObjectChange
from tests.builders import a_node, a_service, make_store
from tests.sim.harness.world.clock import VirtualLoop, run_virtually


def wall_clock() -> datetime:
    return datetime.now(UTC)


class Scripted:
    """A controller whose keys are ids and whose plans are given by the test."""

    name = "scripted"

    def __init__(
        self, plan: Callable[[Tables, Key, datetime], ReconcilePlan] = lambda *_: ReconcilePlan()
    ) -> None:
        self.planned: list[Key] = []
        self.fails_on_keys = False
        self._plan = plan

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        if self.fails_on_keys:
            self.fails_on_keys = False
            raise RuntimeError("defect")
        return [change.current.id]

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return [service.id for service in view.services]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        self.planned.append(key)
        return self._plan(view, key, now)


@asynccontextmanager
async def running(
    store: Store, controller: Scripted, *, now: Callable[[], datetime] = wall_clock
) -> AsyncIterator[None]:
    task = asyncio.create_task(ReconcileLoop(store, controller, now=now).run())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - what is waited for are the loop's own doings
            await asyncio.sleep(0.005)


async def test_every_key_is_planned_when_the_loop_starts() -> None:
    services = [a_service(f"s{i}") for i in range(3)]
    controller = Scripted()

    async with running(make_store(*services), controller):
        await until(lambda: len(controller.planned) == 3)

    assert set(controller.planned) == {s.id for s in services}


async def test_a_burst_of_changes_to_one_key_is_planned_once() -> None:
    store, controller, node = make_store(), Scripted(), a_node()

    async with running(store, controller):
        await asyncio.sleep(0)
        await store.update(lambda tx: tx.create(node))
        for _ in range(5):
            await store.update(lambda tx: tx.update(store.view.nodes.get(node.id) or node))
        await until(lambda: bool(controller.planned))

    assert controller.planned == [node.id]


async def test_edits_are_committed() -> None:
    service = a_service()
    store = make_store(service)

    def rename(tx: Transaction) -> None:
        changed = pb.Service()
        changed.CopyFrom(tx.get(pb.Service, service.id) or service)
        changed.spec.name = "renamed"
        tx.update(changed)

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        return ReconcilePlan(edits=[rename]) if view.services.by_name("renamed") is None else ReconcilePlan()

    async with running(store, Scripted(plan)):
        await until(lambda: store.view.services.by_name("renamed") is not None)


async def test_a_key_is_planned_again_at_its_requeue_time() -> None:
    due = wall_clock() + timedelta(seconds=0.1)
    times: list[datetime] = []

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        times.append(now)
        return ReconcilePlan(requeue=due) if now < due else ReconcilePlan()

    async with running(make_store(a_service()), Scripted(plan)):
        await until(lambda: len(times) == 2)

    assert times[1] >= due


def test_constant_changes_do_not_starve_a_requeued_key() -> None:
    service, node = a_service(), a_node()

    async def times_in_a_second() -> int:
        loop = asyncio.get_running_loop()

        def change(transaction: Transaction) -> None:
            transaction.update(transaction.get(pb.Node, node.id) or node)

        def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
            is_waiting = key == service.id
            return (
                ReconcilePlan(requeue=now + timedelta(seconds=0.1))
                if is_waiting
                else ReconcilePlan(edits=[change])
            )

        store, controller = make_store(service, node), Scripted(plan)
        async with running(store, controller, now=lambda: datetime.fromtimestamp(loop.time(), UTC)):
            await asyncio.sleep(0)
            await store.update(change)
            await asyncio.sleep(1.0)
        return controller.planned.count(service.id)

    assert run_virtually(times_in_a_second) >= 1 / (0.1 + reconcile.SUSTAINED_PAUSE_SECONDS)


async def test_setting_the_clock_back_does_not_delay_a_requeued_key() -> None:
    set_forward = timedelta(hours=5)
    planned: list[datetime] = []

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        planned.append(now)
        return ReconcilePlan(requeue=now + timedelta(seconds=0.05))

    def now() -> datetime:
        return wall_clock() + set_forward

    async with running(make_store(a_service()), Scripted(plan), now=now):
        await until(lambda: len(planned) == 2)
        set_forward = timedelta(0)
        await until(lambda: len(planned) == 4)


def test_a_requeued_key_is_planned_on_time_after_the_machine_was_suspended() -> None:
    async def seconds_late() -> float:
        loop = asyncio.get_running_loop()
        asleep_seconds = 0.0
        times: list[datetime] = []
        due = datetime.fromtimestamp(loop.time() + 10 * 3600, UTC)

        def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
            times.append(now)
            return ReconcilePlan(requeue=due) if now < due else ReconcilePlan()

        def now() -> datetime:
            return datetime.fromtimestamp(loop.time() + asleep_seconds, UTC)

        async with running(make_store(a_service()), Scripted(plan), now=now):
            await asyncio.sleep(3600)
            # The loop's clock stands still in that time.
            asleep_seconds = 8 * 3600
            await asyncio.sleep(2 * 3600)
        return (times[-1] - due).total_seconds()

    assert 0 <= run_virtually(seconds_late) < 1


async def test_a_plan_whose_edits_wrote_nothing_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile, "RETRY_SECONDS", 0.01)

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        return ReconcilePlan(edits=[lambda tx: None])

    controller = Scripted(plan)
    async with running(make_store(a_service()), controller):
        await until(lambda: len(controller.planned) >= 3)


async def test_an_exception_while_planning_one_key_does_not_block_other_keys() -> None:
    services = [a_service(f"s{i}") for i in range(3)]
    done: set[Key] = set()

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        if key == services[0].id:
            raise RuntimeError("defect")
        done.add(key)
        return ReconcilePlan()

    async with running(make_store(*services), Scripted(plan)):
        await until(lambda: len(done) == 2)


async def test_an_exception_in_one_edit_does_not_block_other_edits() -> None:
    broken, *others = [a_service(f"s{i}") for i in range(3)]
    store = make_store(broken, *others)

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        def edit(transaction: Transaction) -> None:
            transaction.delete(pb.Service, str(key))
            if key == broken.id:
                raise RuntimeError("defect")

        return ReconcilePlan(edits=[edit] if view.services.get(str(key)) else [])

    async with running(store, Scripted(plan)):
        await until(lambda: len(store.view.services) == 1)

    assert [service.id for service in store.view.services] == [broken.id]


async def test_a_failed_commit_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    node = a_node()
    store = make_store(a_service())
    refusals: list[Exception] = [Unavailable("no quorum"), RuntimeError("defect")]
    original = store.batch

    async def batch(units: Iterable[Callable[[Transaction], None]]) -> int:
        if refusals:
            raise refusals.pop()
        return await original(units)

    def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        known = view.nodes.get(node.id) is not None
        return ReconcilePlan() if known else ReconcilePlan(edits=[lambda tx: tx.create(node)])

    monkeypatch.setattr(store, "batch", batch)
    monkeypatch.setattr(reconcile, "RETRY_SECONDS", 0.01)
    async with running(store, Scripted(plan)):
        await until(lambda: store.view.nodes.get(node.id) is not None)

    assert refusals == []


async def test_an_exception_in_keys_makes_the_loop_plan_all_keys_again() -> None:
    service = a_service()
    store, controller = make_store(service), Scripted()

    async with running(store, controller):
        await until(lambda: controller.planned == [service.id])
        controller.fails_on_keys = True
        await store.update(lambda tx: tx.create(a_node()))
        await until(lambda: controller.planned == [service.id, service.id])


async def test_a_loop_that_fell_behind_on_store_changes_plans_all_keys_again() -> None:
    service = a_service()
    store, controller = make_store(service), Scripted()

    async with running(store, controller):
        await until(lambda: controller.planned == [service.id])
        for listener in store._listeners:
            listener.overflow()
        await until(lambda: controller.planned == [service.id, service.id])


@asynccontextmanager
async def others_turns() -> AsyncIterator[Callable[[], int]]:
    """How many turns of the event loop there have been."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(count())
    yield lambda: turns
    task.cancel()


def compute_for_long() -> None:
    end = asyncio.get_running_loop().time() + reconcile.PLANNING_SECONDS_MAX * 1.5
    while asyncio.get_running_loop().time() < end:
        pass


async def test_a_long_round_yields_to_the_event_loop_between_plans() -> None:
    services = [a_service(f"s{i}") for i in range(5)]
    seen: list[int] = []
    store = make_store(*services)
    store.time_slicer = TimeSlicer()

    async with others_turns() as turns:

        def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
            seen.append(turns())
            compute_for_long()
            return ReconcilePlan()

        async with running(store, Scripted(plan)):
            await until(lambda: len(seen) == 5)

    assert len(set(seen)) == 5


async def test_listing_all_keys_yields_to_the_event_loop() -> None:
    seen: list[int] = []
    store = make_store()
    store.time_slicer = TimeSlicer()

    async with others_turns() as turns:

        class Large(Scripted):
            def all_keys(self, view: Tables) -> Iterable[Key]:
                for number in range(5):
                    seen.append(turns())
                    compute_for_long()
                    yield number

        controller = Large()
        async with running(store, controller):
            await until(lambda: len(controller.planned) == 5)

    assert len(set(seen)) == 5


def test_a_busy_controller_plans_for_only_about_half_of_the_time() -> None:
    async def share_of_planning() -> float:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)

        def plan(view: Tables, key: Key, now: datetime) -> ReconcilePlan:
            loop._advance(0.02)
            return ReconcilePlan()

        store, controller, node = make_store(), Scripted(plan), a_node()
        await store.update(lambda tx: tx.create(node))
        began = loop.time()
        async with running(store, controller):
            for _ in range(100):
                await store.update(lambda tx: tx.update(store.view.nodes.get(node.id) or node))
                await asyncio.sleep(0.01)
        return len(controller.planned) * 0.02 / (loop.time() - began)

    assert 0.3 < run_virtually(share_of_planning) < 0.55


def test_a_long_series_of_changes_is_batched_and_a_short_one_afterwards_is_not() -> None:
    async def rounds_for(*counts: int) -> list[int]:
        store, controller, node = make_store(), Scripted(), a_node()
        await store.update(lambda tx: tx.create(node))
        rounds = []
        async with running(store, controller):
            for count in counts:
                await asyncio.sleep(1.1)
                controller.planned.clear()
                for _ in range(count):
                    await store.update(lambda tx: tx.update(store.view.nodes.get(node.id) or node))
                    await asyncio.sleep(0.01)
                rounds.append(len(controller.planned))
        return rounds

    long_series, short_series = run_virtually(lambda: rounds_for(500, 20))

    assert 100 <= long_series <= 125
    assert short_series == 20


async def test_a_patch_replaces_its_fields_and_keeps_a_change_made_since_the_plan() -> None:
    planned = a_service()
    planned.known_ports.listening.append(80)
    planned.absence.seconds = 10
    store = make_store(planned)
    patch = reconcile.patch(planned, known_ports=pb.KnownPorts(listening=[443]), absence=None)

    await store.update(reconcile.patch(planned, skips_probe=True))
    await store.update(patch)

    stored = store.view.services.get(planned.id)
    assert (stored.known_ports.listening, stored.HasField("absence"), stored.skips_probe) == (
        [443],
        False,
        True,
    )


async def test_a_patch_leaves_a_removed_or_rejected_object_alone() -> None:
    service, removed = a_service(), a_service("removed")
    store = make_store(service)

    await store.update(reconcile.patch(removed, skips_probe=True))
    await store.update(reconcile.patch(service, lambda stored: stored.spec.name == "other", skips_probe=True))

    assert [stored.skips_probe for stored in store.view.services] == [False]
