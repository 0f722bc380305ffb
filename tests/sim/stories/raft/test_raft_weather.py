"""Raft on slow disks and bad links: it keeps or finds a leader, and fails over as quickly as ever."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest

from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.runs.raft_degraded_runs import writes_succeed
from tests.sim.harness.world.clock import run_virtually
from tests.sim.stories.raft.elections import elected, replaced_within

SEEDS = range(3)


def play(story: Callable[[World], Awaitable[None]], size: int = 3) -> None:
    """Plays the story with several seeds. The managers have started, but have no leader yet."""

    async def main(seed: int) -> None:
        world = World(random.Random(seed), size=size)
        world.found()
        for name in world.founders:
            world.start(name)
        await story(world)
        assert not world.violations

    for seed in SEEDS:
        run_virtually(lambda seed=seed: main(seed))  # type: ignore[misc]


def fall_silent(world: World, name: str, seconds: float) -> None:
    """Its connections stay open, as after a loss of power."""
    for other in set(world.names) - {name}:
        world.stall(name, other, seconds)
        world.stall(other, name, seconds)


@pytest.mark.parametrize("sync_seconds", [0.7, 2.0])
def test_a_leader_stays_when_all_disks_become_slow(sync_seconds: float) -> None:
    async def story(world: World) -> None:
        leader = await elected(world)
        term = leader.node.term

        world.slow_disks(world.names, sync_seconds)

        for _ in range(4):
            assert await writes_succeed(world, 9 * sync_seconds)
            await asyncio.sleep(world.rng.uniform(0, 25))
        assert [manager.node.term for manager in world.alive()] == [term] * 3
        assert leader.node.reachable() == set(world.names)
        for manager in world.alive():
            assert [disk.node_id for disk in manager.node.conditions().slow_disks] == world.names

    play(story)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("sync_seconds", [0.7, 2.0])
def test_managers_with_slow_disks_elect_a_leader_and_its_successor(sync_seconds: float, size: int) -> None:
    async def story(world: World) -> None:
        world.slow_disks(world.names, sync_seconds)
        leader = await elected(world, 2 + 8 * sync_seconds)

        world.crash(leader.name)

        assert await replaced_within(world, leader, 2 + 8 * sync_seconds)
        assert await writes_succeed(world, 9 * sync_seconds)

    play(story, size)


def test_nothing_is_acknowledged_during_a_sync_but_reads_are_answered() -> None:
    async def story(world: World) -> None:
        leader = await elected(world)
        world.slow_disks(world.names, 8.0)
        world.submit(leader.name, b"slow")
        await asyncio.sleep(1.0)

        async with asyncio.timeout(1.0):
            await leader.node.barrier()

        assert await world.until(lambda: b"slow" in world.acknowledged, 9.0)
        assert sum(world.disks[name].entries[-1][0].endswith(b"slow") for name in world.names) >= 2

    play(story)


def test_a_leader_partitioned_during_a_disk_sync_confirms_no_read_and_steps_down() -> None:
    async def story(world: World) -> None:
        leader = await elected(world)
        world.slow_disks(world.names, 8.0)
        world.submit(leader.name, b"slow")
        await asyncio.sleep(0.5)

        fall_silent(world, leader.name, 60.0)
        world.read(leader.name)

        assert await world.until(lambda: not leader.node.is_leader, 1.5)
        assert not world.reads

    play(story)


def test_a_leader_hands_over_if_only_its_own_disk_hangs() -> None:
    async def story(world: World) -> None:
        leader = await elected(world)

        world.hang_disk(leader.name, 60.0)
        world.submit(leader.name, b"held up")

        assert await replaced_within(world, leader, 1.3)
        assert not leader.node.is_leader
        assert await writes_succeed(world, 1.0)

    play(story)


def test_a_follower_whose_disk_hangs_counts_as_unreachable_in_the_end() -> None:
    async def story(world: World) -> None:
        leader = await elected(world)
        hanging = next(name for name in world.names if name != leader.name)

        world.hang_disk(hanging, 60.0)

        assert await writes_succeed(world, 1.0)
        assert await world.until(lambda: hanging not in leader.node.reachable(), 12.0)

    play(story)


@pytest.mark.parametrize("loss", [0.05, 0.2])
def test_the_leader_stays_stable_on_slow_and_lossy_links(loss: float) -> None:
    async def story(world: World) -> None:
        world.slow_links(0.25, loss)
        await asyncio.sleep(30.0)
        terms = len(world.leaders)

        for _ in range(4):
            assert await writes_succeed(world, 30.0)
            await asyncio.sleep(20.0)

        assert len(world.leaders) == terms

    play(story)


def test_a_killed_leader_is_replaced_at_once_although_timeouts_have_grown() -> None:
    async def story(world: World) -> None:
        await elected(world)
        world.slow_links(0.25, 0.2)
        await asyncio.sleep(30.0)
        world.slow_links(0.0)
        await asyncio.sleep(8.0)
        leader = await elected(world)
        assert all(manager.node.conditions().timeout_seconds > 3 for manager in world.alive())

        world.crash(leader.name)

        assert await replaced_within(world, leader, 0.7)

    play(story)


def test_single_outages_do_not_slow_the_next_failover_and_are_reported() -> None:
    async def story(world: World) -> None:
        silent = []
        for _ in range(3):
            leader = await elected(world)
            await asyncio.sleep(5.0)
            silent.append(leader.name)

            fall_silent(world, leader.name, 3.0)

            assert await replaced_within(world, leader, 1.1)
        await asyncio.sleep(5.0)
        assert all(manager.node.conditions().silent_leader_ids == silent for manager in world.alive())

    play(story)


def test_handovers_and_killed_leaders_are_not_reported_as_missed_heartbeats() -> None:
    async def story(world: World) -> None:
        first = await elected(world)
        await world.hand_over(next(name for name in world.names if name != first.name))
        await asyncio.sleep(1.0)
        second = await elected(world)
        world.crash(second.name)
        await asyncio.sleep(3.0)

        assert len(world.leaders) == 3
        assert not any(manager.node.conditions().silent_leader_ids for manager in world.alive())

    play(story)


def test_a_leader_is_not_replaced_for_delays_during_its_bulk_transfer() -> None:
    async def story(world: World) -> None:
        leader = await elected(world)

        with leader.node.bulk_transfer():
            await asyncio.sleep(0.2)
            fall_silent(world, leader.name, 2.5)
            assert not await world.until(lambda: not leader.node.is_leader, 5.0)

        await asyncio.sleep(0.2)
        fall_silent(world, leader.name, 2.5)
        assert await replaced_within(world, leader, 1.1)

    play(story)
