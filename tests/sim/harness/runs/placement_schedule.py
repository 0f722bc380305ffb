"""Services with every rule of placement, in a cluster whose faults meet drains, updates and scaling.

Played by `cluster_runs`. Most faults last long enough for a node to be Down, and come with a user request.
"""

import random
from collections.abc import Iterator
from typing import Any

from swarmlet.api import pb
from tests.sim.harness.runs.cluster_schedule import random_fault
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.world.cluster_world import ZONES
from tests.sim.harness.world.engine import WORK

SECONDS = 45.0
SERVICES = 4
KINDS = ("plain", "plain", "member", "database", "global", "job", "migration")


def placement_schedule(seed: int) -> Schedule:
    rng = random.Random(f"placement {seed}")
    managers, workers = rng.choice([(1, 2), (1, 3), (1, 3), (3, 0), (3, 1)])
    world = {
        "managers": managers,
        "workers": workers,
        "delay_seconds": rng.choice([0.001, 0.05]),
        "heartbeat_seconds": 0.25,
        "election_seconds": 1.0,
    }
    names = [*(f"m{i}" for i in range(managers)), *(f"w{i}" for i in range(workers))]
    services = [_service(rng, number, len(names)) for number in range(SERVICES)]
    steps = [Step(rng.uniform(0, 1), "create", service) for service in services]
    at = rng.uniform(2, 6)
    while at < SECONDS:
        fault = _fault(rng, names, at)
        steps += [fault, *_user_steps(rng, names, services, fault)]
        at += rng.expovariate(1 / 9.0)
    return Schedule("placement", seed, SECONDS, world, tuple(sorted(steps, key=lambda step: step.at)))


def _service(rng: random.Random, number: int, nodes: int) -> dict[str, Any]:
    """What `users.a_spec` takes. Each service has a user of its own, so that no request waits for another."""
    kind = rng.choice(KINDS)
    service: dict[str, Any] = {
        "user": number,
        "name": f"{kind}{number}",
        "replicas": rng.randint(2, nodes + 1),
        "image": _image(rng, kind),
        "restart_seconds": rng.choice([0.0, 0.5, 5.0]),
        "parallelism": rng.choice([1, 1, 2, 0]),
        "delay_seconds": rng.choice([0.0, 0.0, 1.0]),
        "monitor_seconds": rng.choice([0.0, 1.0, 5.0]),
        "start_first": rng.random() < 0.35,
        "on_failure": rng.choice([pb.FAILURE_ACTION_CONTINUE, pb.FAILURE_ACTION_ROLLBACK]),
        "constraints": rng.choice([[], [], [], ["node.labels.zone==a"], ["node.labels.zone!=a"]]),
        "max_replicas": rng.choice([0, 0, 1, 1, 2]),
        "cpus": rng.choice([0, 0, 0, 1, 2]),
        "memory_gib": rng.choice([0, 0, 0, 3]),
        "host_port": rng.choice([0, 0, 0, 0, 0, 8000, 8001]),
    }
    volume = {"volume": f"data{number}", "is_pinned": rng.random() < 0.5}
    match kind:
        case "member":
            own = {**volume, "volume": f"data{number}-{{{{.Task.Slot}}}}"}
            service |= rng.choice([{"is_named": True}, {"is_named": True, **own}, own])
        case "database":
            service |= {**volume, "replicas": 1, "single_writer": True}
        case "global":
            service |= {"is_global": True, "max_replicas": 0}
        case "job":
            condition = rng.choice([pb.RESTART_CONDITION_ON_FAILURE] * 2 + [pb.RESTART_CONDITION_NONE])
            service |= {"runs_to_end": True, "replicas": 2, "condition": condition}
        case "migration":
            service |= {"must_complete": True, "replicas": 1, "condition": pb.RESTART_CONDITION_ON_FAILURE}
    return service


def _image(rng: random.Random, name: str) -> str:
    kind = rng.choice(["ok", "ok", "slow", "slow", "stubborn", "flaky"])
    return f"{WORK if name.startswith(('job', 'migration')) else kind}:{rng.randrange(1000)}"


def _fault(rng: random.Random, names: list[str], at: float) -> Step:
    if rng.random() < 0.25:
        return Step(at, *random_fault(rng, names))
    # Without its only manager, nothing at all happens in a swarm.
    name = rng.choice([*names, "leader"] if "m1" in names else names[1:])
    seconds = rng.choice([rng.uniform(4, 10), rng.uniform(4, 10), rng.uniform(10, 40)])
    act = rng.choices(["cut_off", "pause", "crash", "lose_power"], [5, 2, 2, 1])[0]
    return Step(at, act, {"name": name, "seconds": seconds, "others": names})


def _user_steps(
    rng: random.Random, names: list[str], services: list[dict[str, Any]], fault: Step
) -> Iterator[Step]:
    """What users ask for just as the fault begins or ends, or while it lasts."""
    end = fault.at + fault.args["seconds"]
    for _ in range(rng.randint(1, 3)):
        at = rng.choice(
            [fault.at + rng.uniform(-1.5, 2), rng.uniform(fault.at, end), end + rng.uniform(-1, 1)]
        )
        service = rng.choice(services)
        whose = {"user": service["user"], "name": service["name"]}
        is_own = fault.args["name"] in names and rng.random() < 0.6
        node = {"user": SERVICES, "name": fault.args["name"] if is_own else rng.choice(names)}
        wish = rng.choices(["update", "scale", "limit", "drain", "zone"], [4, 3, 1, 3, 1])[0]
        if wish == "drain":
            availability = rng.choice([pb.NODE_AVAILABILITY_DRAIN] * 3 + [pb.NODE_AVAILABILITY_PAUSE])
            yield Step(at, "set_node", {**node, "availability": availability})
            yield Step(
                at + rng.uniform(1, 15), "set_node", {**node, "availability": pb.NODE_AVAILABILITY_ACTIVE}
            )
        elif wish == "zone":
            yield Step(at, "set_node", {**node, "zone": rng.choice(ZONES)})
        elif wish == "update" or not service["name"].startswith(("plain", "member")):
            yield Step(at, "update", {**whose, "image": _image(rng, service["name"])})
        elif wish == "limit" and "volume" not in service:
            yield Step(at, "update", {**whose, "max_replicas": rng.randrange(3)})
        else:
            yield Step(at, "update", {**whose, "replicas": rng.randrange(len(names) + 2)})
            yield Step(at + rng.uniform(0.5, 8), "update", {**whose, "replicas": service["replicas"]})
