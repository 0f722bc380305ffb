"""Random acts and faults against services with a disruption budget. Afterwards, no update may be stuck."""

import asyncio
import random
import tempfile
from pathlib import Path
from typing import Any

from tests.sim.harness.operators.member_operator import (
    HARMLESS_CHANGES,
    STACK,
    MemberOperator,
    member_file,
    operating,
)
from tests.sim.harness.runs.cluster_runs import make_fault
from tests.sim.harness.runs.cluster_schedule import random_fault
from tests.sim.harness.runs.schedule import Schedule, Step

SECONDS = 90.0
_IMAGES = ("ok", "ok", "ok", "slow", "late", "crash", "hang", "reject", "stubborn")


def budget_schedule(seed: int) -> Schedule:
    rng = random.Random(f"budget {seed}")
    managers, workers = rng.choice([(1, 3), (3, 0), (3, 1)])
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    settings = {
        "replicas": rng.choice([[3], [3], [5], [1, 1, 1], [1, 1, 1], [2, 2, 1]]),
        "limit": rng.choice([1, 1, 2]),
        "has_volumes": rng.random() < 0.6,
        "hostname": rng.choice(["", "db{{.Task.Slot}}"]),
        "per_node": 0,
        "monitor": rng.choice(["1s", "4s", "12s"]),
        "parallelism": rng.choice([0, 1, 1, 2]),
        "order": rng.choice(["stop-first", "stop-first", "start-first"]),
        "failure_action": rng.choice(["pause", "rollback", "continue"]),
        "extension": {"update_canary": rng.choice([0, 0, 0, 1])},
    }
    services = [f"{STACK}_{name}" for name in member_file(**settings)["services"]]
    steps, at = [Step(0.0, "start", settings)], 0.0
    while (at := at + rng.expovariate(0.25)) < SECONDS:
        if rng.random() < 0.3:
            steps.append(Step(at, *random_fault(rng, names)))
        else:
            steps.append(Step(at, *_act(rng, len(steps), rng.choice(services), rng.choice(names))))
    world = {"managers": managers, "workers": workers, "delay_seconds": rng.choice([0.001, 0.02, 0.1])}
    return Schedule("budget", seed, SECONDS, world, tuple(steps))


def release_schedule(seed: int) -> Schedule:
    """Releases that crash late in their monitor time, and harmless changes while they roll out."""
    rng = random.Random(f"release {seed}")
    settings = {
        "replicas": [rng.choice([1, 2, 3])],
        "limit": rng.choice([None, None, 2]),
        "has_volumes": rng.random() < 0.3,
        "per_node": 0,
        "monitor": "30s",
        "parallelism": rng.choice([0, 1, 2]),
        "order": rng.choice(["stop-first", "start-first"]),
        "failure_action": rng.choice(["pause", "rollback", "rollback"]),
    }
    managers = rng.choice([1, 1, 3])
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(3 - managers))]
    steps = [Step(0.0, "start", settings), Step(1.0, "deploy", {"image": "late:2"})]
    for _ in range(rng.randint(1, 3)):
        line = f"service update --detach {rng.choice(HARMLESS_CHANGES)} {STACK}_db"
        steps.append(Step(rng.uniform(1, 25), "command", {"line": line}))
    if managers > 1:
        steps.append(Step(rng.uniform(1, 25), *random_fault(rng, names)))
    steps.append(Step(SECONDS, "command", {"line": "service ls"}))
    world = {"managers": managers, "workers": 3 - managers}
    return Schedule("release", seed, SECONDS, world, tuple(sorted(steps, key=lambda step: step.at)))


def _act(rng: random.Random, number: int, service: str, node: str) -> tuple[str, dict[str, Any]]:
    lines = {
        f"node update --availability drain {node}": 3,
        f"node update --availability active {node}": 4,
        "secret update --detach --allow-data-loss key FILE": 2,
        f"service update --detach --force {service}": 1,
        f"service rollback --detach {service}": 2,
        f"service promote --detach {service}": 1,
        f"service scale --detach {service}={rng.randint(1, 4)}": 1,
        "service rebalance": 1,
    }
    act = rng.choices(["deploy", "crash_member", "command"], [3, 1, 9])[0]
    if act == "deploy":
        return act, {"image": f"{rng.choice(_IMAGES)}:{number}"}
    if act == "crash_member":
        return act, {"number": rng.randrange(5)}
    return act, {"line": rng.choices(list(lines), list(lines.values()))[0]}


async def play_budget(schedule: Schedule) -> MemberOperator:
    with tempfile.TemporaryDirectory() as directory:
        async with operating(Path(directory), schedule.seed, **schedule.world) as operator:
            await _play_steps(operator, schedule)
    return operator


async def _play_steps(operator: MemberOperator, schedule: Schedule) -> None:
    if not schedule.steps or schedule.steps[0].act != "start":
        return
    world = operator.world
    await operator.start(**schedule.steps[0].args)
    began = world.time()
    for step in schedule.steps[1:]:
        await asyncio.sleep(max(0.0, began + step.at - world.time()))
        match step.act:
            case "deploy":
                await operator.deploy("--detach", **step.args)
            case "command":
                await operator.run(**step.args)
            case "crash_member":
                operator.crash_member(**step.args)
            case _:
                make_fault(world, step)
    await asyncio.sleep(15.0)
    await operator.recover()
    # Whatever has happened, a good release must reach every replica.
    await operator.deploy("--detach", image="ok:last", extension={})
    await operator.until_at_rest()
