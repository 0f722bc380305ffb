"""Series of bad releases with default settings, mixed with harmless changes and leader failovers."""

import asyncio
import random
import tempfile
from pathlib import Path

from tests.sim.harness.checks.containment_invariants import ContainmentChecker
from tests.sim.harness.operators.member_operator import MemberOperator, operating
from tests.sim.harness.runs.cluster_runs import make_fault
from tests.sim.harness.runs.schedule import Schedule, Step

SECONDS = 100.0
BAD_IMAGES = ("early", "early", "crash", "badstart", "reject")
_UPDATE = "service update -d --no-resolve-image"


def bad_release_schedule(seed: int) -> Schedule:
    rng = random.Random(f"bad releases {seed}")
    action = rng.choice(["", "--update-failure-action rollback"])
    create = f"service create -d --no-resolve-image --name web --replicas 3 --secret key {action} ok:0"
    steps, at = [Step(0.0, "start", {"line": create})], 0.0
    while (at := at + rng.expovariate(rng.choice([0.1, 0.5, 2]))) < SECONDS:
        number = len(steps)
        if rng.random() < 0.15:
            fault = {"name": "leader", "seconds": rng.uniform(1, 8)}
            steps.append(Step(at, rng.choice(["crash", "pause", "lose_power"]), fault))
            continue
        lines = {
            f"{_UPDATE} --image {rng.choice(BAD_IMAGES)}:{number} web": 6,
            f"service scale -d web={rng.randint(2, 5)}": 2,
            f"{_UPDATE} --label-add note={number} web": 1,
            f"{_UPDATE} --constraint-add node.hostname!=gone{number} web": 1,
            f"{_UPDATE} web": 1,
            "secret update -d key FILE": 0.5,
            f"{_UPDATE} --image ok:{number} web": 0.5,
        }
        steps.append(Step(at, "command", {"line": rng.choices(list(lines), list(lines.values()))[0]}))
    return Schedule("bad-releases", seed, SECONDS, {"managers": 3, "workers": 0}, tuple(steps))


async def play_bad_releases(schedule: Schedule) -> MemberOperator:
    with tempfile.TemporaryDirectory() as directory:
        async with operating(Path(directory), schedule.seed, **schedule.world) as operator:
            if schedule.steps and schedule.steps[0].act == "start":
                await _play_steps(operator, *schedule.steps)
    return operator


async def _play_steps(operator: MemberOperator, start: Step, *steps: Step) -> None:
    world = operator.world
    await operator.run("secret create key FILE")
    await operator.run(**start.args)
    await operator.until_at_rest()
    checker = ContainmentChecker(BAD_IMAGES, world.invariants.truth.view, world.invariants.violation)
    began = world.time()
    with world.invariants.truth.watching(checker.hear):
        for step in steps:
            await asyncio.sleep(max(0.0, began + step.at - world.time()))
            if step.act == "command":
                await operator.run(**step.args)
            else:
                make_fault(world, step)
        await asyncio.sleep(20.0)
        await operator.recover()
        await operator.run(f"{_UPDATE} --image ok:last web")
        await operator.until_at_rest()
