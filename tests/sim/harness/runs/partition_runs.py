"""Checks that partitions, pauses and slow syncs in an unchanged cluster stop no task needlessly.

The check knows only how long each fault lasted and what the engines run, not how the managers decide.
"""

import asyncio
import math
import random
from collections.abc import Iterator

from swarmlet.api import pb
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations, make_fault
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.engine import LONG_JOB
from tests.sim.harness.world.users import a_spec
from tests.sim.harness.world.volumes import VolumeEngine

ROUNDS = 3
CALM_SECONDS = 25.0
"""After a fault, until the stand-ins have gone."""
SURVIVED_SECONDS = {
    "web": 45.0,
    "single": 45.0,
    "job": 20.0,
    "unpinned": 20.0,
    "pinned": math.inf,
    "global": math.inf,
    "once": math.inf,
    "constrained": math.inf,
}
"""By service: the longest fault after which the same tasks must run as before."""


def gap_schedule(seed: int) -> Schedule:
    rng = random.Random(f"gaps {seed}")
    managers, workers = rng.choice([(1, 1), (1, 2), (3, 0), (3, 1), (3, 3)])
    world = {
        "managers": managers,
        "workers": workers,
        "delay_seconds": rng.choice([0.001, 0.02, 0.125]),
        "heartbeat_seconds": 0.25,
        "election_seconds": 1.0,
    }
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    steps, at = [], 0.0
    for _ in range(ROUNDS):
        seconds = math.exp(rng.uniform(math.log(0.5), math.log(120)))
        for _ in range(rng.choice([1, 1, 2])):
            steps += _faults(rng, names, at, seconds)
        at += seconds + CALM_SECONDS
    return Schedule("gaps", seed, at, world, tuple(steps))


def _faults(rng: random.Random, names: list[str], at: float, seconds: float) -> Iterator[Step]:
    act = rng.choices(["cut_off", "cut_one_way", "pause", "crash", "slow_disk"], [4, 1, 3, 1, 2])[0]
    if act == "slow_disk":
        sync_seconds = rng.choice([0.2, 0.7, 2.0, 5.0])
        for name in (name for name in names if name.startswith("m")):
            yield Step(at, act, {"name": name, "seconds": seconds, "sync_seconds": sync_seconds})
        return
    name = rng.choice([*names, "leader"])
    yield Step(at, act, {"name": name, "seconds": seconds, "others": names, "outward": rng.random() < 0.5})


def _workload(last_node: str) -> Iterator[pb.ServiceSpec]:
    yield a_spec("web", 4, port=0)
    yield a_spec("single", port=0)
    yield a_spec("job", image=LONG_JOB, runs_to_end=True)
    yield a_spec("global", is_global=True)
    yield a_spec("once", 2, condition=pb.RESTART_CONDITION_NONE)
    yield a_spec("constrained", constraints=[f"node.hostname=={last_node}"])
    for name in ("pinned", "unpinned"):
        spec = a_spec(name, port=0)
        spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=name, target="/data")
        if name == "pinned":
            spec.task_template.placement.pin_volumes = True
        yield spec


async def play_gaps(schedule: Schedule) -> ClusterWorld:
    world = ClusterWorld(schedule.seed, new_engine=VolumeEngine, **schedule.world)
    with exceptions_are_violations(world):
        try:
            await _play_steps(Scenario(world), schedule)
        finally:
            world.close()
    return world


async def _play_steps(stage: Scenario, schedule: Schedule) -> None:
    world = stage.world
    await stage.begin()
    ids = {spec.name: await stage.begin_service(spec) for spec in _workload(list(world.hosts)[-1])}
    await asyncio.sleep(10.0)
    for at in sorted({step.at for step in schedule.steps}):
        steps = [step for step in schedule.steps if step.at == at]
        seconds = max(step.args["seconds"] for step in steps)
        before = _containers(world)
        for step in steps:
            make_fault(world, step)
        await asyncio.sleep(seconds + CALM_SECONDS)
        after = _containers(world)
        for name, survived_seconds in SURVIVED_SECONDS.items():
            if not before[name]:
                world.invariants.violation(f"{name} does not run")
            elif seconds <= survived_seconds and before[name] != after[name]:
                world.invariants.violation(
                    f"tasks were replaced without need ({name} after {seconds:.1f} s: "
                    f"{before[name]} became {after[name]})"
                )
    await stage.remove(ids["job"])
    for difference in await stage.differences_at_rest():
        world.invariants.violation(difference)


def _containers(world: ClusterWorld) -> dict[str, list[str]]:
    """What the engines run, by service."""
    running: dict[str, list[str]] = {name: [] for name in SURVIVED_SECONDS}
    for host in world.hosts.values():
        for task_id in sorted(host.engine.running_task_ids()):
            running[host.engine.known[task_id].service_name].append(f"{task_id[:5]} on {host.name}")
    return running
