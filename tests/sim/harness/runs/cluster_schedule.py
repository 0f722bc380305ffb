"""Generates the faults and user requests of a cluster from a seed, for `cluster_runs`."""

import random
from collections.abc import Iterator
from typing import Any

from swarmlet.api import pb
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.world.cluster_world import ZONES
from tests.sim.harness.world.engine import BAD_IMAGES, GOOD_IMAGES
from tests.sim.harness.world.engine_faults import engine_faults

SECONDS = 40.0
SERVICES_MAX = 4
USERS = 2
READERS = (2, 3, 4)
"""Users who only use the registers."""
REGISTERS = ("reg-a", "reg-b")
"""No id has a hyphen, so none begins with one of these names."""


def cluster_schedule(seed: int, *, seconds: float = SECONDS) -> Schedule:
    rng = random.Random(f"run {seed}")
    managers, workers = rng.choice([3, 3, 3, 5]), rng.choice([0, 1, 3])
    # The defaults, and what is set between places that are far apart.
    heartbeat, election = rng.choice([(0.1, 0.5), (0.25, 1.0), (0.25, 1.0)])
    world: dict[str, Any] = {
        "managers": managers,
        "workers": workers,
        "delay_seconds": rng.choice([0.001, 0.005, 0.05]),
        "sync_seconds": rng.choice([0.0, 0.002, 0.02]),
        "snapshot_entries": rng.choice([50, 300, 10_000]),
        "heartbeat_seconds": heartbeat,
        "election_seconds": election,
    }
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    steps = list(_faults(rng, names, seconds))
    steps += _slow_disks(random.Random(f"disks {seed}"), names[:managers], seconds)
    drops = list(_dropped_vxlan(random.Random(f"paths {seed}"), names, seconds))
    world["probes_paths"] = bool(drops)
    steps += drops
    steps += _cuts_from_leader(random.Random(f"links {seed}"), names, managers, seconds)
    steps += engine_faults(random.Random(f"engines {seed}"), names, seconds)
    for number in range(USERS):
        steps += _user_steps(random.Random(f"wishes {number} {seed}"), names, number, seconds)
    steps = list(_with_gates(random.Random(f"gates {seed}"), steps, seconds))
    for number in READERS:
        steps += _uses_of_registers(random.Random(f"wishes {number} {seed}"), number, seconds)
    return Schedule("cluster", seed, seconds, world, tuple(sorted(steps, key=lambda step: step.at)))


# ---- wishes


def _user_steps(rng: random.Random, names: list[str], user: int, seconds: float) -> Iterator[Step]:
    mine: list[str] = []
    made = 0
    at = rng.uniform(0, 1)
    while at < seconds:
        if not mine or (len(mine) < SERVICES_MAX and rng.random() < 0.15):
            made += 1
            mine.append(f"s{user}-{made}")
            yield Step(at, "create", {"user": user, **_random_service(rng, mine[-1])})
        else:
            act, args = _user_action(rng, names, mine)
            yield Step(at, act, {"user": user, **args})
        at += rng.expovariate(1 / 2.5)


def _user_action(rng: random.Random, names: list[str], mine: list[str]) -> tuple[str, dict[str, Any]]:
    name = rng.choice(mine)
    wish = rng.random()
    if wish < 0.3:
        kinds = GOOD_IMAGES if rng.random() < 0.8 else BAD_IMAGES
        return "update", {"name": name, "image": f"{rng.choice(kinds)}:{rng.randrange(1000)}"}
    if wish < 0.4:
        return "update", {"name": name, "force": True}
    if wish < 0.65:
        return "update", {"name": name, "replicas": rng.randrange(6)}
    if wish < 0.72:
        mine.remove(name)
        return "remove", {"name": name}
    if wish < 0.92:
        availability = rng.choices(
            [pb.NODE_AVAILABILITY_ACTIVE, pb.NODE_AVAILABILITY_PAUSE, pb.NODE_AVAILABILITY_DRAIN], [3, 1, 2]
        )[0]
        return "set_node", {"name": rng.choice(names), "availability": availability}
    if wish < 0.98 or "w0" not in names:
        return "set_node", {"name": rng.choice(names), "zone": rng.choice(ZONES)}
    return "remove_node", {"name": "w0"}


def _random_service(rng: random.Random, name: str) -> dict[str, Any]:
    """Returns random arguments for `users.a_spec`."""
    cpus = rng.choice([0, 0, 0, 1, 2])
    return {
        "name": name,
        "replicas": rng.choice([1, 2, 3, 6]),
        "image": f"{rng.choice(GOOD_IMAGES)}:0",
        "port": rng.choice([None, 0, 0]),
        "restart_seconds": rng.choice([0.0, 0.5, 5.0]),
        "parallelism": rng.choice([0, 1, 2, 2]),
        "delay_seconds": rng.choice([0.0, 0.0, 0.5, 2.0]),
        "monitor_seconds": rng.choice([0.0, 0.2, 1.0, 5.0]),
        "start_first": rng.random() < 0.4 and not cpus,
        "on_failure": rng.choice(
            [pb.FAILURE_ACTION_PAUSE, pb.FAILURE_ACTION_CONTINUE, pb.FAILURE_ACTION_ROLLBACK]
        ),
        "constraints": rng.choice([[], [], ["node.labels.zone==a"], ["node.labels.zone!=b"]]),
        "is_global": rng.random() < 0.2,
        "condition": rng.choice([pb.RESTART_CONDITION_ANY] * 3 + [pb.RESTART_CONDITION_ON_FAILURE]),
        "attempts": rng.choice([0, 0, 0, 3]),
        "cpus": cpus,
        "runs_to_end": rng.random() < 0.25,
    }


