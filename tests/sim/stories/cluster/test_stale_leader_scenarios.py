"""Stories of a leader that was replaced and has not noticed yet."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_hosts import manager_on


@story(workers=1)
async def test_a_deposed_leader_rejects_an_update_that_is_a_no_op_only_in_its_stale_state(
    stage: Scenario,
) -> None:
    old, others = stage.leader(), stage.followers()
    before = manager_on(stage.world, old).store.view.nodes.get("w0")
    assert before is not None
    request = pb.UpdateNodeRequest(node_id="w0", version=before.version.index, spec=before.spec)
    stage.world.cut_off(old, others)
    stage.world.pause(old)
    await stage.until(lambda: any(m.raft.is_leader for m in stage.world.managers() if m.address != old))
    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_DRAIN)

    stage.world.resume(old)
    stage.world.reconnect(old, others)
    with pytest.raises(Conflict, match="update out of sequence"):
        await stage.world.in_process(old, lambda: manager_on(stage.world, old).control.update_node(request))
