"""How heartbeats and sessions make a node Ready or Down."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from unittest.mock import Mock

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.control.membership.bootstrap import initial_spec, new_node
from swarmlet.manager.dispatcher.liveness import Liveness
from swarmlet.manager.dispatcher.transports.grpc_session import hold_session
from swarmlet.manager.heartbeats import HEARTBEAT_JITTER, HEARTBEAT_SECONDS
from swarmlet.rules.nodes.renewal_grace import set_grace
from swarmlet.store.store import Store, Transaction
from tests.builders import NOW, LocalProposer, a_cluster, a_node, make_store
from tests.sim.harness.world.clock import VirtualLoop, run_virtually
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_published_service,
    a_serving_task,
    leading,
    stored,
)


def _state(store: Store, node_id: str) -> pb.NodeState.ValueType:
    node = store.view.nodes.get(node_id)
    assert node is not None
    return node.status.state


async def test_a_node_that_misses_its_heartbeats_is_down() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store, heartbeat_seconds=0.1) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        agent.stop_heartbeats()
        await stored(store, lambda: _state(store, node.id) == pb.NODE_STATE_DOWN)
        await agent.until(lambda: agent.error is not None)

        found = store.view.nodes.get(node.id)
        assert found is not None
        assert found.status.message == "heartbeat failure"
        assert isinstance(agent.error, Unavailable)
        await agent.close()


async def test_the_first_session_of_a_node_ends_the_inheritance_of_labels_from_a_backup() -> None:
    former = a_node("beta", state=pb.NODE_STATE_DOWN)
    former.status.is_from_backup = True
    heir = new_node(
        "heir",
        pb.NODE_ROLE_WORKER,
        availability=pb.NODE_AVAILABILITY_ACTIVE,
        hostname="beta",
        address="10.0.0.2",
    )
    store = make_store(former, heir)

    async with leading(store) as dispatcher:
        await FakeAgent(dispatcher, heir.id).connect()

        assert not any(node.status.is_from_backup for node in store.view.nodes)


async def test_a_node_that_cannot_run_tasks_is_marked_down_with_the_reason() -> None:
    node = a_node()
    store = make_store(node)

    async def incoming(reason: str) -> AsyncIterator[pb.AgentMessage]:
        yield pb.AgentMessage(not_ready=pb.NotReady(reason=reason))

    async with leading(store) as dispatcher:
        before = await FakeAgent(dispatcher, node.id).connect()
        for reason in ("permission denied", "x" * 5000):
            output = [
                message async for message in hold_session(dispatcher, node.id, "10.0.0.9", incoming(reason))
            ]

            found = store.view.nodes.get(node.id)
            assert found is not None
            assert output == []
            assert found.status.state == pb.NODE_STATE_DOWN
            assert found.status.message == reason[:1000]
        await before.until(lambda: before.error is not None)
        await before.close()

        agent = await FakeAgent(dispatcher, node.id).connect()
        assert _state(store, node.id) == pb.NODE_STATE_READY
        await agent.close()


@pytest.mark.integration
@pytest.mark.parametrize(("nodes", "seconds"), [(999, 1.0), (3_000, 3.0), (9_000, 5.0)])
async def test_nodes_of_a_large_swarm_send_heartbeats_less_often(nodes: int, seconds: float) -> None:
    cluster = a_cluster(spec=initial_spec(pb.SwarmInitRequest(), CHECKS))
    store = make_store(cluster, *(a_node(f"n{number}", id=f"n{number}") for number in range(nodes)))
    async with leading(store, heartbeat_seconds=HEARTBEAT_SECONDS) as dispatcher:
        agent = await FakeAgent(dispatcher, "n0").connect()
        await agent.until(lambda: agent.info is not None)

        assert agent.info.heartbeat_period_ns / 1e9 == pytest.approx(seconds, rel=HEARTBEAT_JITTER)


async def test_agents_receive_a_changed_heartbeat_period_during_their_session() -> None:
    node = a_node()
    cluster = a_cluster()
    store = make_store(node, cluster)

    def lengthen(transaction: Transaction) -> None:
        changed = pb.Cluster()
        changed.CopyFrom(transaction.view.clusters.get(cluster.id) or cluster)
        changed.spec.dispatcher.heartbeat_period_ns = 30_000_000_000
        transaction.update(changed)

    async with leading(store, heartbeat_seconds=HEARTBEAT_SECONDS) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await store.update(lengthen)

        await agent.until(lambda: agent.info is not None and 27e9 <= agent.info.heartbeat_period_ns <= 33e9)
        await agent.close()


@pytest.mark.integration
async def test_a_broken_stream_alone_does_not_make_a_node_down() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store, heartbeat_seconds=0.3) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await agent.close()
        assert _state(store, node.id) == pb.NODE_STATE_READY

        again = await FakeAgent(dispatcher, node.id).connect()
        assert _state(store, node.id) == pb.NODE_STATE_READY
        await again.close()
        await stored(store, lambda: _state(store, node.id) == pb.NODE_STATE_DOWN)


async def test_marking_a_node_down_ends_its_session_and_it_is_ready_after_reconnecting() -> None:
    node = a_node()
    store = make_store(node)

    def call_down(transaction: Transaction) -> None:
        changed = pb.Node()
        changed.CopyFrom(store.view.nodes.get(node.id) or node)
        changed.status.state = pb.NODE_STATE_DOWN
        transaction.update(changed)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await store.update(call_down)

        await agent.until(lambda: agent.error is not None)
        assert isinstance(agent.error, Unavailable)
        await agent.close()
        again = await FakeAgent(dispatcher, node.id).connect()
        assert _state(store, node.id) == pb.NODE_STATE_READY
        await again.close()


async def test_a_node_that_returns_is_ready_again() -> None:
    node = a_node(state=pb.NODE_STATE_DOWN)
    node.status.message = "heartbeat failure"
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        found = store.view.nodes.get(node.id)
        assert found is not None
        assert (found.status.state, found.status.message) == (pb.NODE_STATE_READY, "")
        await agent.close()


@pytest.mark.integration
async def test_a_new_leader_waits_for_nodes_to_reconnect_before_marking_them_down() -> None:
    here, gone = a_node("here"), a_node("gone")
    store = make_store(here, gone)

    async with leading(store, heartbeat_seconds=0.2) as dispatcher:
        assert _state(store, gone.id) == pb.NODE_STATE_READY
        agent = await FakeAgent(dispatcher, here.id).connect()
        await stored(store, lambda: _state(store, gone.id) == pb.NODE_STATE_DOWN)

        assert _state(store, here.id) == pb.NODE_STATE_READY
        await agent.close()


@pytest.mark.integration
async def test_tasks_of_a_node_that_goes_down_are_absent_and_older_nodes_balance_without_them() -> None:
    watching, dying = a_node("watching"), a_node("dying")
    service = a_published_service()
    tasks = [a_serving_task(service, watching.id), a_serving_task(service, dying.id, slot=2)]
    store = make_store(watching, dying, service, *tasks)

    async with leading(store, heartbeat_seconds=0.2) as dispatcher:
        agent = await FakeAgent(dispatcher, watching.id).connect()
        assert set(agent.endpoint_states(service.id)) == {t.id for t in tasks}

        await agent.until(lambda: agent.absences(service.id) == {tasks[1].id: pb.ABSENCE_MAY_SERVE})
        assert agent.endpoint_states(service.id)[tasks[1].id] == pb.ENDPOINT_STATE_STARTING
        await agent.close()


class _SlowDisk(LocalProposer):
    async def propose(self, data: bytes) -> object:
        await asyncio.sleep(8.0)
        return self.apply(data)


def test_a_node_is_not_down_while_the_manager_is_slow_to_answer_it() -> None:
    node = a_node()
    store = make_store(node)

    async def connect() -> list[pb.NodeState.ValueType]:
        store.attach(_SlowDisk(store))
        async with leading(store, heartbeat_seconds=1.0) as dispatcher:
            with store.watching() as watcher:
                agent = await FakeAgent(dispatcher, node.id).connect(address="10.0.0.2")
                await asyncio.sleep(10.0)
                await agent.close()
                changes = await watcher.next()
        return [change.new.status.state for change in changes if isinstance(change.new, pb.Node)]

    assert run_virtually(connect) == [pb.NODE_STATE_READY]


def test_a_node_that_registers_while_being_marked_down_gets_a_new_heartbeat_deadline() -> None:
    node = a_node()
    store = make_store(node)

    async def come_and_go() -> list[pb.NodeState.ValueType]:
        store.attach(_SlowDisk(store))
        liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)
        liveness.begin()
        running = asyncio.create_task(liveness.run())
        with store.watching() as watcher:
            await asyncio.sleep(5.0)
            with liveness.answering(node.id):
                await liveness.register(node.id, pb.Hello(), pb.NodeCaller(addr="10.0.0.2"), 1.0)
            await asyncio.sleep(20.0)
            changes = await watcher.next()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return [change.new.status.state for change in changes if isinstance(change.new, pb.Node)]

    assert run_virtually(come_and_go) == [pb.NODE_STATE_DOWN, pb.NODE_STATE_READY, pb.NODE_STATE_DOWN]


def test_heartbeats_that_arrived_during_a_manager_stall_keep_the_node_ready() -> None:
    node = a_node()
    store = make_store(node)

    async def stand_still() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)
        liveness.begin()
        liveness.record_heartbeat(node.id, 1.0)
        running = asyncio.create_task(liveness.run())
        await asyncio.sleep(2.5)
        loop.stand_still(0.9)
        # It was in the socket, which is read after what was due.
        loop.call_later(0.0005, liveness.record_heartbeat, node.id, 1.0)
        await asyncio.sleep(1.0)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    run_virtually(stand_still)

    assert _state(store, node.id) == pb.NODE_STATE_READY


def test_manager_stalls_do_not_count_towards_the_heartbeat_timeout() -> None:
    node = a_node()
    store = make_store(node)

    async def be_busy() -> float:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)
        liveness.begin()
        running = asyncio.create_task(liveness.run())
        began = loop.time()
        while _state(store, node.id) == pb.NODE_STATE_READY:
            # Four fifths of the time belong to others.
            loop.stand_still(0.4)
            await asyncio.sleep(0.1)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return loop.time() - began

    assert 10 < run_virtually(be_busy) < 20


def test_a_node_without_heartbeats_is_down_after_three_periods() -> None:
    node = a_node()
    store = make_store(node)

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)
        liveness.begin()
        running = asyncio.create_task(liveness.run())
        began = loop.time()
        await stored(store, lambda: _state(store, node.id) == pb.NODE_STATE_DOWN)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return loop.time() - began

    assert run_virtually(wait) == pytest.approx(3.0, abs=0.01)


@pytest.mark.parametrize(("were_heard", "seconds"), [(True, 30.0), (False, 3.0)])
def test_the_timeout_is_extended_if_most_nodes_stop_sending_heartbeats_at_once(were_heard, seconds) -> None:
    nodes = [a_node(), a_node()]
    store = make_store(*nodes)

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)
        liveness.begin()
        for node in nodes if were_heard else ():
            liveness.record_heartbeat(node.id, 1.0)
        running = asyncio.create_task(liveness.run())
        began = loop.time()
        await store.until(lambda: all(_state(store, node.id) == pb.NODE_STATE_DOWN for node in nodes))
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return loop.time() - began

    assert run_virtually(wait) == pytest.approx(seconds, abs=0.01)


@pytest.mark.integration
async def test_every_leader_waits_for_a_node_that_has_announced_its_restart() -> None:
    restarting, silent = a_node("restarting"), a_node("silent")
    restarting.description.departure.restart_grace_ns = 3600 * 10**9
    store = make_store(restarting, silent)

    async with leading(store, heartbeat_seconds=0.1) as dispatcher:
        await stored(store, lambda: _state(store, silent.id) == pb.NODE_STATE_DOWN)
        assert _state(store, restarting.id) == pb.NODE_STATE_READY

        # Once it is back, its silence counts as any other.
        agent = await FakeAgent(dispatcher, restarting.id).connect()
        agent.stop_heartbeats()
        await stored(store, lambda: _state(store, restarting.id) == pb.NODE_STATE_DOWN)
        await agent.close()


def test_a_down_node_whose_certificate_has_expired_is_shown_as_refused() -> None:
    nodes = [a_node(state=pb.NODE_STATE_DOWN) for _ in range(4)]
    for node, days, grace_days in zip(nodes, (-1, -1, 1), (0, 1, 0), strict=False):
        node.description.certificate_expires_at.FromDatetime(NOW + timedelta(days=days))
        set_grace(node, timedelta(days=grace_days))

    async def messages() -> list[str]:
        store = make_store(*nodes)
        async with leading(store):
            await asyncio.sleep(31)
        return [store.view.nodes.get(node.id).status.message[:27] for node in nodes]

    assert run_virtually(messages) == ["its certificate has expired", "", "", ""]


@pytest.mark.parametrize("state", [pb.NODE_STATE_READY, pb.NODE_STATE_DOWN])
async def test_a_node_that_is_too_old_is_refused_and_keeps_its_state(state) -> None:
    node = a_node("old", state=state)
    store = make_store(node)
    hello = pb.Hello(description=pb.NodeDescription(swarmlet_version="0.10.0"))

    async with leading(store) as dispatcher:
        await dispatcher._leads.wait()
        with pytest.raises(FailedPrecondition, match="swarmlet node upgrade old"):
            await dispatcher.open(node.id, "127.0.0.1", pb.AgentMessage(hello=hello), Mock())

    stored = store.view.nodes.get(node.id)
    assert (stored.status, stored.description.swarmlet_version) == (node.status, "0.10.0")


async def test_a_nodes_reconnection_time_is_stored_once() -> None:
    node = a_node(state=pb.NODE_STATE_DOWN)
    store = make_store(node)
    liveness = Liveness(store, now=lambda: NOW, period_seconds=lambda: 1.0)

    async def register() -> pb.NodeStatus:
        await liveness.register(node.id, pb.Hello(), pb.NodeCaller(), 1.0)
        return store.view.nodes.get(node.id).status

    returned = await register()
    assert returned.HasField("returned_at")
    assert returned.HasField("reports_due_at")
    assert await register() == returned
