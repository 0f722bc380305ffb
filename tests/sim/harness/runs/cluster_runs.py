"""Plays random schedules of faults and user requests on a whole cluster."""

import asyncio
import logging
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.rules.services.revision import is_held_back, is_unseen
from tests.sim.harness.checks.final_checks import broken_promises, differences
from tests.sim.harness.checks.registers import Registers
from tests.sim.harness.runs.cluster_schedule import cluster_schedule
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.world.cluster_world import ZONES, ClusterWorld, run_in
from tests.sim.harness.world.engine import BAD_IMAGES, Engine
from tests.sim.harness.world.engine_faults import ENGINE_FAULTS
from tests.sim.harness.world.processes import Process
from tests.sim.harness.world.users import GaveUp, Promises, User, Watching, a_spec
from tests.sim.harness.world.volumes import VolumeEngine

SETTLE_SECONDS = 60.0
LAST_REQUESTS_TIMEOUT_SECONDS = 60.0
RECOVERY_SECONDS = 1.0
"""How long after a fault things may still be as if it lasted."""


class ClusterRun:
    """One run and what came of it."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.promises = Promises()
        self.registers = Registers()
        self.violations: list[str] = []
        self.history: list[str] = []
        self.starts = 0
        self.settled_seconds = 0.0
        self.lasted_seconds = 0.0
        self._busy = 0

    async def go(self) -> ClusterRun:
        world = ClusterWorld(
            self.schedule.seed,
            new_engine=VolumeEngine if self._has_volumes() else Engine,
            **self.schedule.world,
        )
        with exceptions_are_violations(world):
            try:
                await self._play_steps(world)
            finally:
                self.violations = world.invariants.violations
                self.starts = world.invariants.starts
                self.history = world.invariants.history
                self.lasted_seconds = world.time() - world.began
                world.close()
        return self

    def _has_volumes(self) -> bool:
        return any("volume" in step.args for step in self.schedule.wishes)

    async def _play_steps(self, world: ClusterWorld) -> None:
        seed = self.schedule.seed
        await world.form()
        people = world.process("people")
        watching = [Watching(world, people, random.Random(f"watching {i} {seed}")) for i in range(2)]
        for watcher in watching:
            people.spawn(watcher.run, "watching")
        began = world.time()
        for number in sorted({step.args["user"] for step in self.schedule.wishes}):
            self._spawn_user(world, people, number, began)
        await self._inject_faults(world, began)
        world.heal()
        world.is_peaceful = True
        # Users' last wishes may still be on their way.
        await world.until(lambda: not self._busy, LAST_REQUESTS_TIMEOUT_SECONDS, poll_seconds=0.2)
        await self._repair(world, people)
        began = world.time()
        if not await world.until(
            lambda: not any(differences(world, watching)), SETTLE_SECONDS, poll_seconds=1.0
        ):
            for difference in differences(world, watching):
                world.invariants.violation(f"{SETTLE_SECONDS:.0f} s after all was well: {difference}")
        self.settled_seconds = world.time() - began
        for broken in broken_promises(world, self.promises):
            world.invariants.violation(broken)
        for broken in self.registers.violations():
            world.invariants.violation(broken)

    async def _inject_faults(self, world: ClusterWorld, began: float) -> None:
        for step in self.schedule.faults:
            await asyncio.sleep(max(0.0, began + step.at - world.time()))
            make_fault(world, step)
            world.observe()
        await asyncio.sleep(max(0.0, began + self.schedule.seconds - world.time()))

    def _spawn_user(self, world: ClusterWorld, people: Process, number: int, began: float) -> None:
        rng = random.Random(f"user {number} {self.schedule.seed}")
        user = User(world, people, self.promises, rng, self.registers)
        wishes = [step for step in self.schedule.wishes if step.args["user"] == number]
        self._busy += 1

        async def ask() -> None:
            made: dict[str, str] = {}
            for wish in wishes:
                await asyncio.sleep(max(0.0, began + wish.at - world.time()))
                if world.time() >= began + self.schedule.seconds:
                    break
                try:
                    await run_user_step(user, wish, made)
                except SwarmletError, GaveUp:
                    pass
            self._busy -= 1

        people.spawn(ask, f"user {number}")

    async def _repair(self, world: ClusterWorld, people: Process) -> None:
        """Resets the nodes' availability and zones, and replaces bad images, so that services converge."""
        rng = random.Random(f"repair {self.schedule.seed}")
        user = User(world, people, self.promises, rng, self.registers)

        async def repair() -> None:
            names = [node.id for node in world.invariants.truth.view.nodes]
            drained = user.rng.choice([*names, None, None])
            for name in names:
                desired = pb.NODE_AVAILABILITY_DRAIN if name == drained else pb.NODE_AVAILABILITY_ACTIVE
                await user.insist(lambda name=name, wanted=desired: user.set_node(name, availability=wanted))
            for number, name in enumerate(n for n in names if n != drained):
                await user.insist(
                    lambda name=name, number=number: user.set_node(name, zone=ZONES[number % len(ZONES)])
                )
            for service in list(world.invariants.truth.view.services):
                if is_bad(service):
                    await user.insist(lambda service=service: user.update(service.id, image="ok:repaired"))
            await pass_gates(user)

        await run_in(people, repair)


