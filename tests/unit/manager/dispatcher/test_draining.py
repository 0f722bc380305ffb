"""A task leaves the balancers everywhere before it is told to stop."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, Unavailable
from swarmlet.store import watch
from swarmlet.store.store import Store, Transaction
from swarmlet.store.time_slicer import SHARED_SECONDS
from tests.builders import a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_published_service,
    a_serving_task,
    change_task,
    leading,
)

DRAINING = pb.ENDPOINT_STATE_DRAINING


@pytest.fixture
async def connect():
    """Connects a node's agent to a dispatcher, until the test ends."""
    async with AsyncExitStack() as agents:

        async def connected(dispatcher, node, **options):
            agent = await FakeAgent(dispatcher, node.id, **options).connect()
            agents.push_async_callback(agent.close)
            return agent

        yield connected


async def assert_held_back(agent, task):
    # Long enough for everything that does not wait for a confirmation.
    await asyncio.sleep(0.1)
    assert agent.desired(task.id) == pb.TASK_STATE_RUNNING


async def until_stopped(agent, task):
    await agent.until(lambda: agent.desired(task.id) == pb.TASK_STATE_SHUTDOWN)


def _world() -> tuple[Store, pb.Node, pb.Node, pb.Service, pb.Task]:
    a, b = a_node("a"), a_node("b")
    service = a_published_service()
    task = a_serving_task(service, a.id)
    return make_store(a, b, service, task, a_serving_task(service, b.id, slot=2)), a, b, service, task


async def _set_state(store: Store, node_id: str, state: pb.NodeState.ValueType) -> None:
    def edit(transaction: Transaction) -> None:
        node = pb.Node()
        node.CopyFrom(transaction.get(pb.Node, node_id) or node)
        node.status.state = state
        transaction.update(node)

    await store.update(edit)


async def test_task_leaves_the_balancer_before_it_is_stopped(connect) -> None:
    store, a, b, service, task = _world()

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b)
        other.confirms = False
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        for agent in (own, other):
            await agent.until(
                lambda agent=agent: agent.endpoint_states(service.id)[task.id] == DRAINING  # type: ignore[misc]
            )
        await assert_held_back(own, task)

        other.confirm()
        await until_stopped(own, task)


async def test_a_leader_change_does_not_stop_a_draining_task_early(connect) -> None:
    store, a, b, _, task = _world()

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b)
        other.confirms = False
        # What the agents are told waits until the leadership is over.
        for _ in range(20):
            dispatcher.store.time_slicer.soon(lambda: time.sleep(SHARED_SECONDS))
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await asyncio.sleep(5 * SHARED_SECONDS)

    await own.until(lambda: own.error is not None)
    assert own.desired(task.id) == pb.TASK_STATE_RUNNING


async def test_an_agent_that_never_confirms_delays_a_task_shutdown_only_until_a_timeout(connect) -> None:
    store, a, b, _, task = _world()

    async with leading(store, confirm_wait_seconds=0.3) as dispatcher:
        own = await connect(dispatcher, a)
        stuck = await connect(dispatcher, b, confirms=False)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await until_stopped(own, task)

        assert not stuck.confirms


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_node_that_is_lost_during_a_watch_overflow_delays_no_shutdown(
    connect, monkeypatch: pytest.MonkeyPatch, is_removed: bool
) -> None:
    store, a, b, _, task = _world()

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b, confirms=False)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await assert_held_back(own, task)

        monkeypatch.setattr(watch, "QUEUE_CHANGES_MAX", 0)
        if is_removed:
            await store.update(lambda transaction: transaction.delete(pb.Node, b.id))
        else:
            await _set_state(store, b.id, pb.NODE_STATE_DOWN)
        await until_stopped(own, task)
        await other.until(lambda: isinstance(other.error, NotFound if is_removed else Unavailable))


async def test_a_shutdown_continues_as_soon_as_the_last_awaited_node_is_down(connect) -> None:
    a, b, service = a_node("a"), a_node("b"), a_published_service()
    task = a_serving_task(service, a.id)
    store = make_store(a, b, service, task)

    async with leading(store, confirm_wait_seconds=3600) as dispatcher:
        own = await connect(dispatcher, a)
        await connect(dispatcher, b, confirms=False)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await assert_held_back(own, task)

        await _set_state(store, b.id, pb.NODE_STATE_DOWN)

        await until_stopped(own, task)


