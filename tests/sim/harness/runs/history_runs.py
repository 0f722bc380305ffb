"""Draws a history from a seed, act by act, and checks each act. `histories` has the acts and the checks.

A seed picks a few of `TOPICS`, and uses only their acts and settings (swarm testing): a fault that needs
three particular acts is rare among all acts, and common among six. Which act is possible depends on the
earlier ones, so the steps are drawn during the run. They are recorded for shrinking and replay.
"""

import asyncio
import importlib
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.manager.dispatcher import liveness
from swarmlet.node.manager import membership
from tests.command_modules import COMMAND_MODULES
from tests.sim.harness.histories.acts import ACTS, BAD_BEGINNINGS
from tests.sim.harness.histories.agreement import AGREEMENT_CHECKS, agreement
from tests.sim.harness.histories.checks import AWAITED, CHECKS
from tests.sim.harness.histories.containers import RecordingEngine, sockets_of
from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.names import NAME_CHECKS, watch_names
from tests.sim.harness.histories.operator import HistoryOperator
from tests.sim.harness.histories.settings import OF_ROLLBACKS
from tests.sim.harness.runs.operator_runs import OperatorRun
from tests.sim.harness.runs.operator_schedule import weighted
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.spread.histories import replicas_are_spread
from tests.simulated_sockets import simulate_sockets

LENGTHS = (4, 5, 5, 6, 6, 7, 8, 10, 14)
"""How many acts follow the first deployment. Most faults need few, and each takes 0.2 s."""
MODES = ("", "wait", "undo", "undo")
"""The values of `Record.mode`, from which every third seed draws one for each act."""
REVISIONS = 2
"""How many revisions a service keeps under an odd seed, so that a history reaches the limit."""
QUIET_SECONDS = 9.0
"""Longer than a restart takes, so that one which should not happen is seen."""
STALL_SECONDS = 70.0
SETTLE_SECONDS = 1000.0
"""Longer than an update may stall before it pauses."""


class Topic(NamedTuple):
    """Acts and settings that belong together, separated by spaces. A repeated setting is likelier."""

    acts: str
    choices: str = ""
    meanwhile: str = ""
    """The acts that may also happen during a command."""
    needs_files: bool = False


TOPICS = {
    "placement": Topic("toggle_constraint toggle_node_label", "constraint"),
    "maintenance": Topic("deactivate_node activate_node", "one_per_node", "deactivate_node"),
    "lost nodes": Topic("lose_node return_node", "one_per_node slot_in_hostname delay delay", "lose_node"),
    "scaling": Topic("scale stop start rollback"),
    "canaries": Topic("promote scale toggle_constraint", "canary canary canary"),
    "rollbacks": Topic("rollback rollback_to rollback_stack resume", " ".join(OF_ROLLBACKS), "outage"),
    "restarts": Topic("restart label_service overtaken_release"),
    "exits": Topic("end_container start_exited", "on_failure no_restart attempts backoff"),
    "bad servers": Topic("release redeploy", "listens port port on_failure tolerant monitor"),
    "budgets": Topic("rollback scale", "no_outage no_outage budget"),
    "drains without outage": Topic(
        "deactivate_node activate_node rollback", "no_outage " * 4, "deactivate_node"
    ),
    "bad beginnings": Topic("rollback restart scale resume", " ".join(BAD_BEGINNINGS)),
    "work": Topic(
        "redeploy label_service rollback deactivate_node activate_node", "periodic one_shot no_restart"
    ),
    "secrets": Topic("rotate_secret", "secret secret secret"),
    "ports": Topic("toggle_port toggle_host_program toggle_rival redeploy", "port port", "toggle_rival"),
    "jobs": Topic("scale wait", "cron job global_job"),
    "deployments": Topic("release_other redeploy restart rollback_stack", "api api", needs_files=True),
    "dependencies": Topic("toggle_dependency down", "api dependency", needs_files=True),
    "migrations": Topic(
        "release_other deactivate_node activate_node",
        "migration global_migration dependency",
        needs_files=True,
    ),
    "networks": Topic("toggle_network down", "backend neighbour", needs_files=True),
    "renames": Topic("rename", "route route", needs_files=True),
}
ROLLBACK_TOPICS = {
    "parts": Topic("deploy_one release_other rollback_stack", "api api", needs_files=True),
    "smoke tests": Topic("smoke_test rollback_stack", needs_files=True),
    "seeds": Topic("release_seed rollback_stack", "seed seed seed", needs_files=True),
    "retries": Topic(
        "break_migration release_other rollback_stack", "retried_migration api " * 3, needs_files=True
    ),
    "replicas": Topic("add_replica rollback_stack", "uploads uploads uploads", needs_files=True),
    "proxies": Topic("add_proxy rollback_stack", "port port port", needs_files=True),
}
"""What precedes a project's rollback. Every fifth seed picks from these instead of `TOPICS`, because the
model does not know what a volume or a seed does when nodes change."""
_SHARES = {
    "start_first": 0.4,
    "rollback_start_first": 0.3,
    "rolls_back": 0.5,
    "global": 0.12,
    "canary": 0.1,
    "pairs": 0.1,
    "pre_start": 0.1,
    "budget": 0.1,
}
"""How often a setting is chosen whatever the topics are."""
_ROLLOUTS = ("release", "restart", "rollback", "rollback_to", "rollback_stack", "promote", "toggle_port")
"""The acts during which others may happen."""
_WITHOUT_COMMAND = ("lose_node", "lose_leader", "outage")
_LOST_LEADERS = Topic("lose_leader return_node return_node", meanwhile="lose_leader lose_leader")
"""The further topic of each history with three managers."""


