"""A node's containers are cut off while its daemon reaches the managers."""

import asyncio
import random

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from tests.sim.clock import run_virtually
from tests.sim.clusterruns import exceptions_are_violations
from tests.sim.clusterworld import ClusterWorld, run_in
from tests.sim.registers import Registers
from tests.sim.users import Promises, User, a_spec

AFFECTED, OTHERS = "w0", ["m0", "m1", "m2"]


def running(world, *names):
    tasks = filter(is_running, world.invariants.truth.view.tasks)
    return {task.id: task.node_id for task in tasks if task.service_name in (names or ["web"])}


def nodes_used_by(world, name):
    tasks = running(world, "web", "everywhere")
    return {tasks[task_id] for task_id in world.hosts[name].daemon.proxy.active}


async def story():
    world = ClusterWorld(1, workers=1, probes_paths=True)
    with exceptions_are_violations(world):
        try:
            await world.form()
            people = world.process("people")
            user = User(world, people, Promises(), random.Random(1), Registers())
            await run_in(people, lambda: act(world, user))
            assert world.invariants.violations == []
        finally:
            world.close()


async def act(world, user):
    # Simulated nodes have no ingress address, so only those with tasks are probed.
    await user.create(a_spec("everywhere", is_global=True, port=8081))
    web = await user.create(a_spec("web", replicas=4, port=8080))
    assert await world.until(lambda: len(running(world)) == 4, 10)
    before = running(world)

    world.overlay_paths.drop(AFFECTED, OTHERS)
    await asyncio.sleep(3)
    assert [nodes_used_by(world, name) for name in (*OTHERS, AFFECTED)] == [*[set(OTHERS)] * 3, {AFFECTED}]

    await asyncio.sleep(20)
    leader = world.leader().address
    world.crash(leader)
    await asyncio.sleep(1)
    world.start(leader)
    await asyncio.sleep(10)
    assert running(world) == before
    assert [nodes_used_by(world, name) for name in OTHERS] == [set(OTHERS)] * 3

    await user.update(web, force=True)
    assert await world.until(lambda: len(running(world).keys() - before.keys()) == 4, 120)
    assert set(running(world).values()) == set(OTHERS)

    world.overlay_paths.allow(AFFECTED, OTHERS)
    await asyncio.sleep(3)
    await user.set_node("m0", availability=pb.NODE_AVAILABILITY_DRAIN)
    assert await world.until(lambda: AFFECTED in running(world).values(), 30)
    await asyncio.sleep(10)
    assert nodes_used_by(world, "m1") == {"m1", "m2", AFFECTED}


def test_the_node_is_avoided_through_a_lost_leader_and_an_update_and_used_again_afterwards():
    run_virtually(story)
