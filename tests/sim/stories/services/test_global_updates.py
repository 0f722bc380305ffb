"""Updates of a global service while one of its nodes is paused or drained."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.services.updates import (
    UPDATE,
    WAITING_CREATE,
    WAITING_UPDATE,
    containers,
    run_all,
    start_as,
)
from tests.simulated import Behaviour


def images(operator):
    return sorted(task.spec.container_spec.image for task in containers(operator))


@story(on_workers, {"order": "start-first"}, {"order": "stop-first"})
async def test_pausing_a_node_during_a_global_update_leaves_one_task_on_it(operator):
    start_as(operator, Behaviour(start_seconds=8, stop_seconds=8))
    flags = f"--mode global --constraint node.hostname==w0 --update-order {operator.case['order']}"
    await run_all(operator, f"{WAITING_CREATE} {flags} ok:1", f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(4)

    await run_all(operator, "node update --availability pause w0")
    await asyncio.sleep(60)

    assert images(operator) == ["ok:2"]


@story(on_workers, {"availability": "pause"}, {"availability": "drain"})
async def test_a_canary_is_held_although_the_only_other_node_is_unavailable(operator):
    await run_all(
        operator,
        f"{WAITING_CREATE} --mode global --constraint node.hostname!=w2 --update-canary 1 ok:1",
        f"node update --availability {operator.case['availability']} w1",
        f"{WAITING_UPDATE} --image ok:2 web",
    )

    await run_all(operator, "node update --availability active w1")
    await asyncio.sleep(30)

    assert images(operator) == ["ok:1", "ok:2"]
