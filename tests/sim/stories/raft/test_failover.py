"""What can make one failover much longer than the others: a log that is still replayed, and split votes."""

import asyncio
import random

import pytest

from swarmlet.api import pb
from swarmlet.raft.state import LEADER
from swarmlet.store.store import Transaction
from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.raft.scripted import Group, led_by_a
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.clock import run_virtually
from tests.sim.stories.raft.elections import elected, replaced_within

LONG_LOG_ENTRIES = 8_000
"""A round applies 256 of them."""


@story(sync_seconds=0.0, delay_seconds=0.001)
async def test_a_restarted_manager_replays_little_of_a_long_history(stage: Scenario) -> None:
    world, leader, name = stage.world, stage.world.leader(), stage.followers()[0]

    def relabel(transaction: Transaction) -> None:
        with transaction.edit(transaction.get(pb.Node, name)) as node:
            node.spec.labels["version"] = str(node.version.index)

    async def write() -> None:
        for _ in range(1_600):
            await leader.store.update(relabel)

    await world.in_process(leader.address, write)
    world.crash(name)
    world.start(name)
    await stage.until(lambda: world.hosts[name].daemon.manager is not None)

    core = world.hosts[name].daemon.manager.raft.core
    assert core.last_index > 1_600
    assert core.last_index - core._snapshot_index < 1_000


def restart_with_a_long_log(group: Group, names: str) -> None:
    """Leaves these managers with a log to replay, and the group without its leader."""
    for number in range(LONG_LOG_ENTRIES):
        group.propose("a", b"%d" % number)
    # The checks of each round take long with so many entries, and `violations` compares the outcome.
    group.note_applied = lambda *_: None
    group.talk("abc", rounds=20)
    assert group.core("c").applied_index > LONG_LOG_ENTRIES
    for name in names:
        group.crash(name)
        group.start(name)
    group.crash("a")


def test_a_new_leader_still_replaying_its_log_hands_over_to_an_up_to_date_manager() -> None:
    with led_by_a("abc") as group:
        restart_with_a_long_log(group, "b")

        group.elect("b", "c")
        group.talk("bc", rounds=4)

        assert group.core("b").applied_index < LONG_LOG_ENTRIES
        assert group.core("c").leads
        assert group.violations() == []


def test_a_new_leader_stays_if_the_others_replay_their_logs_too() -> None:
    with led_by_a("abc") as group:
        restart_with_a_long_log(group, "bc")

        group.elect("b", "c")
        term = group.core("b").term
        group.talk("bc", rounds=4)

        assert (group.core("b").state, group.core("b").term) == (LEADER, term)


@pytest.mark.parametrize("sync_seconds", [0.002, 0.02])
def test_two_followers_do_not_split_their_votes(sync_seconds: float) -> None:
    async def terms_of_an_election(seed: int) -> int:
        world = World(random.Random(seed))
        world.found()
        for name in world.founders:
            world.start(name)
        world.slow_disks(world.names, sync_seconds)
        leader = await elected(world)
        await asyncio.sleep(0.6)
        term = leader.node.term

        world.crash(leader.name)

        assert await replaced_within(world, leader, 5.0)
        return world.leader().node.term - term

    repeated = [seed for seed in range(100) if run_virtually(lambda s=seed: terms_of_an_election(s)) > 1]

    assert repeated == []
