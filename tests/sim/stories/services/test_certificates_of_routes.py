"""Certificates of routes in whole clusters whose leaders die."""

import asyncio

from swarmlet.store.certificates import certificate_for
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec


@story(workers=1)
async def test_each_certificate_is_ordered_once_regardless_of_when_the_leader_dies(stage: Scenario) -> None:
    view, authority = stage.world.invariants.truth.view, stage.world.authority
    names = [f"shop{number}.example.com" for number in range(12)]

    for number, name in enumerate(names):
        spec = a_spec(f"shop{number}", 0)
        spec.endpoint_spec.routes.add(host=name, target_port=80)
        service_id = await stage.create(spec)
        # A whole order takes a little over two seconds.
        await asyncio.sleep(0.2 * number + 0.1)
        leader = stage.leader()
        stage.world.crash(leader)
        await asyncio.sleep(3.0)
        stage.world.start(leader)
        await stage.until(lambda name=name: (c := certificate_for(view, name)) and c.HasField("issued"))
        # With it goes the router, which simulated nodes cannot run.
        await stage.remove(service_id)

    assert [order.name for order in authority.orders] == names
