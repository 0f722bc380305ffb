"""Runs two or three commands at once, and looks for a serial order with the same results.

The oracle is the product itself, in a new cluster from the same seed, with one command at a time. So the
search knows no rule of the product, and also covers those that are added later. Between two commands of a
serial order, the controllers either finish their work or do nothing.
"""

import asyncio
import random
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import combinations, permutations
from typing import Any, NamedTuple
from unittest import mock

from google.protobuf.text_format import MessageToString

from swarmlet.api.errors import SwarmletError, Unavailable, UnknownOutcome
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from tests.sim.harness.data_histories.repository import Repository
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.story import run_story
from tests.sim.harness.transactions.requests import Command, Incident
from tests.sim.harness.transactions.topics import COMMANDS, TOPICS
from tests.sim.harness.world import volumes
from tests.sim.harness.world.cluster_hosts import manager_on
from tests.sim.harness.world.cluster_world import ClusterWorld, run_in
from tests.sim.harness.world.network import call

MANAGERS = ("m0", "m1", "m2")
QUIET_SECONDS = 0.6
"""The controllers are done when nothing was committed for so long."""
SETTLE_SECONDS = 30.0
FAULT_SECONDS = 3.0
TIMEOUT_SECONDS = 30.0
DONE = "done"


type Order = Sequence[Sequence[str]]
"""Commands, in groups. The controllers work only after each group."""


class Results(NamedTuple):
    statuses: dict[str, str]
    """By command: DONE or the error. A command that got no definite response is left out."""
    specs: dict[str, str]


def transaction_schedule(seed: int) -> Schedule:
    """Draws the commands of one topic, their managers and times, and perhaps a fault."""
    rng = random.Random(f"transactions {seed}")
    topic = list(TOPICS)[seed % len(TOPICS)]
    sync_seconds = rng.choice([0.01, 0.05, 0.15])
    spread_seconds = sync_seconds * rng.choice([0, 1, 2, 4])
    steps = []
    for name in rng.sample(list(TOPICS[topic].commands), rng.choice([2, 3, 3])):
        args: dict[str, Any] = {"name": name, "via": rng.choice(MANAGERS)}
        if rng.random() < 0.1:
            args["cancel_seconds"] = round(rng.uniform(0.01, 0.02 + sync_seconds), 3)
        steps.append(Step(round(rng.uniform(0, spread_seconds), 3), "command", args))
    # Whether a demotion is allowed depends on the managers that answer.
    if topic != "managers" and rng.random() < 0.25:
        at = round(rng.uniform(0, spread_seconds + 2 * sync_seconds), 3)
        steps.append(Step(at, rng.choice(["crash_leader", "cut_off_leader"])))
    steps.sort(key=lambda step: step.at)
    world = {"topic": topic, "sync_seconds": sync_seconds}
    return Schedule("transactions", seed, spread_seconds, world, tuple(steps))


def play_transactions(schedule: Schedule) -> list[str]:
    """Returns the violations: those of the cluster's invariants, and results that no serial order has."""
    violations: list[str] = []
    concurrent = run_story(lambda: _run_at_once(schedule, violations))
    violations += (
        f"{name} gets no response" for name in _must_be_answered(schedule) - concurrent.statuses.keys()
    )
    differences = []
    for order in _serial_orders(schedule, concurrent):
        serial = run_story(partial(_run_in_turn, schedule, order, violations))
        differences.append([*_differences(concurrent, serial)])
        if not differences[-1]:
            return violations
    statuses = "; ".join(f"{name}: {status}" for name, status in concurrent.statuses.items())
    closest = "; ".join(min(differences, key=len))
    return [f"no serial order has these results [{statuses}]. In the closest, [{closest}]", *violations]


def _must_be_answered(schedule: Schedule) -> set[str]:
    """Returns the commands that no fault and no cancellation excuses from a definite response."""
    steps = () if any(step.is_fault for step in schedule.steps) else schedule.steps
    names = {step.args["name"] for step in steps}
    # The demotion of the manager that a command goes through cuts that command off.
    return {
        step.args["name"]
        for step in steps
        if "cancel_seconds" not in step.args and f"demote {step.args['via']}" not in names
    }


