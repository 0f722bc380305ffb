"""A service finds its volume on a node that has very many others."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import Copy

CREATE = (
    "service create --no-resolve-image --update-monitor 1s --name db --mount source=data,target=/data ok:1"
)


@story(on_workers, {"count": 10_000, "width": 40, "fits": True}, {"count": 3000, "width": 200, "fits": False})
async def test_a_service_starts_on_its_own_volume_among_many_leftover_volumes(operator):
    case, engine = operator.case, operator.world.hosts["w2"].engine
    engine.volumes = {f"pr-{number:0{case['width']}}": Copy() for number in range(case["count"])}
    engine.volumes["data"] = Copy(b"rows")
    engine.changed()
    await asyncio.sleep(2)

    await operator.run(CREATE)

    inventory = operator.world.invariants.truth.view.nodes.get("w2").description.volumes
    assert [task.node_id for task in operator.running()] == ["w2"]
    assert "data" in inventory.names
    assert inventory.is_complete == case["fits"]


@story(on_workers)
async def test_volumes_stay_listed_until_a_restarted_daemon_has_reported_them_again(operator):
    engine = operator.world.hosts["w2"].engine
    engine.volumes["data"] = Copy(b"rows")
    engine.changed()
    await asyncio.sleep(2)
    unlisted = await engine.describe()
    unlisted.ClearField("volumes")
    unlisted.engine.runtime = "docker"

    engine.describe = lambda: asyncio.sleep(0, unlisted)
    operator.world.crash("w2")
    operator.world.start("w2")
    await asyncio.sleep(5)

    assert (await operator.run("volume ls -q")).stdout == "data\n"
