"""Agents that reconnect: a new leader does not resend the assignments that they still have."""

from swarmlet.api import pb
from swarmlet.store.store import Store
from tests.builders import a_node, make_store
from tests.unit.manager.dispatcher.fakes import (
    FakeAgent,
    a_published_service,
    a_service_on,
    a_serving_task,
    an_attached_task,
    an_overlay,
    change_task,
    leading,
)

HERE, THERE = a_node("here"), a_node("there")
FRONT = an_overlay()
INTERNAL = a_service_on(FRONT, name="internal")
ON_FRONT = an_attached_task(INTERNAL, HERE.id, FRONT)
PUBLISHED = a_published_service()
SERVING = a_serving_task(PUBLISHED, THERE.id)


def _a_store() -> Store:
    return make_store(HERE, THERE, FRONT, INTERNAL, ON_FRONT, PUBLISHED, SERVING)


async def _told_before(store: Store) -> FakeAgent:
    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, HERE.id).connect(runtime="docker")
        await agent.until(lambda: HERE.id in agent.nodes)
        await agent.close()
    return agent


async def test_a_new_leader_does_not_resend_published_services_that_an_agent_has() -> None:
    store = _a_store()
    before = await _told_before(store)
    assert before.services.keys() == {PUBLISHED.id, INTERNAL.id}

    async with leading(store) as dispatcher:
        agent = FakeAgent(dispatcher, HERE.id).remember(before)
        await agent.connect(runtime="docker")

        assert agent.services_received == 1
        assert agent.services == before.services
        assert agent.nodes == before.nodes

        await change_task(store, SERVING.id, desired=pb.TASK_STATE_SHUTDOWN)
        await agent.until(
            lambda: agent.endpoint_states(PUBLISHED.id)[SERVING.id] == pb.ENDPOINT_STATE_DRAINING
        )
        await agent.close()


async def test_an_agent_that_missed_a_change_is_sent_all_services_again() -> None:
    store = _a_store()
    before = await _told_before(store)
    await change_task(store, SERVING.id, state=pb.TASK_STATE_FAILED)

    async with leading(store) as dispatcher:
        agent = FakeAgent(dispatcher, HERE.id).remember(before)
        await agent.connect(runtime="docker")

        assert agent.services_received == 2
        assert not agent.endpoint_states(PUBLISHED.id)
        assert agent.nodes == before.nodes
        await agent.close()


async def test_a_returning_agent_drops_the_services_of_networks_that_it_has_left() -> None:
    store = _a_store()
    before = await _told_before(store)
    await change_task(store, ON_FRONT.id, state=pb.TASK_STATE_FAILED)

    async with leading(store) as dispatcher:
        agent = FakeAgent(dispatcher, HERE.id).remember(before)
        await agent.connect(runtime="docker")

        assert agent.services.keys() == {PUBLISHED.id}
        await agent.close()
