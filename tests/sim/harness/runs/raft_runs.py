"""Random schedules of Raft alone: faults and client requests, followed by healing and the final checks."""

import asyncio
import random
from collections.abc import Callable, Iterator
from typing import Any

from swarmlet.raft.state import RaftSettings
from tests.sim.harness.raft.raft_final_checks import check, settle
from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.runs.schedule import Schedule, Step

SECONDS = 14.0


def raft_schedule(seed: int) -> Schedule:
    rng = random.Random(seed)
    size, spare = rng.choice([3, 3, 5]), rng.choice([0, 0, 1, 2])
    names = _names(size + spare)
    disk_seconds = rng.choice([[0.0], [0.002], [0.02], [0.0, 0.002, 0.2]])
    world = _world(rng, size, spare, {name: rng.choice(disk_seconds) for name in names})
    world["delay_seconds"] = rng.choice([0.005, 0.02, 0.1])
    steps = [*_faults(rng, names), *_failing_syncs(rng, names, rng.choice([0.0, 0.1, 0.5]))]
    if spare:
        steps += _membership(rng, names)
    return _sorted("raft", seed, world, [*steps, *_clients(rng, names)])


def weak_power_schedule(seed: int) -> Schedule:
    """One fast disk among slow ones in a rack: most crashes come while something is being written."""
    rng = random.Random(seed)
    names = _names(3)
    world = _world(rng, 3, 0, {name: 0.2 if number else 0.0 for number, name in enumerate(names)})
    world["delay_seconds"] = 0.002
    steps = [*_faults(rng, names), *_failing_syncs(rng, names, 0.8), *_clients(rng, names)]
    return _sorted("weak-power", seed, world, steps)


def _names(count: int) -> list[str]:
    return [f"n{i}" for i in range(count)]


def _sorted(kind: str, seed: int, world: dict[str, Any], steps: list[Step]) -> Schedule:
    return Schedule(kind, seed, SECONDS, world, tuple(sorted(steps, key=lambda step: step.at)))


def _world(rng: random.Random, size: int, spare: int, sync_seconds: dict[str, float]) -> dict[str, Any]:
    return {
        "size": size,
        "spare": spare,
        "snapshot_entries": rng.choice([10, 40, 10_000]),
        "snapshot_chunk_bytes": rng.choice([50, 300, 256 << 10]),
        "slow_follower_entries": rng.choice([0, 3, 500]),
        "sync_seconds": sync_seconds,
    }


# ---- what goes wrong


def _moments(rng: random.Random, rate: float) -> Iterator[float]:
    at = rng.expovariate(rate) if rate else SECONDS
    while at < SECONDS:
        yield at
        at += rng.expovariate(rate)


def _faults(rng: random.Random, names: list[str]) -> Iterator[Step]:
    for at in _moments(rng, 1.0):
        yield Step(at, *_fault(rng, names))


def _fault(rng: random.Random, names: list[str]) -> tuple[str, dict[str, Any]]:
    a, b = rng.sample(names, 2)
    kind = rng.random()
    if kind < 0.22:
        return "lose_power", {"names": rng.choice([[a], [a], [a], names])}
    if kind < 0.36:
        return "break", {"a": a, "b": b}
    if kind < 0.5:
        return "separate", {"a": a, "b": b, "seconds": rng.uniform(0.6, 4.0)}
    if kind < 0.7:
        return "stall", {"a": a, "b": b, "seconds": rng.uniform(0.1, 3.0)}
    if kind < 0.8:
        return "isolate", {"name": a, "seconds": rng.uniform(0.6, 4.0)}
    if kind < 0.9:
        return "pause", {"name": a, "seconds": rng.uniform(0.1, 2.0)}
    if kind < 0.95:
        return "slow_disk", {
            "name": a,
            "seconds": rng.uniform(0.5, 4.0),
            "sync_seconds": rng.choice([0.1, 0.6]),
        }
    kept = rng.random() < 0.5
    return "fail_disk", {"name": a, "seconds": rng.uniform(0.2, 2.0), "kept": kept}


def _failing_syncs(rng: random.Random, names: list[str], rate: float) -> Iterator[Step]:
    for at in _moments(rng, rate):
        name = rng.choice(names)
        # Often all in a rack: what is on one disk only is then on none.
        lost = rng.choice([[name], [name], names])
        yield Step(at, "fail_sync", {"name": name, "lost": lost, "written": rng.random() < 0.5})


def _membership(rng: random.Random, names: list[str]) -> Iterator[Step]:
    """Managers that join and leave, and leaders that hand over."""
    at = 0.0
    while (at := at + rng.uniform(0.3, 3.0)) < SECONDS:
        act = rng.choices(["hand_over", "let_go", "let_in"], [30, 35, 35])[0]
        yield Step(at, act, {"name": rng.choice(names)})


