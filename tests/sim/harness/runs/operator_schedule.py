"""What an operator does with a stack, and what fails meanwhile: made from a seed for `operator_runs`.

Steps are carried out one after the other, so their times only give the order. A fault begins `delay`
seconds into the command that follows it.
"""

import random
from collections.abc import Iterator
from typing import Any

from tests.sim.harness.operators.shop import HEALTHY, STARTED
from tests.sim.harness.runs.cluster_schedule import random_fault
from tests.sim.harness.runs.schedule import Schedule, Step

COMMANDS = 7
_QUALITIES = {"good": 6, "slow": 2, "crashing": 1, "failing migration": 1}
_DATA_WEIGHTS = {
    "move": 12,
    "release": 3,
    "claim": 3,
    "run": 4,
    "add_writer": 2,
    "backup": 2,
    "restore": 6,
    "restore_volume": 4,
}
_SETTINGS: dict[str, list[Any]] = {
    "web_needs_db": ["", STARTED, HEALTHY, HEALTHY],
    "worker_needs_web": ["", STARTED, STARTED, HEALTHY],
    "has_migrate": [False, False, True],
    "pre_start_steps": [0, 1, 1, 2],
    "canary": [0, 0, 1],
    "follows": [False, False, True],
    "order": ["stop-first", "start-first"],
    "parallelism": [0, 1, 2],
    "failure_action": ["pause", "rollback"],
    "web_replicas": [1, 2, 3],
}
"""Of `shop.StackFiles`, with the values that they may get."""

type Command = tuple[str, dict[str, Any]]


def operator_schedule(seed: int) -> Schedule:
    rng = random.Random(f"operator {seed}")
    fault_rate = rng.choice([0.0, 0.0, 0.3, 0.6])
    # Heartbeats between managers cost more than all else, and only matter if leaders fail.
    managers, workers = (3, rng.choice([0, 1])) if fault_rate else (1, 2)
    world = {"managers": managers, "workers": workers, "heartbeat_seconds": 0.5, "election_seconds": 1.5}
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    steps: list[Command] = []
    for act, args in _commands(rng, names):
        while steps and rng.random() < fault_rate * 0.7:
            steps.append(a_fault(rng, names))
        # Mostly the operator waits until the swarm is steady.
        steps.append((act, {**args, **({"at_once": True} if steps and rng.random() < 0.2 else {})}))
    numbered = tuple(Step(float(number), act, args) for number, (act, args) in enumerate(steps))
    return Schedule("operator", seed, float(len(steps)), world, numbered)


def _commands(rng: random.Random, names: list[str]) -> Iterator[Command]:
    settings = {name: rng.choice(values) for name, values in _SETTINGS.items()}
    has_volume = rng.random() < 0.4
    yield "deploy", {**settings, "has_volume": has_volume}
    if has_volume:
        yield "backup", {}
    for _ in range(COMMANDS - 1):
        weights = {
            "deploy": 8,
            "rollback": 3,
            "promote": 3 * bool(settings["canary"]),
            "push": 3 * settings["follows"],
            "set_image": 1,
            "rotate": 1.5,
            "scale": 1.5,
            "drain": 1.5,
            "run": 0.5,
        }
        act = weighted(rng, weights | _DATA_WEIGHTS if has_volume else weights)
        args = _arguments(rng, act, names)
        settings.update((name, args[name]) for name in args.keys() & settings.keys())
        yield act, args


def _arguments(rng: random.Random, act: str, names: list[str]) -> dict[str, Any]:
    match act:
        case "deploy":
            return _edits(rng)
        case "rollback":
            return {"service": rng.choice(["web", "web", "web", "worker", "db"])}
        case "push" | "set_image":
            return {"quality": weighted(rng, _QUALITIES)}
        case "scale":
            return {"service": rng.choice(["web", "web", "worker"]), "replicas": rng.randrange(5)}
        case "drain":
            return {"node": rng.choice(names), "seconds": rng.choice([0.0, 1.0, 4.0])}
        case "run":
            return {"service": rng.choice(["db", "db", "web"]), "command": rng.choice([[], ["query"]])}
        case "move":
            return {"node": rng.choice(names), "detach": rng.random() < 0.2}
        case "release":
            return {"loses_node": rng.random() < 0.5}
        case "claim":
            return {"node": rng.choice(names), "force": rng.random() < 0.5}
        case "add_writer":
            return {"by_file": rng.random() < 0.5}
        case "restore_volume":
            return {"node": rng.choice(["", *names])}
        case "restore":
            return {"node": rng.choice(names)}
    return {}


def _edits(rng: random.Random) -> dict[str, Any]:
    edits: dict[str, Any] = {}
    if rng.random() < 0.7:
        edits["app"] = weighted(rng, _QUALITIES)
    if rng.random() < 0.25:
        edits["db"] = weighted(rng, {"good": 2, "slow": 3, "crashing": 1})
    for name, share in (("config", 0.5), ("secret", 0.25), ("detach", 0.1)):
        if rng.random() < share:
            edits[name] = True
    for name in rng.sample(sorted(_SETTINGS), rng.choice([0, 0, 1, 2])):
        edits[name] = rng.choice(_SETTINGS[name])
    return edits


def a_fault(rng: random.Random, names: list[str]) -> Command:
    act, args = random_fault(rng, names)
    while act == "hang_disk":
        act, args = random_fault(rng, names)
    if act in ("crash", "lose_power", "cut_off") and rng.random() < 0.3:
        # Long enough for the node to be Down, and its tasks to move.
        args["seconds"] = rng.uniform(16, 25)
    return act, {**args, "delay": rng.uniform(0, rng.choice([0.2, 2.0, 6.0]))}


def weighted(rng: random.Random, weights: dict[str, float]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]
