"""Placement by measured memory, on three workers that have 700 MiB for tasks. An image's tag is its size."""

import asyncio
import sys
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour

MIB = 1 << 20
CREATE = "service create --no-resolve-image --name"
UPDATE = "service update --no-resolve-image"
SPREAD = {"w0": 1, "w1": 1, "w2": 1}
NO_ROOM = "not enough free memory on 2 nodes"


@asynccontextmanager
async def swarm(_name, directory, *, flags=""):
    """`overfull` collects the nodes whose tasks have ever taken all the memory."""
    async with operating(directory, managers=3, workers=3) as operator:
        operator.flags, operator.overfull = flags, set()

        def behaviour(task):
            size = int(task.spec.container_spec.image.partition(":")[2]) * MIB
            return Behaviour(start_seconds=1.0, stop_seconds=1.0, memory_bytes=size)

        async def watch():
            while True:
                for name in SPREAD:
                    if not (await operator.world.hosts[name].engine.measure_memory()).available_bytes:
                        operator.overfull.add(name)
                await asyncio.sleep(0.25)

        for host in operator.world.hosts.values():
            host.engine.behaviour, host.engine.memory_bytes = behaviour, 700 * MIB
        for name in operator.world.manager_names:
            await operator.run(f"node update --availability pause {name}")
        watching = asyncio.create_task(watch())
        try:
            yield operator
            assert operator.world.invariants.violations == []
        finally:
            watching.cancel()
            sys.stdout.write("\n".join(operator.story))


async def run(operator, line):
    """Runs a command that must succeed, and lets the nodes measure its result."""
    result = await operator.run(line)
    assert result.status == 0, result.stderr
    await asyncio.sleep(6)


def view(operator):
    return operator.world.leader().store.view


def placed(operator, name="shop"):
    running = view(operator).tasks.find("state", pb.TASK_STATE_RUNNING)
    wanted = (task for task in running if task.desired_state == pb.TASK_STATE_RUNNING)
    return Counter(task.node_id for task in wanted if task.service_name == name)


def waiting(operator):
    return [task.status.err for task in view(operator).tasks.find("state", pb.TASK_STATE_PENDING)]


def resize(operator, node, mib):
    engine = operator.world.hosts[node].engine
    for task in filter(None, map(engine.task, engine.starts)):
        task.behaviour = replace(task.behaviour, memory_bytes=mib * MIB)


@story(swarm)
async def test_a_node_with_free_memory_is_preferred_to_one_with_fewer_tasks(operator):
    await run(operator, f"{CREATE} tiny --replicas 4 --constraint node.id!=w0 ok:1")
    await run(operator, f"{CREATE} db --constraint node.id==w0 ok:450")

    await run(operator, f"{CREATE} shop ok:350")

    assert not operator.overfull


@story(swarm)
async def test_a_replacement_task_waits_for_free_memory_across_leader_changes(operator):
    world = operator.world
    await run(operator, f"{CREATE} shop --replicas 3 ok:420")

    world.crash("w2", power=True)
    await asyncio.sleep(40)
    assert NO_ROOM in waiting(operator)[0]

    world.crash(world.leader().address)
    await asyncio.sleep(30)
    world.crash("w1")
    world.start("w1")
    await asyncio.sleep(30)
    assert NO_ROOM in waiting(operator)[0]

    world.start("w2")
    await asyncio.sleep(30)
    assert (placed(operator), operator.overfull) == (SPREAD, set())


@story(swarm)
async def test_a_waiting_replica_starts_when_another_service_shrinks(operator):
    await run(operator, f"{CREATE} cache --constraint node.id==w2 ok:500")
    await run(operator, f"{CREATE} shop --replicas 2 ok:420")
    await run(operator, "service scale --detach shop=4")
    assert len(waiting(operator)) == 2
    assert "--reserve-memory" in operator.problems()[0].advice

    resize(operator, "w2", 100)
    await asyncio.sleep(20)

    assert (placed(operator), operator.overfull) == (SPREAD, set())


@story(swarm, {"flags": "--replicas 1"}, {"flags": "--replicas 3 --reserve-memory 100M"})
async def test_a_sole_replica_and_one_whose_reservation_fits_never_wait_for_memory(operator):
    await run(operator, f"{CREATE} shop {operator.flags} ok:420")
    before = placed(operator)
    await run(operator, f"{CREATE} cache --mode global ok:400")

    operator.world.crash(min(before), power=True)
    await asyncio.sleep(40)

    assert placed(operator).total() == before.total()


@story(
    swarm,
    {"flags": "--replicas 3 --update-order start-first"},
    {"flags": "--replicas 3 --update-order start-first --update-parallelism 0"},
    {"flags": "--replicas 3 --update-parallelism 2"},
    {"flags": "--mode global --update-order start-first"},
    {"flags": "--replicas 3 --pin-volumes --mount src=data{{.Task.Slot}},dst=/data"},
)
async def test_an_update_without_memory_for_two_tasks_uses_stop_first(operator):
    await run(operator, f"{CREATE} shop {operator.flags} ok:420")

    await run(operator, f"{UPDATE} --image ok:421 shop")

    assert (placed(operator), operator.overfull) == (SPREAD, set())


@story(swarm)
async def test_a_single_replica_is_updated_start_first_on_a_node_with_enough_memory(operator):
    await run(operator, f"{CREATE} shop --update-order start-first ok:420")

    await run(operator, f"{UPDATE} --image ok:421 shop")

    assert not any(task.takes_place_of for task in view(operator).tasks)
    assert not operator.overfull


@story(swarm)
async def test_a_drain_empties_its_node_without_overfilling_another(operator):
    await run(operator, f"{CREATE} shop --replicas 3 ok:420")

    await run(operator, "node update --availability drain w2")
    await asyncio.sleep(10)

    assert NO_ROOM in waiting(operator)[0]
    assert (placed(operator), operator.overfull) == ({"w0": 1, "w1": 1}, set())


@story(swarm)
async def test_a_rebalance_moves_no_task_to_a_node_without_enough_memory(operator):
    await run(operator, f"{CREATE} cache --constraint node.id==w2 ok:550")
    await run(operator, f"{CREATE} shop --replicas 2 ok:250")
    await run(operator, "service scale shop=4")

    result = await operator.run("service rebalance shop")

    assert "not enough free memory" in result.stderr
    assert (placed(operator), operator.overfull) == ({"w0": 2, "w1": 2}, set())


@story(swarm)
async def test_a_node_low_on_memory_is_listed_but_its_changing_usage_is_not_stored(operator):
    await run(operator, f"{CREATE} shop --constraint node.id==w0 ok:650")
    await asyncio.sleep(40)
    (problem,) = operator.view_model().problems
    assert problem.title == "The memory of w0 is nearly full"
    assert "shop.1 (650 MiB)" in problem.reason
    before = operator.world.leader().store.applied_index

    for mib in (690, 620, 300, 640) * 5:
        resize(operator, "w0", mib)
        await asyncio.sleep(7)
    assert operator.world.leader().store.applied_index == before

    resize(operator, "w0", 300)
    await asyncio.sleep(70)
    assert not operator.view_model().problems