async def pass_gates(user: User) -> None:
    """Promotes what is held, and deploys again where pre_start has failed."""
    world = user.world
    deadline = world.time() + 2 * SETTLE_SECONDS
    while waiting := [s for s in world.invariants.truth.view.services if is_unseen(s) or is_held_back(s)]:
        if world.time() > deadline:
            world.invariants.violation(f"{waiting[0].spec.name} does not pass its gate")
            return
        for service in waiting:
            with suppress(SwarmletError, GaveUp):
                await user.update(service.id, promote=service.gate.stage == pb.ROLLOUT_STAGE_CANARY)
        await asyncio.sleep(2.0)


def is_bad(service: pb.Service) -> bool:
    """Whether its tasks cannot run, or some that a failed update leaves or brings back could not."""
    specs = [service.spec]
    if service.update_status.state != pb.UPDATE_STATE_COMPLETED:
        specs.append(service.previous_spec)
    return any(spec.task_template.container_spec.image.partition(":")[0] in BAD_IMAGES for spec in specs)


# ---- wishes


async def run_user_step(user: User, wish: Step, made: dict[str, str]) -> None:
    """Carries out a user's step. `made` has the ids of this user's services, by name."""
    args = dict(wish.args)
    del args["user"]
    if wish.act == "create":
        must_complete = args.pop("must_complete", False)
        made[args["name"]] = await user.create(a_spec(**args), must_complete=must_complete)
    elif wish.act in ("set_node", "remove_node"):
        if args["name"] in user.world.hosts:
            await getattr(user, wish.act)(**args)
    elif wish.act in ("put", "get", "drop"):
        await getattr(user, wish.act)(**args)
    elif args["name"] in made:
        service_id = made[args.pop("name")]
        await getattr(user, wish.act)(service_id, **args)


# ---- faults


def make_fault(world: ClusterWorld, step: Step) -> None:
    """Injects a temporary fault. The name "leader" stands for the current leader."""
    args = dict(step.args)
    leader = world.leader()
    name = args.pop("name")
    if name == "leader" and leader is not None:
        name = leader.address
    if name not in world.hosts:
        return
    others = [other for other in args.pop("others", []) if other in world.hosts and other != name]
    if step.act == "jump":
        world.jump(name, timedelta(minutes=args["minutes"]))
        return
    with world.disturbed_for(args.get("seconds", 0.0) + RECOVERY_SECONDS):
        _FAULTS[step.act](world, name, others, args)


def _crash(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.crash(name)
    _later(world, args, world.start, name)


def _lose_power(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.crash(name, power=True)
    _later(world, args, world.start, name)


def _cut_off(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.cut_off(name, others)
    _later(world, args, world.reconnect, name, others)


def _cut_from_leader(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    """The host goes on reaching all but the present leader, and `others`."""
    if (leader := world.leader()) is not None:
        _cut_off(world, name, [leader.address, *others], args)


def _divide(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    """`name` and `others` on one side, everybody else on the other."""
    half = [name, *others]
    rest = [host for host in world.hosts if host not in half]
    for host in half:
        world.cut_off(host, rest)
        _later(world, args, world.reconnect, host, rest)


def _cut_one_way(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    for other in others:
        source, target = (name, other) if args["outward"] else (other, name)
        world.network.cut(source, target)
        _later(world, args, world.network.heal, source, target)


def _break(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    for other in others:
        world.network.break_connections(name, other)


def _drop_vxlan(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.overlay_paths.drop(name, others)
    _later(world, args, world.overlay_paths.allow, name, others)


def _pause(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.pause(name)
    _later(world, args, world.resume, name)


def _slow_down(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.slow_down(name, args["turn_seconds"])
    _later(world, args, world.slow_down, name, 0.0)


def _slow_disk(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.slow_disk(name, args["sync_seconds"])
    _later(world, args, world.slow_disk, name, 0.0)


def _fail_disk(world: ClusterWorld, name: str, others: list[str], args: dict[str, Any]) -> None:
    world.fail_disk(name, kept=args["kept"])
    _later(world, args, world.repair_disk, name)


def _later(world: ClusterWorld, args: dict[str, Any], call: Callable[..., None], *of: Any) -> None:
    world.loop.call_later(args["seconds"], call, *of)


_FAULTS: dict[str, Callable[[ClusterWorld, str, list[str], dict[str, Any]], None]] = {
    "crash": _crash,
    "lose_power": _lose_power,
    "cut_off": _cut_off,
    "cut_from_leader": _cut_from_leader,
    "divide": _divide,
    "cut_one_way": _cut_one_way,
    "break": _break,
    "drop_vxlan": _drop_vxlan,
    "pause": _pause,
    "slow_down": _slow_down,
    "slow_disk": _slow_disk,
    "hang_disk": _slow_disk,
    "fail_disk": _fail_disk,
    **ENGINE_FAULTS,
}


# ---- defects that are only logged


@contextmanager
def exceptions_are_violations(world: ClusterWorld) -> Iterator[None]:
    """An exception that the product only logs is a defect all the same."""

    def collect(logger: object, method: str, event: Any) -> Any:
        if event.get("exception"):
            world.invariants.violation(f"logged: {event}")
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(
        processors=[structlog.processors.ExceptionRenderer(), collect],
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
    )
    try:
        yield
    finally:
        structlog.configure(**before)


async def cluster_run(seed: int) -> ClusterRun:
    return await ClusterRun(cluster_schedule(seed)).go()
