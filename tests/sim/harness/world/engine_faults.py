"""Half-alive engines in a simulated cluster: the faults, and their steps in random schedules."""

import random
from collections.abc import Iterator
from typing import Any

from swarmlet.rules.nodes.disks import FULL, READ_ONLY
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.engine import EVENTS_SECONDS


def engine_faults(rng: random.Random, names: list[str], seconds: float) -> Iterator[Step]:
    """In half of all runs, a few faults of engines. They last long enough for their nodes to go Down."""
    for _ in range(rng.choice([0, 0, 0, 1, 2, 4])):
        act = rng.choice(sorted(ENGINE_FAULTS))
        args: dict[str, Any] = {"name": rng.choice(names), "seconds": rng.uniform(0.5, rng.choice([4, 30]))}
        if act == "kill_engine":
            args["start_seconds"] = rng.uniform(0, args["seconds"])
            args["seconds"] += EVENTS_SECONDS
        elif act == "break_engine_disk":
            args["fault"] = rng.choice([FULL, READ_ONLY])
        yield Step(rng.uniform(0, seconds), act, args)


def _silence_engine(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.invariants.note(f"the engine of {name} does not answer")
    engine = world.hosts[name].engine
    engine.fall_silent()
    world.loop.call_later(args["seconds"], engine.recover)


def _kill_engine(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    """The fault's seconds end when the daemon gets events again; the start takes the time before that."""
    world.invariants.note(f"the engine of {name} is killed")
    engine = world.hosts[name].engine
    engine.kill()
    answers_after = args["seconds"] - EVENTS_SECONDS
    world.loop.call_later(answers_after - args["start_seconds"], engine.begin_start)
    world.loop.call_later(answers_after, engine.recover)


def _break_engine_disk(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.invariants.note(f"the engine's disk on {name} is {args['fault']}")
    engine = world.hosts[name].engine
    engine.break_disk(args["fault"])
    world.loop.call_later(args["seconds"], engine.repair_disk)


def _outdate_list(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.invariants.note(f"a task on {name} ends, and stays in its engine's list")
    engine = world.hosts[name].engine
    for task_id in engine.running_task_ids()[:1]:
        engine.end_unlisted(task_id)


ENGINE_FAULTS = {
    "silence_engine": _silence_engine,
    "kill_engine": _kill_engine,
    "break_engine_disk": _break_engine_disk,
    "outdate_list": _outdate_list,
}
