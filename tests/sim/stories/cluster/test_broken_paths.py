"""A node's containers are cut off while its daemon reaches the managers."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec

AFFECTED, OTHERS = "w0", ["m0", "m1", "m2"]


def nodes_used_by(stage, name):
    tasks = stage.world.invariants.truth.view.tasks
    return {tasks.get(task_id).node_id for task_id in stage.world.hosts[name].daemon.proxy.active}


@story(workers=1, probes_paths=True)
async def test_a_node_with_a_broken_overlay_is_avoided_until_it_heals_even_by_a_new_leader(stage):
    world = stage.world
    # Simulated nodes have no ingress address, so only those with tasks are probed.
    await stage.create(a_spec("everywhere", is_global=True, port=8081))
    web = await stage.create(a_spec("web", 4, port=8080))
    before = stage.running(web)

    world.overlay_paths.drop(AFFECTED, OTHERS)
    await asyncio.sleep(3)
    assert [nodes_used_by(stage, name) for name in (*OTHERS, AFFECTED)] == [*[set(OTHERS)] * 3, {AFFECTED}]

    await asyncio.sleep(15)
    leader = stage.leader()
    world.crash(leader)
    await asyncio.sleep(1)
    world.start(leader)
    await asyncio.sleep(5)
    assert {task.id for task in stage.running(web)} == {task.id for task in before}
    assert [nodes_used_by(stage, name) for name in OTHERS] == [set(OTHERS)] * 3

    await stage.update(web, image="ok:2")
    await stage.until_updated(web)
    assert {task.node_id for task in stage.running(web)} == set(OTHERS)

    world.overlay_paths.allow(AFFECTED, OTHERS)
    await asyncio.sleep(3)
    await stage.set_node("m0", availability=pb.NODE_AVAILABILITY_DRAIN)
    assert await world.until(lambda: AFFECTED in {task.node_id for task in stage.running(web)}, 30)
    await asyncio.sleep(5)
    assert nodes_used_by(stage, "m1") == {"m1", "m2", AFFECTED}