def _serial_orders(schedule: Schedule, concurrent: Results) -> list[Order]:
    """Returns every order, the likeliest first. A command without a response may not have run."""
    names = (step.args["name"] for step in schedule.wishes)
    unanswered = [name for name in names if name not in concurrent.statuses]
    orders = [
        order
        for count in range(len(unanswered), -1, -1)
        for included in combinations(unanswered, count)
        for sequence in permutations([*included, *concurrent.statuses])
        for order in _groupings(sequence)
    ]
    return sorted(orders, key=lambda order: sum(len(group) - 1 for group in order))


def _groupings(names: Sequence[str]) -> Iterator[Order]:
    """Yields every way to cut the sequence into groups."""
    if not names:
        yield []
    for size in range(1, len(names) + 1):
        yield from ([names[:size], *rest] for rest in _groupings(names[size:]))


def _differences(concurrent: Results, serial: Results) -> Iterator[str]:
    for name, status in concurrent.statuses.items():
        if serial.statuses.get(name) != status:
            yield f"{name}: {serial.statuses.get(name)}"
    for name in sorted(concurrent.specs.keys() | serial.specs.keys()):
        if (expected := serial.specs.get(name)) != (actual := concurrent.specs.get(name)):
            yield f"{name} is {expected}, not {actual}"


async def _run_at_once(schedule: Schedule, violations: list[str]) -> Results:
    async with _prepared(schedule, violations) as clients:
        world = clients.world
        for name in MANAGERS:
            world.slow_disk(name, schedule.world["sync_seconds"], share_min=0.5)

        async def perform(step: Step) -> None:
            await asyncio.sleep(step.at)
            if not step.is_fault:
                await clients.perform(**step.args)
            elif (leader := world.leader()) is not None:
                if step.act == "crash_leader":
                    world.crash(leader.address)
                else:
                    world.cut_off(leader.address, [name for name in MANAGERS if name != leader.address])
                await asyncio.sleep(FAULT_SECONDS)
                world.heal()
                await asyncio.sleep(FAULT_SECONDS)

        await asyncio.gather(*map(perform, schedule.steps))
        await clients.settle()
        return clients.results()


async def _run_in_turn(schedule: Schedule, order: Order, violations: list[str]) -> Results:
    async with _prepared(schedule, violations) as clients:
        for group in order:
            with clients.without_controllers():
                for name in group:
                    await clients.perform(name, clients.world.leader().address)
            await clients.settle()
        return clients.results()


@asynccontextmanager
async def _prepared(schedule: Schedule, violations: list[str]) -> AsyncIterator[_Clients]:
    """Yields the clients of a new cluster with the topic's objects. All have read the same state."""
    world = ClusterWorld(schedule.seed, workers=1, new_engine=volumes.VolumeEngine)
    # A move that ended between two commands would hide that they exclude each other.
    endless_moves = mock.patch.object(volumes, "COPY_SECONDS", 3600.0)
    with exceptions_are_violations(world), Repository(world).installed(), endless_moves:
        try:
            await world.form()
            clients = _Clients(world)
            await clients.set_up(TOPICS[schedule.world["topic"]].setup)
            clients.read([step.args["name"] for step in schedule.wishes])
            yield clients
        finally:
            violations += world.invariants.violations
            world.close()


