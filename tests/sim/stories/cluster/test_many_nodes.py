"""A cluster of hundreds of nodes whose managers come and go."""

import asyncio
import os

from swarmlet.api import pb
from swarmlet.manager.dispatcher.liveness import RETURN_SECONDS
from swarmlet.manager.heartbeats import HEARTBEAT_SECONDS, MISSED_PERIODS
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec

NODES = int(os.environ.get("SWARMLET_SIM_NODES", "100"))
"""Of which three are managers. `tools/search.sh` takes 300."""
REPLICAS = 10
GRACE_SECONDS = MISSED_PERIODS * HEARTBEAT_SECONDS + RETURN_SECONDS * NODES


@story(workers=NODES - 3)
async def test_manager_restarts_mark_no_worker_down_and_move_no_task(stage: Scenario) -> None:
    service_id = await stage.create(
        a_spec("web", REPLICAS, port=80, parallelism=5, constraints=("node.role==worker",))
    )
    with stage.world.invariants.truth.watching() as watcher:
        await stage.update(service_id, image="ok:2")
        for choose in (stage.leader, lambda: stage.followers()[0]):
            gone = choose()
            stage.world.crash(gone)
            await stage.until(lambda: stage.world.leader() is not None)
            await asyncio.sleep(0.5)
            stage.world.start(gone)
        await stage.until_updated(service_id)
        # Until a new leader would have called everybody down that it has not heard.
        await asyncio.sleep(GRACE_SECONDS)
        nodes = [change.new for change in await watcher.next() if isinstance(change.new, pb.Node)]

    down = {node.id for node in nodes if node.status.state == pb.NODE_STATE_DOWN}
    assert down <= set(stage.world.manager_names)
    assert len(stage.tasks(service_id)) == 2 * REPLICAS
