"""A worker whose release is too old for a session. Nobody can stop its tasks, so none starts twice."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

from swarmlet.agent.agent import Agent
from tests.sim.harness.story import story
from tests.sim.stories.services.stopping import CREATE, succeeds, swarm


@asynccontextmanager
async def one_replica(name, directory, **options):
    async with swarm(name, directory, stop_seconds=1.0, managers=3, **options) as operator:
        await succeeds(operator, f"{CREATE} --publish 8080:80 ok:1")
        yield operator


def programs(operator):
    return [task_id for host in operator.world.hosts.values() for task_id in host.engine.running_task_ids()]


@story(
    one_replica,
    {"case": "service update -d --force db"},
    {"case": "service update -d --force --update-order start-first db"},
    {"case": "node update -d --availability drain NODE"},
)
async def test_a_task_on_a_refused_worker_is_replaced_only_after_the_workers_upgrade(operator):
    world, (task,) = operator.world, operator.running()
    describe = Agent._describe

    async def describe_as_old(agent, *arguments):
        await describe(agent, *arguments)
        if agent is world.hosts[task.node_id].daemon.agent:
            agent._description.swarmlet_version = "0.5.0"

    with mock.patch.object(Agent, "_describe", describe_as_old):
        world.crash(task.node_id)
        world.start(task.node_id)
        await asyncio.sleep(5)
        await succeeds(operator, operator.case.replace("NODE", task.node_id))
        await asyncio.sleep(5)
        assert (
            f'"swarmlet node upgrade {task.node_id}"'
            in (await operator.run("service ps --no-trunc db")).stdout
        )
        for manager in world.manager_names:
            await asyncio.sleep(100)
            world.crash(manager)
            world.start(manager)
        await asyncio.sleep(10)

        assert programs(operator) == [task.id]
        world.crash(task.node_id)

    await asyncio.sleep(30)
    assert programs(operator) == [task.id], "its upgrade takes longer than three heartbeats"
    world.start(task.node_id)
    # An update has paused meanwhile, as for any task that finds no node.
    await succeeds(operator, "service update -d db")

    assert await world.until(lambda: len(programs(operator)) == 1 and task.id not in programs(operator), 60)
