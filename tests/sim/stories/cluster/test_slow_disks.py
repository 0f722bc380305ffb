"""Whole clusters whose managers all have slow disks: changes take longer, and nothing else happens."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec

SYNC_SECONDS_MAX = 4.0
"""Syncs take a random time up to this."""
SIMILAR_SHARE_MIN = 0.3
"""No sync is then four times as fast as another, which would rightly make the leader hand over."""


def slow_down_disks(stage: Scenario, share_min: float = 0.0) -> None:
    for name in stage.world.manager_names:
        stage.world.slow_disk(name, SYNC_SECONDS_MAX, share_min)


def sessions(stage: Scenario) -> set[object]:
    leader = stage.world.leader()
    return set(leader.dispatcher.sessions) if leader is not None else set()


def down_nodes(stage: Scenario) -> set[str]:
    nodes = stage.world.invariants.truth.view.nodes
    return {node.id for node in nodes if node.status.state == pb.NODE_STATE_DOWN}


@story(workers=2, heartbeat_seconds=0.1, election_seconds=0.5)
async def test_an_update_on_slow_disks_completes_and_no_agent_session_is_lost(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0, parallelism=2))
    # The leader first moves some sessions to relays.
    await asyncio.sleep(10.0)
    before = sessions(stage)

    slow_down_disks(stage, SIMILAR_SHARE_MIN)
    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id, 240.0)

    assert len(before) == 5
    assert sessions(stage) == before


@story(workers=2, heartbeat_seconds=0.1, election_seconds=0.5)
async def test_an_election_on_slow_disks_leaves_the_tasks_of_surviving_nodes_running(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 5))
    killed = stage.leader()
    kept = {task.id for task in stage.running(service_id) if task.node_id != killed}
    slow_down_disks(stage)
    await asyncio.sleep(1.0)

    stage.world.crash(killed)

    assert not await stage.world.until(lambda: bool(down_nodes(stage) - {killed}), 60.0)
    assert len(sessions(stage)) == 4
    assert kept <= {task.id for task in stage.running(service_id)}
    stage.world.start(killed)
