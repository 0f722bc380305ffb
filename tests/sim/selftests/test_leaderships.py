"""The checker reports two leaders of one term, and a deposed leader that does not step down."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest

from swarmlet.raft.core import Core
from swarmlet.raft.syncwatch import SyncWatch
from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.cluster_hosts import SimManager
from tests.sim.harness.world.cluster_world import ClusterWorld


def violations_after(act: Callable[[ClusterWorld, SimManager], Awaitable[None]]) -> list[str]:
    """What the judge of a new cluster says of `act`, which is given the leader too."""

    async def play() -> list[str]:
        world = ClusterWorld("two leaders")
        try:
            await world.form()
            leader = world.leader()
            assert leader is not None
            await act(world, leader)
            return world.invariants.violations
        finally:
            world.close()

    return run_virtually(play)


def lead_for_a_moment(core: Core, term: int) -> None:
    """What a manager would do that counts votes which it did not get."""
    assert core.term == term
    core._lead()
    core._become_follower(term, None)


def test_a_second_leader_in_one_term_is_reported_however_briefly_it_leads() -> None:
    async def usurp(world: ClusterWorld, leader: SimManager) -> None:
        other = next(manager for manager in world.managers() if manager is not leader)

        async def lead() -> None:
            lead_for_a_moment(other.raft.core, leader.raft.term)

        await world.in_process(other.address, lead)

    (violation,) = violations_after(usurp)

    assert "both led term" in violation


def test_a_second_leader_of_a_term_is_reported_in_the_raft_only_simulation() -> None:
    async def play() -> list[str]:
        world = World(random.Random(1))
        world.found()
        for name in world.founders:
            world.start(name)
        assert await world.until(lambda: world.leader() is not None, 10)
        # The others have yet to hear of the term.
        await asyncio.sleep(1.0)
        leader = world.leader()
        assert leader is not None
        other = next(manager for manager in world.alive() if manager is not leader)
        lead_for_a_moment(other.node.core, leader.node.term)
        return world.violations

    (violation,) = run_virtually(play)

    assert "both led term" in violation


def test_a_leader_that_keeps_leading_while_its_disk_hangs_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SyncWatch, "sync_begins", lambda watch: None)

    async def hang(world: ClusterWorld, leader: SimManager) -> None:
        world.slow_disk(leader.address, 1e6)
        await asyncio.sleep(20.0)

    (violation,) = violations_after(hang)

    assert "still leads term" in violation
