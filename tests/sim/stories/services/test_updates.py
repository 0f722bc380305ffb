"""Updates and rollbacks while users do other things, and what they are told of them."""

from __future__ import annotations

import asyncio

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story

CREATE = "service create -d --no-resolve-image --name web"
UPDATE = "service update -d --no-resolve-image"


def state_of(operator):
    return operator.services()[0].update_status.state


@story(on_workers, {"first": "by a user"}, {"first": "automatic"})
async def test_a_rollback_that_is_rolling_out_is_not_undone_by_asking_again(operator):
    await operator.run(f"{CREATE} --replicas 3 --rollback-delay 20s --update-monitor 30s ok:1")
    await operator.until_at_rest()
    if operator.case["first"] == "automatic":
        await operator.run(f"{UPDATE} --update-failure-action rollback --image late:2 web")
    else:
        await operator.run("service update --no-resolve-image --image ok:2 web")
        await operator.run("service rollback -d web")
    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_ROLLBACK_STARTED, 60)
    await asyncio.sleep(5)

    dry = await operator.run("service update --rollback --dry-run --exit-code web")
    again = await operator.run("service rollback web")

    assert again.status == dry.status == 0 and "is being rolled back already" in again.stderr
    assert operator.images() == {"ok:1": 3} and state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED
