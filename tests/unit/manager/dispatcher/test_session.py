"""Agents' sessions: registration, assignments and status reports."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, Unavailable
from swarmlet.manager.dispatcher.session import DELTAS_AHEAD_MAX, Session
from swarmlet.manager.dispatcher.transports.grpc_session import _Mailbox
from swarmlet.store import watch
from swarmlet.store.time_slicer import TimeSlicer
from tests.builders import a_config, a_node, a_secret, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_published_service,
    a_serving_task,
    change_task,
    leading,
)


async def test_a_hello_makes_the_node_ready_and_stores_its_address_and_description() -> None:
    node = a_node(state=pb.NODE_STATE_UNKNOWN)
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect(address="10.1.2.3")

        found = store.view.nodes.get(node.id)
        assert found is not None
        assert (found.status.state, found.status.addr) == (pb.NODE_STATE_READY, "10.1.2.3")
        assert found.description.hostname == "h"
        assert agent.info is not None
        assert [m.address for m in agent.info.managers] == ["10.0.0.1:2377"]
        await agent.close()


async def test_an_agent_that_reports_no_address_gets_the_peer_address_of_its_connection() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        found = store.view.nodes.get(node.id)
        assert found is not None
        assert found.status.addr == "10.0.0.9"
        await agent.close()


async def test_a_node_that_is_not_a_swarm_member_is_refused_a_session() -> None:
    async with leading(make_store(a_node())) as dispatcher:
        agent = await FakeAgent(dispatcher, "stranger").connect()

    assert isinstance(agent.error, NotFound)


async def test_the_first_node_is_not_reported_as_removed_before_its_swarm_is_stored() -> None:
    async with leading(make_store()) as dispatcher:
        agent = await FakeAgent(dispatcher, "first").connect()

    assert isinstance(agent.error, Unavailable)


async def test_an_unknown_message_from_a_newer_version_does_not_end_the_session() -> None:
    node = a_node()

    async with leading(make_store(node)) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        agent.say(pb.AgentMessage())
        agent.say(pb.AgentMessage(status_report=pb.StatusReport(sequence=7)))

        await agent.until(lambda: agent.confirmations == [7] or agent.error is not None)

        assert agent.error is None
        await agent.close()


async def test_a_connecting_node_does_not_wake_the_waiters_for_other_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    nodes = [a_node(f"n{number}") for number in range(20)]
    looks: Counter[str] = Counter()

    class Watched(dict[str, Session]):
        def get(self, node_id: str, default: Any = None) -> Any:
            looks[node_id] += 1
            return super().get(node_id, default)

    async with leading(make_store(*nodes)) as dispatcher:
        monkeypatch.setattr(dispatcher.sessions, "_by_node", Watched())
        waiting = [asyncio.create_task(dispatcher.sessions.connected(node.id)) for node in nodes]
        agents = [await FakeAgent(dispatcher, node.id).connect() for node in nodes[1:]]

        assert looks[nodes[0].id] == 1
        agents.append(await FakeAgent(dispatcher, nodes[0].id).connect())
        assert all(await asyncio.gather(*waiting))
        for agent in agents:
            await agent.close()


async def test_a_follower_refuses_sessions() -> None:
    node = a_node()
    async with leading(make_store(node)) as dispatcher:
        pass

    agent = await FakeAgent(dispatcher, node.id).connect()

    assert isinstance(agent.error, NotLeader)


@pytest.mark.parametrize("node_id", ["known", "of which only the new leader knows"])
async def test_a_stale_leader_refuses_sessions_and_sends_no_assignments(node_id: str) -> None:
    async def barrier() -> None:
        raise NotLeader("10.0.0.2:2377")

    async with leading(make_store(a_node(id="known")), barrier=barrier) as dispatcher:
        agent = await FakeAgent(dispatcher, node_id).connect()

    assert isinstance(agent.error, NotLeader)
    assert agent.error.leader_address == "10.0.0.2:2377"
    assert agent.complete_sets == 0


async def test_the_end_of_leadership_ends_sessions() -> None:
    node = a_node()
    async with leading(make_store(node)) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

    await agent.until(lambda: agent.error is not None)

    assert isinstance(agent.error, NotLeader)
    await agent.close()


async def test_a_session_is_closed_if_its_agent_disconnects_as_it_begins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = a_node()
    store = make_store(node)
    store.time_slicer = TimeSlicer()
    # The cancellation has to fall into the same slice, however slow the machine is.
    monkeypatch.setattr("swarmlet.store.time_slicer.SHARED_SECONDS", 60.0)

    async with leading(store) as dispatcher:
        await dispatcher.begun()
        begin = dispatcher._begin_session

        def begin_and_go(*of: Any) -> Session:
            dispatcher.store.time_slicer.soon(opening.cancel)
            return begin(*of)

        monkeypatch.setattr(dispatcher, "_begin_session", begin_and_go)
        hello = pb.AgentMessage(hello=pb.Hello())
        opening = asyncio.create_task(dispatcher.open(node.id, "10.0.0.9", hello, _Mailbox()))
        await asyncio.gather(opening, return_exceptions=True)

        assert opening.cancelled()
        assert len(dispatcher.sessions) == 0


async def test_a_node_that_is_removed_while_its_session_begins_gets_not_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = a_node()
    async with leading(store := make_store(node)) as dispatcher:
        register = dispatcher._liveness.register

        async def register_and_remove(*of: Any) -> None:
            await register(*of)
            await store.update(lambda transaction: transaction.delete(pb.Node, node.id))
            await asyncio.sleep(0.01)

        monkeypatch.setattr(dispatcher._liveness, "register", register_and_remove)
        agent = await FakeAgent(dispatcher, node.id).connect()
        await agent.close()

    assert isinstance(agent.error, NotFound)


async def test_a_session_gets_one_complete_set_of_assignments_and_then_only_changes() -> None:
    node = a_node()
    service = a_service()
    first = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=node.id)
    elsewhere = a_task(service, slot=2, state=pb.TASK_STATE_ASSIGNED, node_id="other")
    too_early = a_task(service, slot=3, state=pb.TASK_STATE_PENDING)
    later = a_task(service, slot=4, state=pb.TASK_STATE_ASSIGNED, node_id=node.id)
    store = make_store(node, service, first, elsewhere, too_early)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        assert set(agent.tasks) == {first.id}

        await store.update(lambda tx: tx.create(later))
        await agent.until(lambda: set(agent.tasks) == {first.id, later.id})
        await store.update(lambda tx: tx.delete(pb.Task, first.id))
        await agent.until(lambda: set(agent.tasks) == {later.id})

        assert agent.complete_sets == 1
        assert agent.versions == sorted(agent.versions)
        await agent.close()


async def test_desired_states_are_sent_to_the_agent_but_its_own_reports_are_not_echoed() -> None:
    node = a_node()
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=node.id)
    store = make_store(node, service, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        agent.report(task.id, pb.TASK_STATE_RUNNING)
        await agent.until(lambda: agent.confirmations == [1])
        versions_before = len(agent.versions)
        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await agent.until(lambda: agent.desired(task.id) == pb.TASK_STATE_SHUTDOWN)

        assert len(agent.versions) == versions_before + 1
        await agent.close()


async def test_secrets_are_sent_with_the_first_task_that_needs_them_and_removed_with_the_last() -> None:
    node = a_node()
    secret = a_secret()
    service = a_service()
    service.spec.task_template.container_spec.secrets.add(secret_id=secret.id)
    tasks = [a_task(service, slot=i, state=pb.TASK_STATE_ASSIGNED, node_id=node.id) for i in (1, 2)]
    idle = a_node("idle")
    store = make_store(node, idle, secret, a_secret("other"), service, *tasks)

    async with leading(store) as dispatcher:
        without_task = await FakeAgent(dispatcher, idle.id).connect()
        assert not without_task.secrets
        await without_task.close()
        agent = await FakeAgent(dispatcher, node.id).connect()
        assert set(agent.secrets) == {secret.id}

        await change_task(store, tasks[0].id, state=pb.TASK_STATE_FAILED)
        await store.update(lambda tx: tx.delete(pb.Task, tasks[0].id))
        await agent.until(lambda: set(agent.tasks) == {tasks[1].id})
        assert set(agent.secrets) == {secret.id}
        await store.update(lambda tx: tx.delete(pb.Task, tasks[1].id))
        await agent.until(lambda: not agent.tasks)

        assert not agent.secrets
        await agent.close()


@pytest.mark.integration
async def test_data_above_the_message_size_limit_is_sent_in_parts_before_its_tasks() -> None:
    node = a_node()
    service = a_service()
    container = service.spec.task_template.container_spec
    held: list[pb.Secret | pb.Config] = [
        *(a_config(f"c{i}", bytes(1_000_000)) for i in range(20)),
        a_secret(),
    ]
    for each in held:
        if isinstance(each, pb.Config):
            container.configs.add(config_id=each.id)
        else:
            container.secrets.add(secret_id=each.id)
    store = make_store(node, *held, service, a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=node.id))

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()

        assert [len(part.configs) for part in agent.parts] == [16, 4]
        assert set(agent.secrets) == {held[-1].id}
        assert len(agent.tasks) == 1
        await agent.close()


async def test_a_second_hello_of_a_node_replaces_the_first_session() -> None:
    node = a_node()
    async with leading(make_store(node)) as dispatcher:
        first = await FakeAgent(dispatcher, node.id).connect()
        second = await FakeAgent(dispatcher, node.id).connect()

        await first.until(lambda: first.error is not None)
        assert isinstance(first.error, Unavailable)
        assert second.error is None
        await first.close()
        await second.close()


async def test_heartbeats_are_answered() -> None:
    node = a_node()
    async with leading(make_store(node)) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect(heartbeat_seconds=0.01)

        await agent.until(lambda: agent.heartbeat_acks >= 2)
        await agent.close()


async def test_a_task_status_never_moves_back_to_an_earlier_state() -> None:
    node = a_node()
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_STARTING, node_id=node.id)
    store = make_store(node, service, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        for sequence, state in enumerate(
            (pb.TASK_STATE_PREPARING, pb.TASK_STATE_FAILED, pb.TASK_STATE_RUNNING), start=1
        ):
            agent.report(task.id, state, sequence)
            await agent.until(lambda sequence=sequence: sequence in agent.confirmations)  # type: ignore[misc]

        found = store.view.tasks.get(task.id)
        assert found is not None
        assert found.status.state == pb.TASK_STATE_FAILED
        await agent.close()


async def test_statuses_of_another_nodes_task_are_dropped() -> None:
    node, other = a_node("a"), a_node("b")
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_STARTING, node_id=other.id)
    store = make_store(node, other, service, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        agent.report(task.id, pb.TASK_STATE_FAILED)
        await agent.until(lambda: agent.confirmations == [1])

        found = store.view.tasks.get(task.id)
        assert found is not None
        assert found.status.state == pb.TASK_STATE_STARTING

        owner = await FakeAgent(dispatcher, other.id).connect()
        owner.report(task.id, pb.TASK_STATE_FAILED)
        await owner.until(lambda: owner.confirmations == [1])
        assert store.view.tasks.get(task.id).status.state == pb.TASK_STATE_FAILED
        await owner.close()
        await agent.close()


async def test_a_failure_of_a_task_that_was_told_to_stop_is_stored_as_shutdown() -> None:
    node = a_node()
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_RUNNING, desired=pb.TASK_STATE_SHUTDOWN, node_id=node.id)
    store = make_store(node, service, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        agent.report(task.id, pb.TASK_STATE_FAILED)
        await agent.until(lambda: agent.confirmations == [1])

        found = store.view.tasks.get(task.id)
        assert found is not None
        assert found.status.state == pb.TASK_STATE_SHUTDOWN
        await agent.close()


async def test_a_report_is_confirmed_only_once_it_is_committed() -> None:
    node = a_node()
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_STARTING, node_id=node.id)
    store = make_store(node, service, task)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        proposer = _Failing(store)
        store.attach(proposer)
        agent.report(task.id, pb.TASK_STATE_RUNNING)
        await agent.until(lambda: agent.confirmations == [1])

        found = store.view.tasks.get(task.id)
        assert proposer.failures_left == 0
        assert found is not None
        assert found.status.state == pb.TASK_STATE_RUNNING
        await agent.close()


async def test_removing_a_node_ends_its_session_with_not_found() -> None:
    node = a_node()
    store = make_store(node)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await store.update(lambda tx: tx.delete(pb.Node, node.id))
        await agent.until(lambda: agent.error is not None)

        assert isinstance(agent.error, NotFound)
        await agent.close()


async def test_waiting_for_a_node_ends_if_it_is_removed_during_a_watch_overflow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = a_node(state=pb.NODE_STATE_DOWN)
    store = make_store(node)

    async with leading(store) as dispatcher:
        waiting = asyncio.create_task(dispatcher.sessions.connected(node.id, is_patient=True))
        await asyncio.sleep(0)
        monkeypatch.setattr(watch, "QUEUE_CHANGES_MAX", 0)
        await store.update(lambda tx: tx.delete(pb.Node, node.id))

        assert not await asyncio.wait_for(waiting, 5)


async def test_assignments_of_a_hundred_tasks_are_batched_into_few_messages() -> None:
    node = a_node()
    service = a_published_service()
    store = make_store(node, service)
    tasks = [a_task(service, slot=i, state=pb.TASK_STATE_ASSIGNED, node_id=node.id) for i in range(1, 101)]

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await store.batch([lambda tx, task=task: tx.create(task) for task in tasks])  # type: ignore[misc]
        await agent.until(lambda: len(agent.tasks) == 100)
        for sequence, task in enumerate(tasks, start=1):
            agent.report(task.id, pb.TASK_STATE_RUNNING, sequence, address="10.9.0.1")
        await agent.until(lambda: len(agent.endpoint_states(service.id)) == 100)

        assert len(agent.versions) < 30
        await agent.close()


class _Failing:
    """Refuses the first proposals."""

    def __init__(self, store: object) -> None:
        self._store = store
        self.failures_left = 2

    async def propose(self, data: bytes) -> object:
        if self.failures_left:
            self.failures_left -= 1
            raise Unavailable("no majority")
        return self._store.apply(self._store.applied_index + 1, data)  # type: ignore[attr-defined]


@pytest.fixture(autouse=True)
def _few_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.manager.dispatcher.statuses.RETRY_SECONDS", 0.01)


async def test_a_busy_agent_gets_all_missed_changes_in_one_message() -> None:
    serving, busy = a_node("serving"), a_node("busy")
    service = a_published_service()
    tasks = [a_serving_task(service, serving.id, slot=slot) for slot in range(1, 10)]
    store = make_store(serving, busy, service, *tasks)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, busy.id, confirms=False).connect()
        agent.confirm()
        known = len(agent.versions)
        for number, task in enumerate(tasks, 1):
            await change_task(store, task.id, state=pb.TASK_STATE_FAILED)
            await agent.until(lambda due=known + min(number, DELTAS_AHEAD_MAX): len(agent.versions) == due)
        assert len(agent.endpoint_states(service.id)) == len(tasks) - DELTAS_AHEAD_MAX

        agent.confirm()

        await agent.until(lambda: not agent.endpoint_states(service.id))
        assert len(agent.versions) == known + DELTAS_AHEAD_MAX + 1
        await agent.close()


@pytest.mark.integration
async def test_an_agent_that_never_acknowledges_assignments_still_receives_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarmlet.manager.dispatcher.session.DELTAS_AHEAD_SECONDS", 0.05)
    serving, stuck = a_node("serving"), a_node("stuck")
    service = a_published_service()
    tasks = [a_serving_task(service, serving.id, slot=slot) for slot in range(1, 10)]
    store = make_store(serving, stuck, service, *tasks)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, stuck.id, confirms=False).connect()
        for task in tasks:
            await change_task(store, task.id, state=pb.TASK_STATE_FAILED)
            await agent.until(lambda gone=task.id: gone not in agent.endpoint_states(service.id))
        await agent.close()
