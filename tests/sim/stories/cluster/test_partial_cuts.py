"""Stories of nodes that cannot reach the leader, but do reach other managers."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.control.serving.quorum_errors import NO_LEADER, lost_seconds
from swarmlet.manager.dispatcher.transports.relay import LINK_SECONDS
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_hosts import manager_on
from tests.sim.harness.world.users import a_spec

SMALL = {"workers": 2, "relay_nodes_min": 100}
"""Otherwise half of all simulated clusters relay the sessions of all nodes."""


def is_down(stage: Scenario, name: str) -> bool:
    return stage.world.invariants.truth.view.nodes.get(name).status.state == pb.NODE_STATE_DOWN


def relay_of(stage: Scenario, name: str) -> str:
    """The manager that relays the node's session; empty if none does."""
    relayed = stage.world.leader()._relayed.sessions
    return next((m for m, sessions in relayed.items() if name in {s.node_id for s in sessions}), "")


def is_direct(stage: Scenario, name: str) -> bool:
    return name in {session.node_id for session in stage.world.leader()._agents.sessions}


async def assert_nothing_moves(stage: Scenario, service_id: str, name: str, seconds: float) -> None:
    before = {task.id for task in stage.tasks(service_id)}
    assert not await stage.world.until(lambda: is_down(stage, name), seconds)
    assert not stage.world.invariants.truth.view.nodes.get(name).status.gaps
    assert {task.id for task in stage.tasks(service_id)} == before


@story(**SMALL)
async def test_a_worker_that_reaches_only_the_followers_is_relayed_until_the_partition_heals(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 5, port=0))

    stage.world.cut_off("w0", [stage.leader()])

    await assert_nothing_moves(stage, service_id, "w0", 60.0)
    assert relay_of(stage, "w0") in stage.followers()
    assert is_direct(stage, "w1")

    stage.world.heal()

    await assert_nothing_moves(stage, service_id, "w0", 35.0 + LINK_SECONDS)
    assert is_direct(stage, "w0")
    assert not stage.world.leader()._relayed.sessions


@story(delay_seconds=0.25, heartbeat_seconds=0.25, election_seconds=1.0, **SMALL)
async def test_a_worker_on_slow_links_switches_to_a_relay_before_it_is_marked_down(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 5))

    stage.world.network.cut(stage.leader(), "w0")
    stage.world.network.cut("w1", stage.leader())

    await assert_nothing_moves(stage, service_id, "w1", 20.0)
    assert relay_of(stage, "w0")
    assert relay_of(stage, "w1")


@story(managers=5, **SMALL)
async def test_a_worker_is_relayed_by_the_one_manager_that_both_it_and_the_leader_reach(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 7))
    useless, *unreachable, last = stage.followers()
    stage.world.cut_off(useless, [stage.leader()])
    await asyncio.sleep(5.0)

    stage.world.cut_off("w0", [stage.leader(), *unreachable])

    await assert_nothing_moves(stage, service_id, "w0", 30.0)
    assert relay_of(stage, "w0") == last


@story(**SMALL)
async def test_a_relayed_worker_takes_part_in_an_update_and_a_drain(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 5, port=0, parallelism=2))
    stage.world.cut_off("w0", [stage.leader()])

    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id)
    assert {task.spec.container_spec.image for task in stage.tasks_on("w0")} == {"ok:2"}

    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_DRAIN)
    await stage.until(lambda: not stage.in_engine("w0"))
    assert not is_down(stage, "w0")


@story(**SMALL)
async def test_a_relayed_worker_answers_the_leaders_calls(stage: Scenario) -> None:
    leader = stage.world.leader()
    stage.world.cut_off("w0", [leader.address])
    await stage.until(lambda: bool(relay_of(stage, "w0")))

    async def ask() -> list[pb.NodeDiskUsage]:
        return [usage async for usage in leader._control.disk_usage(pb.DiskUsageRequest())]

    usages = await stage.world.in_process(leader.address, ask)

    assert {usage.node_id: usage.error for usage in usages} == dict.fromkeys(stage.world.hosts, "")


