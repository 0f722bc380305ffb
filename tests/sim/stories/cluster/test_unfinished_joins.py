"""The entry of a join whose host never calls holds no root rotation up for good."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.control.membership.bootstrap import new_node
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.runs.search import without_collection
from tests.sim.harness.world.clock import run_virtually


@pytest.mark.parametrize("loses_leader", [False, True])
@pytest.mark.parametrize("joins_meanwhile", [False, True])
def test_a_root_rotation_removes_only_nodes_whose_join_has_timed_out(tmp_path, loses_leader, joins_meanwhile):
    async def main():
        async with operating(tmp_path, managers=3, workers=1) as operator:
            world, nodes = operator.world, operator.world.invariants.truth.view.nodes

            async def begin_join(name):
                active = pb.NODE_AVAILABILITY_ACTIVE
                entry = new_node(name, pb.NODE_ROLE_WORKER, availability=active, hostname=name, address=name)
                leader = world.leader()
                await world.in_process(
                    leader.address, lambda: leader.store.update(lambda tx: tx.create(entry))
                )

            await begin_join("old")
            world.crash("w0")
            await asyncio.sleep(90.0)
            assert nodes.get("old")
            if not joins_meanwhile:
                await begin_join("recent")

            assert (await operator.run("swarm ca --rotate --detach")).status == 0
            await asyncio.sleep(5.0)
            if joins_meanwhile:
                await begin_join("recent")
            if loses_leader:
                world.crash(world.leader().address)

            await asyncio.sleep(30.0)
            assert not nodes.get("old") and nodes.get("recent")
            assert await world.until(lambda: not nodes.get("recent"), 40.0)
            assert len(nodes) == 4

    with without_collection():
        run_virtually(main)
