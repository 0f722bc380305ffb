"""The order in which a node starts the tasks that it takes over from a lost one."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story


@story(on_workers)
async def test_services_without_a_replica_start_before_additional_replicas(operator):
    world, engine = operator.world, operator.world.hosts["w2"].engine
    create = "service create -d --no-resolve-image --network net"
    await operator.run("network create -d overlay net")
    await operator.run("node update --availability pause w2")
    for number in range(6):
        await operator.run(f"{create} --name double{number} --replicas 2 ok:1")
    await asyncio.sleep(5)
    await operator.run("node update --availability pause w1")
    await operator.run(f"{create} --name many --replicas 6 ok:1")
    for number in range(7):
        await operator.run(f"{create} --name single{number} ok:1")
    await asyncio.sleep(10)
    await operator.run("node update --availability active w2")

    world.crash("w0", power=True)
    await asyncio.sleep(30)

    names = [engine.known[task_id].service_name for task_id in engine.starts]
    assert len(names) == 19
    assert set(names[:8]) == {"many", *(f"single{number}" for number in range(7))}
