"""An operator of two services, and what happens to their nodes and containers. Each act is a method.

`options` says with which arguments an act is possible. No act leaves a service without room for its replicas.
"""

import asyncio
import itertools
import math
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from tests.sim.harness.histories.containers import Container, RecordingEngine
from tests.sim.harness.operators.operator_base import Operator
from tests.sim.harness.spread.model import Layout
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.simulated import Behaviour

MANAGER = "m0"
NODE_GIB = 8
REPLICAS_MAX = 8
DISTRUST_SECONDS = 320.0
"""How long a repaired node may still be avoided: the manual's five minutes, and a last restart."""
TRAITS = {
    "by_zone": "--placement-pref spread=node.labels.zone",
    "pairs": "--update-parallelism 2 --rollback-parallelism 2",
    "all_at_once": "--update-parallelism 0",
    "start_first": "--update-order start-first --rollback-order start-first",
}
_TIMES = "--restart-delay 2s --update-monitor 3s --rollback-monitor 3s --update-failure-action rollback"


class SpreadEngine(RecordingEngine):
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.failing: set[str] = set()
        """The names of the services whose containers exit here soon after their start."""
        self.pull_seconds = 0.0

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        is_bad = task.service_name in self.failing or task.spec.container_spec.image.startswith("crash")
        run_seconds = random.Random(task.id).uniform(0.5, 1.5) if is_bad else None
        return Behaviour(
            prepare_seconds=self.pull_seconds, start_seconds=0.5, run_seconds=run_seconds, exit_code=1
        )


@dataclass
class Service:
    """A service as its user means it."""

    replicas: int
    traits: list[str]
    reserved_gib: int
    broken_on: str = ""
    distrusted_until: dict[str, float] = field(default_factory=dict)
    """By the name of a node on which it has failed."""

    def lacks_room_to_update(self, containers: list[Container]) -> bool:
        """Whether an update may replace two replicas of a full node at once. Only one can then stay there."""
        is_parallel = "pairs" in self.traits or "all_at_once" in self.traits
        shares_node = len({container.node for container in containers}) < len(containers)
        return bool(self.reserved_gib) and is_parallel and shares_node