def history_schedule(seed: int) -> Schedule:
    managers = 3 if seed % 8 == 6 else 1
    world = {"managers": managers, "workers": 2, "heartbeat_seconds": 2.0, "election_seconds": 6.0}
    return Schedule("history", seed, 1.0, world, (Step(0.0, "draw"),))


def _draw(operator: HistoryOperator, rng: random.Random, seed: int) -> Iterator[tuple[str, dict]]:
    """Yields acts with their arguments. Each is carried out before the next is drawn."""
    topics = rng.sample(list((ROLLBACK_TOPICS if seed % 5 == 4 else TOPICS).values()), rng.choice([2, 2, 3]))
    topics += [_LOST_LEADERS] * (len(operator.world.manager_names) > 1 and seed % 5 != 4)
    choices = [name for topic in topics for name in topic.choices.split() if rng.random() < 0.6]
    choices += [name for name, share in _SHARES.items() if rng.random() < share]
    for name in dict.fromkeys(choices):
        yield "choose", {"name": name}
    tools = {"compose": 3, "stack": 1, "service": 0 if any(topic.needs_files for topic in topics) else 6}
    yield "create", {"tool": weighted(rng, tools), "replicas": rng.choice([1, 2, 3, 3])}
    weights = {name: rng.choice([2, 4]) for topic in topics for name in topic.acts.split()}
    weights |= {"release": rng.choice([4, 8]), "retry": rng.choice([2, 8])}
    meanwhile = [name for topic in topics for name in topic.meanwhile.split()]
    for _ in range(rng.choice(LENGTHS)):
        possible = {name: weight for name, weight in weights.items() if ACTS[name].options(operator)}
        if operator.main not in operator.services:
            possible = {"redeploy": 1}
        name = weighted(rng, possible)
        # Variety finds more than repetition.
        weights[name] = weights.get(name, 0) * 0.7
        if meanwhile and name in _ROLLOUTS and rng.random() < 0.45:
            other = rng.choice(meanwhile)
            if options := ACTS[other].options(operator):
                delay = 0 if other == "outage" else rng.choice([1, 3, 7, 15, 15])
                yield other, {**rng.choice(options), "delay": delay}
        arguments = rng.choice(ACTS[name].options(operator))
        if seed % 3 == 1 and (mode := rng.choice(MODES)):
            arguments["mode"] = mode
        yield name, arguments
        # Few histories get the chance, and most other acts end it.
        if name == "stop" and rng.random() < 0.7:
            yield "start", {}


