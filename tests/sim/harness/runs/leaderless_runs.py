"""Crashes tasks while their nodes have no leader: the managers are off, or the network is divided.

`invariants` checks what must never be restarted, or run beside what. This adds that other tasks do return.
"""

import asyncio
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

ROUNDS = 2
RESTARTED = ("web", "global", "pinned", "unpinned")
"""The services whose tasks return without a leader."""
RESTART_SECONDS = 7.0
"""The time without a leader, and then some for a start."""
ENDLESS = ("job", "migration")


def leaderless_schedule(seed: int) -> Schedule:
    rng = random.Random(f"leaderless {seed}")
    managers, workers = rng.choice([(1, 1), (1, 2), (3, 0), (3, 1)])
    world = {
        "managers": managers,
        "workers": workers,
        "delay_seconds": rng.choice([0.001, 0.02]),
        "heartbeat_seconds": 0.25,
        "election_seconds": 1.0,
    }
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    steps, at = [], 1.0
    for _ in range(ROUNDS):
        seconds = rng.choice([rng.uniform(2, 10), rng.uniform(10, 50)])
        steps += _outage(rng, names, at, seconds)
        for _ in range(rng.randint(3, 12)):
            # Most faults are near the beginning and the end of an outage.
            offset = rng.choice([rng.uniform(-1, 4), rng.uniform(0, seconds), seconds + rng.uniform(-6, 1)])
            args = {"name": rng.choice(names), "pick": rng.randrange(100), "code": rng.choice([0, 1, 1, 137])}
            steps.append(Step(max(0.0, at + offset), "end_task", args))
        if rng.random() < 0.4:
            act = rng.choice(["crash", "crash", "lose_power"])
            args = {"name": rng.choice(names), "seconds": rng.uniform(0.5, 3)}
            steps.append(Step(at + rng.uniform(0, seconds), act, args))
        at += seconds + rng.uniform(2, 15)
    return Schedule("leaderless", seed, at, world, tuple(sorted(steps, key=lambda step: step.at)))


def _outage(rng: random.Random, names: list[str], at: float, seconds: float) -> Iterator[Step]:
    act = rng.choice(["lose_power", "crash", "pause", "cut_off", "divide"])
    if act in ("cut_off", "divide"):
        others = names if act == "cut_off" else [rng.choice(names)]
        yield Step(at, act, {"name": rng.choice(names), "seconds": seconds, "others": others})
        return
    managers = [name for name in names if name.startswith("m")]
    for name in rng.sample(managers, len(managers) // 2 + 1):
        yield Step(at, act, {"name": name, "seconds": seconds})


def _workload() -> Iterator[pb.ServiceSpec]:
    yield a_spec("web", 4, port=0)
    yield a_spec("slow", 2, image="slow:1", port=0, restart_seconds=3.0)
    yield a_spec("global", is_global=True)
    yield a_spec("pinned", volume="pinned", is_pinned=True, single_writer=True)
    yield a_spec("unpinned", volume="unpinned")
    yield a_spec("writer", volume="writer", single_writer=True)
    yield a_spec("job", image=LONG_JOB, runs_to_end=True)
    yield a_spec("migration", condition=pb.RESTART_CONDITION_ON_FAILURE)


async def play_leaderless(schedule: Schedule) -> ClusterWorld:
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
    ids = {
        spec.name: await stage.begin_service(spec, must_complete=spec.name == "migration")
        for spec in _workload()
    }
    await asyncio.sleep(10.0)
    began = world.time()
    async with asyncio.TaskGroup() as crashes:
        for step in schedule.steps:
            await asyncio.sleep(max(0.0, began + step.at - world.time()))
            if step.act == "end_task":
                crashes.create_task(_end_task(world, **step.args))
            else:
                make_fault(world, step)
    await asyncio.sleep(max(0.0, began + schedule.seconds - world.time()))
    world.heal()
    for name in ENDLESS:
        await stage.remove(ids[name])
    for difference in await stage.differences_at_rest():
        world.invariants.violation(difference)


async def _end_task(world: ClusterWorld, name: str, pick: int, code: int) -> None:
    """Ends one of the host's tasks, and checks that it starts again if the host stays without a leader."""
    host = world.hosts[name]
    daemon, running = host.daemon, host.engine.running_task_ids()
    if not running:
        return
    task = host.engine.known[running[pick % len(running)]]
    starts = host.engine.starts.count(task.id)
    noted = next((other for other in host.journal.load() if other.id == task.id), pb.Task())
    # A writer that has only just started may not know of its pin yet.
    is_settled = noted.status.state == noted.desired_state == pb.TASK_STATE_RUNNING and (
        task.service_name != "pinned" or noted.HasField("restart_permit")
    )
    world.invariants.note(f"{task.name} exits with {code} on {name}")
    host.engine.end_task(task.id, code)
    if daemon is None or daemon.agent is None or not is_settled or task.service_name not in RESTARTED:
        return
    cut_off_since = daemon.agent.cut_off_since
    for _ in range(int(RESTART_SECONDS * 10)):
        is_awake = host.daemon is daemon and not daemon.process.is_paused
        if cut_off_since is None or daemon.agent.cut_off_since != cut_off_since or not is_awake:
            return
        await asyncio.sleep(0.1)
    if host.engine.starts.count(task.id) == starts:
        world.invariants.violation(f"{task.name} was not restarted on {name}, which has no leader")