class SpreadOperator(Operator):
    """Only `web` reserves memory, so its room on a node does not depend on the other service."""

    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        super().__init__(world, directory, rng)
        self.services: dict[str, Service] = {}
        self.zones = dict.fromkeys(world.hosts, "")
        self.free_gib = dict.fromkeys(world.hosts, NODE_GIB)
        self.absent: dict[str, str] = {}
        """Why a node takes no tasks: "lost", "drain" or "pause"."""
        self._images = itertools.count(1)

    def close(self) -> None:
        self.world.close()

    def running(self, name: str) -> list[Container]:
        containers = (run for host in self.world.hosts.values() for run in host.engine.containers.values())
        running = [run for run in containers if run.task.service_name == name and run.exit_code is None]
        return sorted(running, key=lambda container: container.slot)

    def layout(self, name: str, since: float, without: str = "") -> Layout:
        """Returns where the service could go all the time since then, if the node `without` is left out."""
        service = self.services[name]
        distrusted = {node for node, until in service.distrusted_until.items() if until > since}
        nodes = self.zones.keys() - self.absent.keys() - distrusted - {service.broken_on, without}
        gib = service.reserved_gib
        capacity = {node: self.free_gib[node] // gib if gib else math.inf for node in nodes}
        return Layout(capacity, self.zones if "by_zone" in service.traits else {})

    def options(self, act: str) -> list[dict[str, Any]]:
        """Returns the arguments with which the act is possible now."""
        names = list(self.services)
        present = [node for node in self.zones if node not in self.absent]
        spare = [node for node in present if all(self._room(name, node) >= 0 for name in names)]
        # A new task on a node where it fails would fail its update or its move.
        sound = [name for name in names if not self.services[name].broken_on]
        match act:
            case "scale":
                return [
                    {"name": name, "replicas": replicas}
                    for name, service in self.services.items()
                    for replicas in range(1, REPLICAS_MAX + 1)
                    if 0 != replicas - service.replicas <= self._room(name)
                ]
            case "release":
                return [{"name": name, "image": image} for name in sound for image in ("ok", "ok", "crash")]
            case "rebalance":
                return [{"name": name} for name in sound]
            case "crash":
                return [{"name": name, "number": number} for name in names for number in range(REPLICAS_MAX)]
            case "outage":
                return [{"name": name, "seconds": seconds} for name in names for seconds in (20, 45)]
            case "break_node":
                return [{"name": name, "node": node} for name in sound for node in spare]
            case "repair_node":
                return [{"name": name} for name in names if name not in sound]
            case "lose_node":
                return [{"node": node} for node in spare if node != MANAGER]
            case "deactivate_node":
                return [{"node": node, "availability": word} for node in spare for word in ("drain", "pause")]
            case "return_node":
                return [{"node": node} for node in self.absent]
        raise KeyError(act)

    def _room(self, name: str, without: str = "") -> float:
        """Returns how many more replicas the service could have, on nodes other than `without`."""
        capacity = self.layout(name, self.world.time(), without).capacity
        return sum(capacity.values()) - self.services[name].replicas

    async def command(self, line: str, *, may_fail: bool = False) -> None:
        if (await self._run(*line.split())).status and not may_fail:
            self.world.invariants.violation(f"a command has failed without a cause ({line})")

    # ---- before the first act

    async def set_up(self, zones: str, history_limit: int, slow_node: str, small_node: str) -> None:
        await self.command(f"swarm update --dispatcher-heartbeat 3s --task-history-limit {history_limit}")
        for node, zone in zip(self.zones, zones, strict=True):
            self.zones[node] = zone
            await self.command(f"node update --label-add zone={zone} {node}")
        if slow_node:
            self.world.hosts[slow_node].engine.pull_seconds = 5.0
        if small_node:
            self.free_gib[small_node] -= 4
            flags = f"--constraint node.hostname=={small_node} --reserve-memory 4G"
            await self.command(f"service create --no-resolve-image --name ballast {flags} ok:0")

    async def create(self, name: str, replicas: int, traits: list[str], reserved_gib: int) -> None:
        service = self.services[name] = Service(replicas, traits, reserved_gib)
        service.replicas += int(min(self._room(name), 0))
        flags = [_TIMES, *map(TRAITS.get, traits), f"--reserve-memory {reserved_gib}G" * bool(reserved_gib)]
        line = f"--name {name} --replicas {service.replicas} {' '.join(flags)} ok:0"
        await self.command(f"service create -d --no-resolve-image {line}")

    # ---- acts

    async def scale(self, name: str, replicas: int) -> None:
        self.services[name].replicas = replicas
        await self.command(f"service scale -d {name}={replicas}")

    async def release(self, name: str, image: str) -> None:
        line = f"service update --no-resolve-image --image {image}:{next(self._images)} {name}"
        await self.command(line, may_fail=image != "ok")

    async def rebalance(self, name: str) -> None:
        await self.command(f"service rebalance {name}")

    async def crash(self, name: str, number: int) -> None:
        containers = self.running(name)
        self._end([containers[number % len(containers)]])

    async def outage(self, name: str, seconds: int) -> None:
        """All replicas keep crashing for a while, as without their database."""
        self._tell(f"# the database of {name} is away for {seconds} s")
        for host in self.world.hosts.values():
            host.engine.failing.add(name)
        self._end(self.running(name))
        await asyncio.sleep(seconds)
        for node in self.world.hosts.keys() - {self.services[name].broken_on}:
            self.world.hosts[node].engine.failing.discard(name)

    async def break_node(self, name: str, node: str) -> None:
        self._tell(f"# {name} fails on {node} from now on")
        self.services[name].broken_on = node
        self.world.hosts[node].engine.failing.add(name)
        self._end([container for container in self.running(name) if container.node == node])

    async def repair_node(self, name: str) -> None:
        service = self.services[name]
        node, service.broken_on = service.broken_on, ""
        self._tell(f"# {name} works on {node} again")
        service.distrusted_until[node] = self.world.time() + DISTRUST_SECONDS
        self.world.hosts[node].engine.failing.discard(name)

    async def lose_node(self, node: str) -> None:
        self._tell(f"# {node} loses its power")
        self.absent[node] = "lost"
        self.world.crash(node, power=True)

    async def deactivate_node(self, node: str, availability: str) -> None:
        self.absent[node] = availability
        await self.command(f"node update --availability {availability} {node}")

    async def return_node(self, node: str) -> None:
        if self.absent.pop(node) == "lost":
            self._tell(f"# {node} returns")
            self.world.start(node)
        else:
            await self.command(f"node update --availability active {node}")

    def _end(self, containers: list[Container]) -> None:
        for container in containers:
            self._tell(f"# {container} exits")
            self.world.hosts[container.node].engine.end_task(container.task.id, 1)

    def is_complete(self) -> bool:
        """Whether the swarm knows which nodes are lost, and all replicas run where they can stay."""
        down = {node.id for node in self._view.nodes if node.status.state != pb.NODE_STATE_READY}
        if down != {node for node, reason in self.absent.items() if reason == "lost"}:
            return False
        for name, service in self.services.items():
            containers = self.running(name)
            state = self._view.services.by_name(name).update_status.state
            if state in (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED):
                return False
            if len(containers) != service.replicas:
                return False
            if any(
                self.absent.get(run.node) == "drain" or run.node == service.broken_on for run in containers
            ):
                return False
        return True