@story(**SMALL)
async def test_a_relayed_worker_stays_ready_after_the_loss_of_its_relay(stage: Scenario) -> None:
    stage.world.cut_off("w0", [stage.leader()])
    await stage.until(lambda: bool(relay_of(stage, "w0")))
    await asyncio.sleep(5.0)

    stage.world.crash(relay_of(stage, "w0"), power=True)

    assert not await stage.world.until(lambda: is_down(stage, "w0"), 20.0)


@story(managers=5, **SMALL)
async def test_a_relayed_worker_stays_ready_under_a_new_leader_that_it_cannot_reach_either(
    stage: Scenario,
) -> None:
    first, reachable = stage.leader(), stage.followers()[0]
    stage.world.cut_off("w0", [name for name in stage.world.manager_names if name != reachable])
    await stage.until(lambda: bool(relay_of(stage, "w0")))
    core = manager_on(stage.world, reachable).raft.core
    core._campaign = core._postpone_election

    stage.world.crash(first, power=True)

    assert not await stage.world.until(lambda: is_down(stage, "w0"), 20.0)
    await stage.until(lambda: is_down(stage, "w0") or relay_of(stage, "w0") == reachable)
    assert not is_down(stage, "w0")


@story(**SMALL)
async def test_a_worker_that_starts_without_a_link_to_the_leader_becomes_ready(stage: Scenario) -> None:
    stage.world.crash("w0")
    await stage.until(lambda: is_down(stage, "w0"))
    stage.world.cut_off("w0", [stage.leader()])

    stage.world.start("w0")

    await stage.until(lambda: not is_down(stage, "w0"), 8.0)


@story(**SMALL)
async def test_a_relayed_worker_that_dies_is_down_as_quickly_as_a_direct_one(stage: Scenario) -> None:
    stage.world.cut_off("w0", [stage.leader()])
    await stage.until(lambda: bool(relay_of(stage, "w0")))

    stage.world.crash("w0", power=True)

    await stage.until(lambda: is_down(stage, "w0"), 3.5)


@story(**SMALL)
async def test_after_a_short_partition_a_worker_reconnects_directly_to_the_leader(stage: Scenario) -> None:
    stage.world.cut_off("w0", stage.world.manager_names)
    await asyncio.sleep(6.0)

    stage.world.heal()

    await stage.until(lambda: not is_down(stage, "w0") and is_direct(stage, "w0"), 6.0)


@story(**SMALL)
async def test_a_follower_without_a_link_to_the_leader_stays_ready_and_reports_the_partition(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 5))
    leader, (apart, other) = stage.leader(), stage.followers()
    manager = manager_on(stage.world, apart)

    stage.world.cut_off(apart, [leader])

    await assert_nothing_moves(stage, service_id, apart, 30.0)
    began = stage.world.time()
    with pytest.raises(Unavailable) as refusal:
        await stage.world.in_process(apart, lambda: manager.control.list_nodes(pb.ListNodesRequest()))
    assert stage.world.time() - began < 1.0
    assert f"between manager {apart} and the swarm's leader, {leader}" in refusal.value.message
    assert f"still followed by {other}" in refusal.value.message
    assert "quorum" not in refusal.value.message

    stage.world.crash(leader, power=True)
    stage.world.crash(other, power=True)
    await asyncio.sleep(15.0)

    assert manager.no_leader().message.startswith(NO_LEADER)
    assert lost_seconds(manager.raft) > 0


@story(managers=5, **SMALL)
async def test_a_follower_that_reaches_only_one_other_manager_reports_no_lost_quorum(stage: Scenario) -> None:
    apart, _, *rest = stage.followers()
    manager = manager_on(stage.world, apart)

    stage.world.cut_off(apart, [stage.leader(), *rest])
    await asyncio.sleep(20.0)

    assert lost_seconds(manager.raft) == 0
    assert "force-new-cluster" not in manager.no_leader().message