class DrawnRun(OperatorRun):
    """A run whose steps are drawn as it goes, unless its schedule has recorded ones."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule)
        self.counts: Counter[str] = Counter()
        self._played: list[Step] = []

    @property
    def played(self) -> Schedule:
        return replace(self.schedule, seconds=float(len(self._played)), steps=tuple(self._played))

    async def go(self) -> DrawnRun:
        with _limits(is_history_short=bool(self.schedule.seed % 2)):
            await super().go()
        return self

    def _steps(
        self, draw: Callable[[random.Random], Iterable[tuple[str, dict]]]
    ) -> Iterable[tuple[str, dict]]:
        steps = [(step.act, step.args) for step in self.schedule.steps]
        if steps == [("draw", {})]:
            return draw(random.Random(f"{self.schedule.kind} {self.schedule.seed}"))
        return steps


class HistoryRun(DrawnRun):
    """A step with a `delay` happens during the next one. A step that is not possible is skipped."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule)
        self.counts.update({f"act {name}": 0 for name in ACTS})
        self.counts.update(
            {f"check {name}": 0 for name in (*(c.__name__ for c in CHECKS), *NAME_CHECKS, *AGREEMENT_CHECKS)}
        )
        self.counts.update({f"exemption {exemption.name}": 0 for exemption in Exempt})

    def _classes(self) -> tuple[type, type]:
        return RecordingEngine, HistoryOperator

    async def go(self) -> DrawnRun:
        with pytest.MonkeyPatch.context() as patch:
            simulate_sockets(patch, sockets_of)
            return await super().go()

    async def _carry_out(self, operator: HistoryOperator) -> None:
        self._operator = operator
        tasks = 2 if self.schedule.seed % 2 else 5
        if self.schedule.seed % 2:
            operator.past.revisions_max = REVISIONS
        await operator.prepare(f"swarm update --dispatcher-heartbeat 3s --task-history-limit {tasks}")
        operator.begin_record()
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(watch_names(operator, self._judge))
            await self._play_steps()
            watching.cancel()

    async def _play_steps(self) -> None:
        operator, meanwhile = self._operator, None
        for name, args in self._steps(lambda rng: _draw(operator, rng, self.schedule.seed)):
            step = Step(float(len(self._played)), name, args)
            if _arguments(step) not in ACTS[name].options(operator):
                continue
            self._played.append(step)
            if "delay" in args:
                meanwhile = step
                continue
            await self._play(step, meanwhile if name in _ROLLOUTS else None)
            meanwhile = None
            if self.violations:
                return

    async def _play(self, step: Step, meanwhile: Step | None) -> None:
        operator = self._operator
        record = operator.record
        record.is_disturbed, record.mode = meanwhile is not None, step.args.get("mode", "")
        if meanwhile is None:
            await self._perform(step)
        elif meanwhile.act in _WITHOUT_COMMAND:
            await asyncio.gather(self._perform(meanwhile), self._perform(step))
        else:
            # The terminal runs one command at a time.
            record.is_detached = True
            await self._perform(step)
            await self._perform(meanwhile)
        for host in operator.world.hosts.values():
            host.engine.has_outage = False
        if not operator.files:
            return
        async for verdict in agreement(operator):
            self._judge(*verdict)
        await self._settle()
        for check in (*CHECKS, replicas_are_spread):
            for is_kept, details in check(record):
                self._judge(check.__name__, is_kept, details)
        self.counts.update({f"exemption {used.name}": count for used, count in record.exemptions.items()})
        operator.past.add(record)
        operator.begin_record()

    async def _perform(self, step: Step) -> None:
        if delay := step.args.get("delay"):
            await asyncio.sleep(delay)
        self.counts[f"act {step.act}"] += 1
        await ACTS[step.act].perform(self._operator, **_arguments(step))

    async def _settle(self) -> None:
        """Waits until the awaited checks hold and nothing changes any more, or until the time is up."""
        world, record = self._operator.world, self._operator.record
        began = changed_at = world.time()
        seen = None
        while world.time() < began + SETTLE_SECONDS:
            now = record.after = self._operator.look()
            servers = [service for service in now.services.values() if not service.settings.is_job]
            down = {name for name, node in now.nodes.items() if node.status.state != pb.NODE_STATE_READY}
            state = down, [(service.state, service.serving) for service in servers]
            if state != seen:
                seen, changed_at = state, now.time
            quiet_seconds = STALL_SECONDS if any(service.is_rolling for service in servers) else QUIET_SECONDS
            is_quiet = down == now.lost and now.time >= changed_at + quiet_seconds
            trial = replace(record, exemptions=Counter())
            if is_quiet and all(is_kept for check in AWAITED for is_kept, _ in check(trial)):
                return
            await asyncio.sleep(QUIET_SECONDS / 3)

    def _judge(self, check: str, is_kept: bool, details: str) -> None:
        self.counts[f"check {check}"] += 1
        if not is_kept:
            self._operator.world.invariants.violation(f"not true: {check.replace('_', ' ')} ({details})")


def _arguments(step: Step) -> dict:
    return {name: value for name, value in step.args.items() if name not in ("delay", "mode")}


@contextmanager
def _limits(*, is_history_short: bool) -> Iterator[None]:
    """Slows down the polls that a single healthy manager does not need, and lets it keep fewer revisions."""
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(liveness, "POLL_SECONDS", 2.0))
        stack.enter_context(mock.patch.object(membership, "REACHABILITY_SECONDS", 30.0))
        # A module that was imported later would keep the small limit for good.
        for name in COMMAND_MODULES:
            importlib.import_module(name)
        modules = [module for name, module in sys.modules.items() if name.startswith("swarmlet.")]
        for module in modules if is_history_short else ():
            for name, value in (("REVISIONS_SHOWN", REVISIONS), ("REVISIONS_KEPT", REVISIONS + 1)):
                if name in vars(module):
                    stack.enter_context(mock.patch.object(module, name, value))
        yield
