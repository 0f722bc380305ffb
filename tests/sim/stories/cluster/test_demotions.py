"""Demotions while a manager is down. A new leader has not heard from any manager yet."""

import asyncio
from contextlib import asynccontextmanager

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.operators.terminal import Terminal
from tests.sim.harness.story import story


@asynccontextmanager
async def one_manager_lost(name, directory, *, managers=3, seconds=5):
    """Yields the world, a terminal and the running managers, the leader first. They must keep a leader."""
    timings = {"heartbeat_seconds": 0.1, "election_seconds": 0.5}
    async with operating(directory, managers=managers, workers=0, **timings) as operator:
        world = operator.world
        leader = world.leader().address
        *others, lost = (name for name in world.manager_names if name != leader)
        world.crash(lost, power=True)
        await asyncio.sleep(seconds)
        yield world, Terminal(world, directory), [leader, *others]
        await asyncio.sleep(15)
        assert world.leader() is not None


@story(one_manager_lost)
async def test_the_forced_demotion_of_the_leader_is_postponed(setting):
    _, terminal, (leader, _) = setting

    result = await terminal.run(leader, ["node", "demote", "--force", leader])

    assert result.status == 0 and "it keeps its vote" in result.stderr


@story(one_manager_lost)
async def test_a_demotion_stays_postponed_when_the_leader_restarts(setting):
    world, terminal, (leader, follower) = setting
    assert (await terminal.run(leader, ["node", "demote", "--force", follower])).status == 0

    world.crash(leader)
    await asyncio.sleep(3)
    world.start(leader)


@story(one_manager_lost, managers=4)
async def test_demoting_two_managers_in_one_command_is_refused_for_loss_of_quorum(setting):
    _, terminal, (leader, staying, other) = setting

    result = await terminal.run(staying, ["node", "demote", leader, other])

    assert result.status == 1 and "loss of quorum" in result.stderr


@story(one_manager_lost, seconds=0)
async def test_a_demotion_is_refused_if_a_manager_has_only_just_failed(setting):
    _, terminal, (leader, follower) = setting

    result = await terminal.run(leader, ["node", "demote", follower])

    assert result.status == 1 and "loss of quorum" in result.stderr


@story(one_manager_lost, managers=5)
async def test_no_running_manager_is_shown_as_unreachable_after_an_election(setting):
    world, terminal, running = setting
    unreachable = set()

    def note(change):
        node = change.current
        if isinstance(node, pb.Node) and node.manager_status.reachability == pb.REACHABILITY_UNREACHABLE:
            unreachable.add(node.id)

    with world.invariants.truth.watching(note):
        await terminal.run(running[1], ["node", "demote", running[0]])
        await asyncio.sleep(5)

    assert world.leader().address != running[0] and unreachable.isdisjoint(running)
