"""A second service on a database's volume gets a warning, and its task waits and says why."""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager

from swarmlet.api.taskstate import is_running
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image --pin-volumes --mount source=data,target=/var/lib/postgresql/data"


@asynccontextmanager
async def swarm(_name, directory):
    async with operating(directory, workers=1) as operator:
        assert (await operator.run(f"{CREATE} --name db postgres:17")).status == 0
        yield operator


def running(operator):
    return [task.service_name for task in operator._view.tasks if is_running(task)]


@story(swarm)
async def test_a_second_database_on_a_volume_waits_through_a_move_until_the_first_stops(operator):
    created = await operator.run(f"{CREATE} --name copy postgres:17")
    assert created.status == 0 and "would both write to volume data" in created.stderr
    assert "Warning: still waiting for a node: copy.1: waits for service db" in created.stderr
    assert "converged" not in created.stdout + created.stderr
    (claim,) = operator._view.volume_claims
    (target,) = (node.id for node in operator._view.nodes if node.id != claim.spec.node_id)

    moved = await operator.run(f"volume move data {target}")
    await asyncio.sleep(120)

    assert moved.status == 0, moved.stderr
    assert running(operator) == ["db"]
    for command in ("status", "service ps --no-trunc copy"):
        said = " ".join((await operator.run(command)).stdout.split())
        assert "waits for service db to stop using volume data" in said
    assert (await operator.run(re.search(r"swarmlet (service scale \w+=0)", said)[1])).status == 0
    await asyncio.sleep(10)
    assert running(operator) == ["copy"]