async def test_a_node_that_is_down_delays_no_shutdown(connect) -> None:
    a, b = a_node("a"), a_node("b", state=pb.NODE_STATE_DOWN)
    service = a_published_service()
    task = a_serving_task(service, a.id)
    store = make_store(a, b, service, task)

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)

        await until_stopped(own, task)


async def test_a_node_that_was_down_for_a_moment_learns_of_a_shutdown_once_all_confirmed(connect) -> None:
    store, a, b, service, task = _world()

    async with leading(store) as dispatcher:
        other = await connect(dispatcher, b, confirms=False)
        other.confirm()
        await _set_state(store, a.id, pb.NODE_STATE_DOWN)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await other.until(lambda: other.absences(service.id) == {task.id: pb.ABSENCE_KEEPS_CONNECTIONS})
        own = await connect(dispatcher, a)
        await assert_held_back(own, task)

        other.confirm()
        await until_stopped(own, task)


async def test_a_task_on_a_down_node_is_a_fallback_endpoint_and_drains_when_abandoned(
    connect,
) -> None:
    store, a, b, service, task = _world()

    def set_may_return(value: bool, transaction: Transaction) -> None:
        with transaction.edit(transaction.get(pb.Task, task.id)) as changed:
            changed.desired_state, changed.may_return = pb.TASK_STATE_SHUTDOWN, value

    await store.update(partial(set_may_return, True))
    async with leading(store) as dispatcher:
        own, other = await connect(dispatcher, a), await connect(dispatcher, b, confirms=False)
        other.confirm()
        assert other.absences(service.id) == {task.id: pb.ABSENCE_MAY_SERVE}
        await assert_held_back(own, task)

        await store.update(partial(set_may_return, False))
        await other.until(lambda: other.endpoint_states(service.id).get(task.id) == DRAINING)
        await assert_held_back(own, task)
        other.confirm()
        await until_stopped(own, task)


@pytest.mark.integration
async def test_shutdowns_wait_for_a_slow_node_again_once_it_has_caught_up(connect) -> None:
    store, a, b, service, task = _world()
    following = a_serving_task(service, a.id, slot=3)
    await store.update(lambda tx: tx.create(following))

    async with leading(store, confirm_wait_seconds=0.3) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b, confirms=False)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await until_stopped(own, task)
        assert set(dispatcher.draining.slow_nodes) == {b.id}

        other.confirm()
        await other.until(lambda: not dispatcher.draining.slow_nodes)
        await change_task(store, following.id, desired=pb.TASK_STATE_SHUTDOWN)
        await own.until(lambda: own.endpoint_states(service.id)[following.id] == DRAINING)
        await asyncio.sleep(0.05)
        assert own.desired(following.id) == pb.TASK_STATE_RUNNING

        other.confirm()
        await until_stopped(own, following)


@pytest.mark.integration
async def test_a_node_that_connects_late_gets_the_full_timeout_to_confirm(connect) -> None:
    store, a, b, _, task = _world()
    wait_seconds = 0.3

    async with leading(store, confirm_wait_seconds=wait_seconds) as dispatcher:
        own = await connect(dispatcher, a)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await asyncio.sleep(1.5 * wait_seconds)
        other = await connect(dispatcher, b, confirms=False)
        assert own.desired(task.id) == pb.TASK_STATE_RUNNING

        other.confirm()
        await until_stopped(own, task)
        assert not dispatcher.draining.slow_nodes


async def test_a_new_leader_also_withholds_a_task_shutdown_from_a_node_that_is_down(connect) -> None:
    store, a, b, _, task = _world()
    await _set_state(store, a.id, pb.NODE_STATE_DOWN)

    async with leading(store) as dispatcher:
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        other = await connect(dispatcher, b, confirms=False)
        own = await connect(dispatcher, a)
        await assert_held_back(own, task)

        other.confirm()
        await until_stopped(own, task)


async def test_a_task_of_a_removed_service_leaves_the_balancers_before_it_is_stopped(connect) -> None:
    store, a, b, service, task = _world()

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b, confirms=False)
        other.confirm()
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        await change_task(store, task.id, desired=pb.TASK_STATE_REMOVE)
        await other.until(lambda: service.id not in other.services)
        await assert_held_back(own, task)

        other.confirm()
        await own.until(lambda: own.desired(task.id) == pb.TASK_STATE_REMOVE)


async def test_a_task_without_published_ports_is_stopped_at_once(connect) -> None:
    a, b = a_node("a"), a_node("b")
    service = a_service()
    task = a_task(service, node_id=a.id)
    store = make_store(a, b, service, task)

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)

        await until_stopped(own, task)


async def test_a_new_leader_waits_for_the_nodes_to_confirm_its_endpoint_table(connect) -> None:
    store, a, b, service, task = _world()

    async with leading(store) as first:
        own = await connect(first, a)
        other = await connect(first, b, confirms=False)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await own.until(lambda: own.endpoint_states(service.id)[task.id] == DRAINING)
    await own.close()
    await other.close()

    async with leading(store) as second:
        own = await connect(second, a)
        await assert_held_back(own, task)
        other = await connect(second, b, confirms=False)
        await assert_held_back(own, task)

        other.confirm()
        await until_stopped(own, task)


async def test_a_new_leader_waits_for_confirmations_even_if_the_only_service_was_removed(connect) -> None:
    store, a, b, service, task = _world()
    await store.update(lambda tx: tx.delete(pb.Service, service.id))
    await change_task(store, task.id, desired=pb.TASK_STATE_REMOVE)

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        await assert_held_back(own, task)
        other = await connect(dispatcher, b, confirms=False)
        await assert_held_back(own, task)

        other.confirm()
        await own.until(lambda: own.desired(task.id) == pb.TASK_STATE_REMOVE)


async def test_a_new_leader_does_not_wait_for_ever_for_nodes_that_do_not_return(connect) -> None:
    store, a, _, _, task = _world()
    await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)

    async with leading(store, heartbeat_seconds=0.1) as dispatcher:
        own = await connect(dispatcher, a)

        await until_stopped(own, task)


async def test_a_session_that_begins_during_draining_does_not_get_the_shutdown_early(connect) -> None:
    store, a, b, service, task = _world()

    async with leading(store) as dispatcher:
        other = await connect(dispatcher, b)
        other.confirms = False
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await other.until(lambda: other.endpoint_states(service.id)[task.id] == DRAINING)

        own = await connect(dispatcher, a)
        assert own.desired(task.id) == pb.TASK_STATE_RUNNING

        other.confirm()
        await until_stopped(own, task)


async def test_an_outdated_task_keeps_its_own_target_port(connect) -> None:
    node = a_node()
    service = a_published_service()
    old = a_serving_task(service, node.id)
    service.endpoint.ports[0].target_port = 8000
    store = make_store(node, service, old)

    async with leading(store) as dispatcher:
        agent = await connect(dispatcher, node)

        endpoint = agent.services[service.id].endpoints[0]
        assert [p.target_port for p in endpoint.ports] == [80]


async def test_an_outdated_tasks_endpoint_lists_the_currently_published_ports(connect) -> None:
    """Those of older versions know a target port by its published port alone."""
    node = a_node()
    service = a_published_service()
    old = a_serving_task(service, node.id)
    service.endpoint.ports[0].published_port = 8081
    service.endpoint.ports.add(target_port=90, published_port=8080)
    store = make_store(node, service, old)

    async with leading(store) as dispatcher:
        agent = await connect(dispatcher, node)

        endpoint = agent.services[service.id].endpoints[0]
        assert {p.published_port: p.target_port for p in endpoint.ports} == {8081: 80, 8080: 80}


async def test_a_node_that_needs_no_table_update_delays_no_shutdown(connect) -> None:
    store, a, b, _, task = _world()

    async with leading(store) as dispatcher:
        own = await connect(dispatcher, a)
        other = await connect(dispatcher, b)
        await other.until_addresses_are_settled()
        session = dispatcher.sessions.get(b.id)
        assert session is not None
        other.confirms = False
        # As when its last task on a network has gone with what changes there.
        session.table_changed(dispatcher.table.revision, ["gone"], is_urgent=True)
        dispatcher.draining.begin([task.id], dispatcher.table.revision)
        assert task.id in dispatcher.draining

        await own.until(lambda: task.id not in dispatcher.draining)
