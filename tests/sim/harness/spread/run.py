"""Draws a layout of nodes, two services and some acts from a seed, and checks the spread after each act."""

import asyncio
import random
from collections.abc import Iterator
from typing import Any

from tests.sim.harness.histories.containers import Container
from tests.sim.harness.runs.history_runs import DrawnRun
from tests.sim.harness.runs.operator_schedule import weighted
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.spread.model import judge_spread
from tests.sim.harness.spread.operator import SpreadEngine, SpreadOperator

ACTS = {
    "scale": 4.0,
    "release": 2.0,
    "crash": 1.0,
    "outage": 1.5,
    "break_node": 1.5,
    "repair_node": 1.0,
    "lose_node": 2.0,
    "deactivate_node": 1.5,
    "return_node": 2.0,
    "rebalance": 0.7,
}
"""With their weights."""
ZONES = {2: ("abb", "aab", "cbb", "abc"), 3: ("aabb", "abbb", "abcc", "bbba"), 4: ("aabbb", "abbcc", "aaabc")}
"""The zones of all nodes, by the number of workers."""
QUIET_SECONDS = 3.0
"""Longer than a failing container runs."""
SETTLE_SECONDS = 200.0


def spread_schedule(seed: int) -> Schedule:
    workers = random.Random(f"nodes {seed}").choice([2, 2, 3, 3, 4])
    world = {"managers": 1, "workers": workers, "heartbeat_seconds": 2.0, "election_seconds": 6.0}
    return Schedule("spread", seed, 1.0, world, (Step(0.0, "draw"),))


def _draw(operator: SpreadOperator, rng: random.Random) -> Iterator[tuple[str, dict]]:
    """Yields acts with their arguments. Each is carried out before the next is drawn."""
    nodes = list(operator.zones)
    reserved_gib = rng.choice([0, 0, 0, 2, 3])
    yield (
        "set_up",
        {
            "zones": rng.choice(ZONES[len(nodes) - 1]),
            "history_limit": rng.choice([0, 2, 5, 5]),
            "slow_node": rng.choice(["", rng.choice(nodes)]),
            "small_node": rng.choice(nodes) if reserved_gib else "",
        },
    )
    for name, gib in [("web", reserved_gib), ("api", 0)][: rng.choice([1, 2])]:
        traits = ["by_zone"] * (rng.random() < 0.55) + rng.choice([[], [], ["pairs"], ["all_at_once"]])
        # A task that starts first needs room beside the old one, and takes it wherever that is.
        traits += ["start_first"] * (not gib and rng.random() < 0.3)
        replicas = rng.choice([1, 2, 2, 3, 3, 3, 4, 5, 6])
        yield "create", {"name": name, "replicas": replicas, "traits": traits, "reserved_gib": gib}
    weights = dict(ACTS)
    for _ in range(rng.choice([3, 4, 5, 6])):
        act = weighted(rng, {act: weight for act, weight in weights.items() if operator.options(act)})
        weights[act] *= 0.7
        yield act, rng.choice(operator.options(act))


class SpreadRun(DrawnRun):
    """A step that is not possible is skipped."""

    def _classes(self) -> tuple[type, type]:
        return SpreadEngine, SpreadOperator

    async def _carry_out(self, operator: SpreadOperator) -> None:
        self._operator = operator
        self.counts.update({f"act {act}": 0 for act in ACTS})
        for act, args in self._steps(lambda rng: _draw(operator, rng)):
            if act in ACTS and not (operator.services and args in operator.options(act)):
                continue
            self._played.append(Step(float(len(self._played)), act, args))
            self.counts[f"act {act}"] += 1
            began, before = operator.world.time(), self._running()
            await getattr(operator, act)(**args)
            self._judge("all replicas run", await self._settle(), str(self._running()))
            for name, after in self._running().items() if not self.violations else ():
                self._check(name, act, args, began, before.get(name, []), after)
            if self.violations:
                return

    def _running(self) -> dict[str, list[Container]]:
        return {name: self._operator.running(name) for name in self._operator.services}

    async def _settle(self) -> bool:
        """Waits until all replicas have run for a moment; False if the time is up first."""
        world, seen = self._operator.world, None
        end = world.time() + SETTLE_SECONDS
        while self._operator.services and world.time() < end:
            running = self._running() if self._operator.is_complete() else None
            if running is not None and running == seen:
                break
            seen = running
            await asyncio.sleep(QUIET_SECONDS if running else 1.0)
        return world.time() < end

    def _check(
        self,
        name: str,
        act: str,
        args: dict[str, Any],
        began: float,
        before: list[Container],
        after: list[Container],
    ) -> None:
        is_subject = args.get("name") == name
        layout = self._operator.layout(name, began)
        if is_subject and act == "release" and self._operator.services[name].lacks_room_to_update(before):
            return
        for is_even, details in judge_spread(
            layout, before, after, is_rebalanced=is_subject and act == "rebalance"
        ):
            self._judge(f"replicas are spread after {act.replace('_', ' ')}", is_even, details)
        if is_subject and act in ("release", "rebalance"):
            return
        stopped = [
            run for run in before if run.was_stopped and self._operator.absent.get(run.node) != "drain"
        ]
        surplus = max(len(before) - len(after), 0)
        self._judge("no healthy replica moves unasked", len(stopped) == surplus, str(stopped))
        if surplus:
            self._judge("the first replica stays", before[0] in after, str(stopped))

    def _judge(self, check: str, is_kept: bool, details: str) -> None:
        self.counts[f"check {check}"] += 1
        if not is_kept:
            self._operator.world.invariants.violation(f"not true: {check} ({details})")