def _with_gates(rng: random.Random, steps: list[Step], seconds: float) -> Iterator[Step]:
    """Gives some of the services canaries and pre_start, and has their users promote and roll back."""
    for step in steps:
        if step.act != "create" or step.args["runs_to_end"] or rng.random() < 0.5:
            yield step
            continue
        gates = {
            "canary": rng.choice([0, 1, 1, 2]),
            "canary_wait_seconds": rng.choice([0.0, 0.0, 3.0]),
            "pre_start_seconds": rng.choice([None, 0.0, 0.5, 2.0]),
        }
        # So that a hold is often reached before the user's next wish.
        brisk = {"replicas": 3, "monitor_seconds": 0.2, "delay_seconds": 0.0, "image": "ok:0", "cpus": 0}
        yield Step(step.at, step.act, {**step.args, **gates, **(brisk if gates["canary"] else {})})
        at, whose = step.at + 3.0, {"user": step.args["user"], "name": step.args["name"]}
        yield Step(at, "update", {**whose, "image": "ok:first"})
        while (at := at + rng.expovariate(1 / 8.0)) < seconds:
            wishes = [{"promote": True}, {"rollback": True}, {}, {"image": f"ok:{rng.randrange(1000)}"}]
            yield Step(at, "update", {**whose, **rng.choice(wishes)})


def _uses_of_registers(rng: random.Random, user: int, seconds: float) -> Iterator[Step]:
    at = rng.uniform(0, 1)
    while at < seconds:
        act = rng.choices(["put", "get", "drop"], [50, 45, 5])[0]
        yield Step(at, act, {"user": user, "register": rng.choice(REGISTERS)})
        at += rng.expovariate(1 / 2.0)


# ---- faults


def _faults(rng: random.Random, names: list[str], seconds: float) -> Iterator[Step]:
    rate = rng.choice([0.15, 0.5, 1.0])
    clocks_jump = rng.random() < 0.4
    at = rng.expovariate(rate)
    while at < seconds:
        if clocks_jump and rng.random() < 0.2:
            minutes = rng.choice([-600, -90, -5, -0.2, 0.2, 5, 90, 600])
            yield Step(at, "jump", {"name": rng.choice(names), "minutes": minutes})
        else:
            act, args = random_fault(rng, names)
            yield Step(at, act, args)
        at += rng.expovariate(rate)


def _slow_disks(rng: random.Random, managers: list[str], seconds: float) -> list[Step]:
    """In some runs the disks of all managers are slow at once, as on shared storage."""
    if rng.random() < 0.7:
        return []
    at = rng.uniform(0, seconds)
    args = {"seconds": rng.uniform(0, seconds - at), "sync_seconds": rng.choice([0.4, 1.4, 4.0, 8.0])}
    return [Step(at, "slow_disk", {"name": name, **args}) for name in managers]


def _dropped_vxlan(rng: random.Random, names: list[str], seconds: float) -> Iterator[Step]:
    """In some runs firewalls drop the containers' packets alone. Only there do the nodes probe."""
    for _ in range(rng.choice([0, 0, 0, 1, 3])):
        name, *others = rng.sample(names, rng.choice([2, len(names)]))
        args = {"name": name, "others": others, "seconds": rng.choice([1.0, 5.0, 20.0])}
        yield Step(rng.uniform(0, seconds), "drop_vxlan", args)


def _cuts_from_leader(rng: random.Random, names: list[str], managers: int, seconds: float) -> Iterator[Step]:
    """In some runs, hosts reach only the followers for long, or only some of them."""
    for _ in range(rng.choice([0, 0, 1, 3])):
        at, others = rng.uniform(0, seconds), rng.sample(names[:managers], rng.choice([0, 0, 1]))
        args = {"name": rng.choice(names), "others": others, "seconds": rng.uniform(0, seconds - at)}
        yield Step(at, "cut_from_leader", args)


def random_fault(rng: random.Random, names: list[str]) -> tuple[str, dict[str, Any]]:
    args: dict[str, Any] = {
        "name": rng.choice(names) if rng.random() < 0.7 else "leader",
        "seconds": rng.uniform(0.05, rng.choice([0.3, 1.0, 4.0, 12.0])),
    }
    act = rng.choices(
        [
            *("crash", "lose_power", "cut_off", "divide", "cut_one_way"),
            *("break", "pause", "slow_down", "slow_disk", "fail_disk", "hang_disk"),
        ],
        [4, 2, 4, 2, 2, 2, 2, 2, 1, 1, 0.5],
    )[0]
    others = [other for other in names if other != args["name"]]
    if act == "cut_off":
        args["others"] = rng.sample(others, rng.randint(1, len(others)))
    elif act == "divide":
        args["others"] = rng.sample(others, len(names) // 2 - 1)
    elif act in ("cut_one_way", "break"):
        args["others"] = rng.sample(others, rng.choice([1, 1, len(others)]))
        args["outward"] = rng.random() < 0.5
    elif act == "slow_down":
        args["turn_seconds"] = rng.choice([0.01, 0.05, 0.3])
    elif act == "slow_disk":
        args["sync_seconds"] = rng.choice([0.1, 0.5])
    elif act == "hang_disk":
        # Says nothing of an error for so long that others lead meanwhile.
        args["seconds"], args["sync_seconds"] = rng.uniform(10, 60), rng.uniform(10, 60)
    elif act == "fail_disk":
        args["kept"] = rng.random() < 0.5
    return act, args
