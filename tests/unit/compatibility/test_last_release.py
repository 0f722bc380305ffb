"""The fields that only the last release reads are still sent: see `swarmlet.api.last_release`."""

from swarmlet.api import pb
from tests.builders import a_node, make_store
from tests.simulated import SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent
from tests.unit.control.fakes import make_fixture
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading


async def test_an_agent_says_what_it_can(tmp_path):
    manager = FakeManager()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        await manager.until(lambda: bool(manager.hellos))

    assert manager.hellos[0].takes_changes and manager.hellos[0].checks_tasks


async def test_a_leader_says_what_it_can():
    node = a_node()

    async with leading(make_store(node)) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await agent.close()

    assert agent.info.evicts_unhealthy
    assert (await make_fixture().control.get_work(pb.GetWorkRequest(name="stack shop"))).is_supported