class _Clients:
    def __init__(self, world: ClusterWorld) -> None:
        self.world = world
        self._store = world.invariants.truth
        self._process = world.process("people")
        self._requests: dict[str, Any] = {}
        self._statuses: dict[str, str] = {}

    async def set_up(self, commands: Sequence[Command]) -> None:
        await self.settle()
        for number, command in enumerate(commands):
            request = command.request(self._store.view)
            request.operation_id = f"setup {number}"
            await self._send(command.operation, request, self.world.leader().address, TIMEOUT_SECONDS)
            await self.settle()

    def read(self, names: Sequence[str]) -> None:
        for name in names:
            if isinstance(command := COMMANDS[name], Command):
                self._requests[name] = command.request(self._store.view)
                # The ids of new objects follow from it, and so are the same in every order.
                self._requests[name].operation_id = name

    async def perform(self, name: str, via: str, cancel_seconds: float = TIMEOUT_SECONDS) -> None:
        """Carries out a command through the manager `via`, and notes its status if it gets one."""
        command = COMMANDS[name]
        try:
            if isinstance(command, Incident):
                command.cause(self.world)
            else:
                await self._send(command.operation, self._requests[name], via, cancel_seconds)
        except Unavailable, UnknownOutcome:
            return
        except SwarmletError as error:
            self._statuses[name] = f"{type(error).__name__}: {_without_author(error.message)}"
        else:
            self._statuses[name] = DONE

    async def _send(self, operation: str, request: Any, via: str, timeout_seconds: float) -> None:
        async def handle(request: Any) -> Any:
            response = getattr(manager_on(self.world, via).control, operation)(request)
            return await response if asyncio.iscoroutine(response) else [part async for part in response][-1]

        network, process = self.world.network, self._process
        await run_in(
            process, lambda: call(network, process, via, lambda: handle, request, timeout=timeout_seconds)
        )

    @contextmanager
    def without_controllers(self) -> Iterator[None]:
        """Holds the controllers' changes back until the block ends."""
        batch, is_held = Store.batch, True

        async def held_batch(store: Store, units: Any) -> int:
            while is_held:  # noqa: ASYNC110 (each manager has a loop of its own)
                await asyncio.sleep(QUIET_SECONDS / 10)
            return await batch(store, units)

        with mock.patch.object(Store, "batch", held_batch):
            yield
        is_held = False

    async def settle(self) -> None:
        """Waits until there is a leader whose controllers have nothing more to do."""
        for _ in range(int(SETTLE_SECONDS / QUIET_SECONDS)):
            index = self._store.applied_index
            await asyncio.sleep(QUIET_SECONDS)
            if self._store.applied_index == index and self.world.leader() is not None:
                return
        raise AssertionError("the cluster does not settle")

    def results(self) -> Results:
        return Results(self._statuses, dict(_specs(self._store.view)))


def _specs(view: Tables) -> Iterator[tuple[str, str]]:
    """Yields what users have set, by object."""

    def text(*messages: Any) -> str:
        return " ".join(MessageToString(message, as_one_line=True) for message in messages)

    cluster = view.cluster()
    yield "cluster", f"{text(cluster.spec)} {sorted(token.name for token in cluster.access_tokens)}"
    for node in view.nodes:
        yield f"node {node.id}", text(node.spec)
    for service in view.services:
        hooks = sorted(hook.id for hook in service.webhooks)
        yield f"service {service.spec.name}", f"{text(service.spec, *service.endpoint.ports)} {hooks}"
    for network in view.networks:
        yield f"network {network.spec.name}", text(network.spec, *network.stack_names)
    for payload in (*view.secrets, *view.configs):
        if not payload.replaced_by:
            yield f"{type(payload).__name__} {payload.spec.name}", text(payload.spec)
    for certificate in view.certificates:
        if not certificate.spec.automatic:
            yield f"certificate {certificate.spec.name}", text(certificate.spec)
    for claim in view.volume_claims:
        yield (
            f"claim {claim.spec.name} {claim.spec.replica}",
            f"{text(claim.spec)} {claim.move.target_node_id}",
        )
    for work in view.work:
        yield f"work {work.spec.name}", f"{text(work.spec)} {work.state} {work.turn} {work.has_changes}"


def _without_author(message: str) -> str:
    """A command's author is the manager that received it, which differs in a serial order."""
    return re.sub(r"node:m\d", "a manager", message)
