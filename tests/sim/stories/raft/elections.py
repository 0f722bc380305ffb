"""Waits for a simulated Raft group to elect or replace its leader."""

from tests.sim.harness.raft.raft_world import Manager, World


async def elected(world: World, seconds: float = 10.0) -> Manager:
    assert await world.until(lambda: world.leader() is not None, seconds)
    leader = world.leader()
    assert leader is not None
    return leader


async def replaced_within(world: World, leader: Manager, seconds: float) -> bool:
    return await world.until(lambda: world.leader() not in (None, leader), seconds)