def _clients(rng: random.Random, names: list[str]) -> Iterator[Step]:
    at, number = 0.0, 0
    while at < SECONDS:
        name = rng.choice(names)
        retries = [rng.choice([0, 0, 0, 5]) for _ in range(rng.choice([1, 1, 3, 12]))]
        yield Step(at, "write", {"name": name, "first": number, "retries": retries})
        number += len(retries)
        yield Step(at, "read", {"name": rng.choice(names)})
        at += rng.uniform(0.005, 0.15)


# ---- playing


async def play_raft(schedule: Schedule) -> World:
    """Plays a schedule of kind "raft" or "weak-power"; what it violated is in the world's list."""
    options = schedule.world
    world = World(
        random.Random(f"noise {schedule.seed}"),
        size=options["size"],
        spare=options["spare"],
        settings=RaftSettings(
            snapshot_entries=options["snapshot_entries"],
            snapshot_chunk_bytes=options["snapshot_chunk_bytes"],
            slow_follower_entries=options["slow_follower_entries"],
        ),
    )
    world.delay_seconds = options["delay_seconds"]
    world.sync_seconds = {name: options["sync_seconds"][name] for name in world.names}
    world.found()
    for name in world.founders:
        world.start(name)
    await world.until(lambda: world.leader() is not None, 10)
    began = world.time()
    for step in schedule.steps:
        await asyncio.sleep(max(0.0, began + step.at - world.time()))
        _ACTS[step.act](world, step.args)
        world.observe()
    await asyncio.sleep(max(0.0, began + schedule.seconds - world.time()))
    await settle(world)
    check(world)
    world.lasted_seconds = world.time() - began
    return world


def _lose_power(world: World, args: dict[str, Any]) -> None:
    for name in args["names"]:
        world.lose_power(name)


def _separate(world: World, args: dict[str, Any]) -> None:
    a, b = args["a"], args["b"]
    if {a, b} <= {*world.names}:
        world.separate(a, b)
        world._later(args["seconds"], world.reconnect, a, b)


def _isolate(world: World, args: dict[str, Any]) -> None:
    for other in world.names:
        if other != args["name"]:
            _separate(world, {"a": args["name"], "b": other, "seconds": args["seconds"]})


def _slow_disk(world: World, args: dict[str, Any]) -> None:
    name = args["name"]
    if name in world.sync_seconds:
        before, world.sync_seconds[name] = world.sync_seconds[name], args["sync_seconds"]
        world._later(args["seconds"], world.sync_seconds.__setitem__, name, min(before, args["sync_seconds"]))


def _remove_member(world: World, args: dict[str, Any]) -> None:
    if args["name"] in world.managers:
        world.spawn(world.remove(args["name"]))


def _add_member(world: World, args: dict[str, Any]) -> None:
    name = args["name"]
    if name in world.disks and name not in world.managers and not world.disks[name].entries:
        world.spawn(world.join(name))


def _write(world: World, args: dict[str, Any]) -> None:
    for number, retries in enumerate(args["retries"]):
        world.submit(args["name"], b"%d" % (args["first"] + number), retries=retries)


def _between(act: Callable[..., None], *names: str) -> Callable[[World, dict[str, Any]], None]:
    """Wraps an action on two managers so that it is skipped if either does not exist."""

    def between(world: World, args: dict[str, Any]) -> None:
        if {args["a"], args["b"]} <= {*world.names}:
            act(world, args["a"], args["b"], *(args[name] for name in names))

    return between


_ACTS: dict[str, Callable[[World, dict[str, Any]], None]] = {
    "lose_power": _lose_power,
    "break": _between(World.break_connection),
    "separate": _separate,
    "stall": _between(World.stall, "seconds"),
    "isolate": _isolate,
    "pause": lambda world, args: world.pause(args["name"], args["seconds"]),
    "slow_disk": _slow_disk,
    "fail_disk": lambda world, args: world.fail_disk(args["name"], args["seconds"], kept=args["kept"]),
    "fail_sync": lambda world, args: world.fail_sync(args["name"], args["lost"], written=args["written"]),
    "hand_over": lambda world, args: world.spawn(world.hand_over(args["name"])),
    "let_go": _remove_member,
    "let_in": _add_member,
    "write": _write,
    "read": lambda world, args: world.read(args["name"]),
}


async def raft_run(seed: int) -> World:
    return await play_raft(raft_schedule(seed))


async def weak_power_run(seed: int) -> World:
    return await play_raft(weak_power_schedule(seed))
