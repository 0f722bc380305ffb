"""Schedules of Raft in lasting bad conditions: slow disks, slow and lossy links, and pauses of all lengths.

Other schedules ask for progress only once everything is healed. These ask for it while disks and links stay
as bad as they are: a leader must emerge, and writes must succeed.
"""

import asyncio
import random
from collections.abc import Iterator
from typing import Any

from swarmlet.api.errors import SwarmletError
from tests.sim.harness.raft.raft_final_checks import check, settle
from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.runs.schedule import Schedule, Step

SECONDS = 40.0
PROGRESS_SECONDS = 90.0
WRITES = 3


def weather_schedule(seed: int) -> Schedule:
    rng = random.Random(f"weather {seed}")
    names = [f"n{i}" for i in range(rng.choice([3, 3, 5]))]
    # Some begin before the first election, at 0.
    steps = [Step(rng.choice([0.0, rng.uniform(0, SECONDS)]), *fault) for fault in _conditions(rng, names)]
    at = 0.0
    while (at := at + rng.expovariate(1 / 8)) < SECONDS:
        act = rng.choice(["pause", "pause", "hang_disk", "lose_power"])
        steps.append(Step(at, act, {"name": rng.choice(names), "seconds": _length(rng, 0.1, 20.0)}))
    at = 0.0
    while (at := at + rng.expovariate(4)) < SECONDS:
        steps.append(Step(at, rng.choice(["write", "read"]), {"name": rng.choice(names)}))
    return Schedule("weather", seed, SECONDS, {"size": len(names)}, tuple(sorted(steps, key=lambda s: s.at)))


def _length(rng: random.Random, shortest: float, longest: float) -> float:
    """Returns a duration of which each order of magnitude is as likely as any other."""
    return float(shortest * (longest / shortest) ** rng.random())


def _conditions(rng: random.Random, names: list[str]) -> Iterator[tuple[str, dict[str, Any]]]:
    if rng.random() < 0.7:
        slow = rng.choice([names, rng.sample(names, rng.randint(1, len(names)))])
        yield "slow_disks", {"names": slow, "sync_seconds": _length(rng, 0.2, 3.0)}
    if rng.random() < 0.6:
        loss = rng.choice([0.0, 0.05, 0.2])
        longest = 0.3 if loss else 2.0
        yield "slow_links", {"round_trip_seconds": _length(rng, 0.03, longest), "loss": loss}


async def play_weather(schedule: Schedule) -> World:
    """Plays a schedule of kind "weather"; what it violated is in the world's list."""
    world = World(random.Random(f"noise {schedule.seed}"), size=schedule.world["size"])
    world.found()
    for name in world.founders:
        world.start(name)
    began = world.time()
    for number, step in enumerate(schedule.steps):
        await asyncio.sleep(max(0.0, began + step.at - world.time()))
        _act(world, step, b"%d" % number)
        world.observe()
    ends = [schedule.seconds, *(step.at + step.args.get("seconds", 0) for step in schedule.steps)]
    await asyncio.sleep(max(0.0, began + max(ends) - world.time()))
    if not await writes_succeed(world, PROGRESS_SECONDS):
        terms = {manager.name: manager.node.term for manager in world.alive()}
        world.violations.append(f"writes did not succeed within {PROGRESS_SECONDS} s; terms: {terms}")
    world.slow_disks(world.names, 0.0)
    world.slow_links(0.0)
    await settle(world)
    check(world)
    world.lasted_seconds = world.time() - began
    return world


def _act(world: World, step: Step, operation: bytes) -> None:
    args = step.args
    match step.act:
        case "slow_disks":
            world.slow_disks(args["names"], args["sync_seconds"])
        case "slow_links":
            world.slow_links(args["round_trip_seconds"], args["loss"])
        case "pause":
            world.pause(args["name"], args["seconds"])
        case "hang_disk":
            world.hang_disk(args["name"], args["seconds"])
        case "lose_power":
            world.lose_power(args["name"])
        case "write":
            world.submit(args["name"], operation, retries=3)
        case "read":
            world.read(args["name"])


async def writes_succeed(world: World, seconds: float) -> bool:
    """Whether a client that repeats them, as commands do, gets several writes through in turn."""
    end = world.time() + seconds
    done = 0
    while done < WRITES and await world.until(lambda: world.leader() is not None, end - world.time()):
        leader = world.leader()
        assert leader is not None
        try:
            await leader.node.propose(b"at %f" % world.time())
            done += 1
        except SwarmletError:
            await asyncio.sleep(0.2)
        if world.time() > end:
            return False
    return done == WRITES
