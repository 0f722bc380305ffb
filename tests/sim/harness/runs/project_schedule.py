"""What an operator does with a project's database, and what fails meanwhile: made from a seed.

`project_operator` carries it out. Steps and faults are ordered as in `operator_schedule`.
"""

import random
from typing import Any

from tests.sim.harness.runs.operator_schedule import Command, a_fault, weighted
from tests.sim.harness.runs.schedule import Schedule, Step

COMMANDS = 6
_HELD = [
    {"mount": "data"},
    {"mount": ""},
    {"mount": "./site", "has_files": True},
    {"mount": "./site"},
    {"mount": "/srv/db"},
]
"""Places whose tasks wait for a node that is lost. From the others they fail over, as under Docker."""
_NOT_HELD = [{"mount": "/srv/db", "by_stack": True}, {"mount": "data", "by_stack": True}, {"by_stack": True}]
_LINES = [
    "service restart WAIT DB",
    "service rollback WAIT DB",
    "service update WAIT --no-resolve-image --image db:3 DB",
    "secret update WAIT shop_password FILE",
    "node reboot HERE",
    "node upgrade HERE",
]


def project_schedule(seed: int) -> Schedule:
    rng = random.Random(f"project {seed}")
    fault_rate = rng.choice([0.0, 0.0, 0.3])
    managers = 3 if fault_rate else 1
    world = {"managers": managers, "workers": 2, "heartbeat_seconds": 0.5, "election_seconds": 1.5}
    names = [*(f"m{i}" for i in range(managers)), "w0", "w1"]
    place = rng.choice(_HELD if fault_rate else _HELD + _NOT_HELD)
    has_backup = place.get("mount") == "data" and rng.random() < 0.7
    steps: list[Command] = [("start", {**place, "has_backup": has_backup})]
    for _ in range(COMMANDS):
        while rng.random() < fault_rate:
            steps.append(a_fault(rng, names))
        steps.append(_command(rng, has_backup=has_backup))
    numbered = tuple(Step(float(number), act, args) for number, (act, args) in enumerate(steps))
    return Schedule("project", seed, float(len(steps)), world, numbered)


def _command(rng: random.Random, *, has_backup: bool) -> Command:
    act = weighted(rng, {"up_with": 8, "command": 4, "drain": 1, "remove_node": 2, "backup": 3 * has_backup})
    match act:
        case "up_with":
            flags = ["--remove-orphans"] * (rng.random() < 0.5) + ["--allow-data-loss"] * (rng.random() < 0.1)
            return act, {"flags": flags, **_checkout(rng)}
        case "command":
            return act, {"line": rng.choice(_LINES)}
        case "remove_node":
            return act, {"moves_first": rng.random() < 0.6}
    return act, {}


def _checkout(rng: random.Random) -> dict[str, Any]:
    """How somebody's checkout differs from the one that was deployed last."""
    choices: dict[str, tuple[float, list[Any]]] = {
        "image": (0.6, ["db:1", "db:2"]),
        "name": (0.35, ["db", "postgres"]),
        "has_files": (0.4, [False, True]),
        "mount": (0.2, ["data", "other", "./site", ""]),
        "order": (0.15, ["stop-first", "start-first"]),
    }
    return {key: rng.choice(values) for key, (share, values) in choices.items() if rng.random() < share}
