"""What is done to the nodes of a tortured cluster: planned from a seed, then done.

A round is a few faults that overlap, mostly on a minority of the managers, sometimes on
more. At its end everything is undone.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from swarmlet.api.errors import FailedPrecondition
from tests.torture import links
from tests.torture.rig import Rig, can_cut, kill_daemon

ROUND_STARTS_SECONDS = 1.5
SECONDS = {
    "kill daemon": (0.1, 3.0),
    "kill node": (0.1, 5.0),
    "freeze": (0.1, 5.0),
    "cut": (0.3, 6.0),
    "cut pair": (0.3, 6.0),
    "cut pair one way": (0.3, 6.0),
    "fill disk": (0.5, 4.0),
}
"""The kinds of faults, and for how long each may last. An election takes 0.5 to 1 s."""


@dataclass(frozen=True)
class Fault:
    kind: str
    nodes: tuple[str, ...]
    after_seconds: float
    seconds: float

    def __str__(self) -> str:
        return f"{self.kind} {' '.join(self.nodes)} at +{self.after_seconds:.2f} s for {self.seconds:.2f} s"


def possible_kinds(rig: Rig) -> list[str]:
    """Without root nothing can be cut, and nodes have no disks of their own."""
    cuts = ["cut", "cut pair", "cut pair one way"] if can_cut() else []
    return ["kill daemon", "kill node", "freeze", *cuts, *(["fill disk"] if rig.disks else [])]


def plan_round(
    rng: random.Random, *, managers: Sequence[str], workers: Sequence[str], kinds: Sequence[str]
) -> list[Fault]:
    """Each node has at most one fault of a round."""
    minority = (len(managers) - 1) // 2
    most = rng.choices([1, minority, len(managers)], [0.5, 0.25, 0.25])[0]
    victims = rng.sample(list(managers), rng.randint(1, max(1, most)))
    victims += [name for name in workers if rng.random() < 0.3]
    rng.shuffle(victims)
    faults: list[Fault] = []
    while victims:
        kind = rng.choice(kinds)
        chosen = [victims.pop()]
        if kind.startswith("cut pair"):
            others = [name for name in managers if name != chosen[0]]
            other = rng.choice([name for name in others if name in victims] or others)
            if other in victims:
                victims.remove(other)
            elif any(other in fault.nodes for fault in faults):
                kind = "freeze"
            if kind.startswith("cut pair"):
                chosen.append(other)
        shortest, longest = SECONDS[kind]
        seconds = rng.uniform(shortest, longest) if rng.random() < 0.7 else shortest
        faults.append(Fault(kind, tuple(chosen), rng.uniform(0, ROUND_STARTS_SECONDS), seconds))
    return faults


async def do_round(rig: Rig, faults: Sequence[Fault], done: Counter[str]) -> None:
    async with asyncio.TaskGroup() as group:
        for fault in faults:
            group.create_task(_do(rig, fault))
            done[fault.kind] += 1


async def _do(rig: Rig, fault: Fault) -> None:
    await asyncio.sleep(fault.after_seconds)
    context = {
        "kill daemon": _killed,
        "kill node": _killed,
        "freeze": _frozen,
        "cut": _cut,
        "cut pair": _pair_cut,
        "cut pair one way": _pair_cut,
        "fill disk": _full,
    }[fault.kind]
    async with context(rig, fault):
        rig.note(f"{fault.kind} {' '.join(fault.nodes)}")
        await asyncio.sleep(fault.seconds)
        rig.note(f"end of {fault.kind} {' '.join(fault.nodes)}")


@asynccontextmanager
async def _killed(rig: Rig, fault: Fault) -> AsyncIterator[None]:
    (name,) = fault.nodes
    rig.expect_down([name])
    if fault.kind == "kill node":
        await rig.lab.kill(name)
    else:
        await asyncio.to_thread(kill_daemon, rig.lab, name)
    yield
    await rig.start(name)


@asynccontextmanager
async def _frozen(rig: Rig, fault: Fault) -> AsyncIterator[None]:
    (name,) = fault.nodes
    # A node that is just being frozen may have started a process meanwhile, or ended.
    with contextlib.suppress(FailedPrecondition):
        await rig.lab.pause(name)
    yield
    with contextlib.suppress(FailedPrecondition):
        await rig.lab.resume(name)


@asynccontextmanager
async def _cut(rig: Rig, fault: Fault) -> AsyncIterator[None]:
    (name,) = fault.nodes
    async with rig.filter_changes:
        await rig.lab.cut(name)
    try:
        yield
    finally:
        async with rig.filter_changes:
            await rig.lab.heal(name)


@asynccontextmanager
async def _pair_cut(rig: Rig, fault: Fault) -> AsyncIterator[None]:
    lab_id = rig.lab.layout.id
    one, other = (rig.lab.layout.node(name) for name in fault.nodes)
    one_way = fault.kind.endswith("one way")
    async with rig.filter_changes:
        await asyncio.to_thread(links.cut_pair, lab_id, one, other, one_way=one_way)
    try:
        yield
    finally:
        async with rig.filter_changes:
            await asyncio.to_thread(links.heal_pair, lab_id, one, other)


@asynccontextmanager
async def _full(rig: Rig, fault: Fault) -> AsyncIterator[None]:
    (name,) = fault.nodes
    freed = rig.freed[name] = asyncio.Event()
    await asyncio.to_thread(rig.disks[name].fill)
    try:
        yield
    finally:
        await asyncio.to_thread(rig.disks[name].free)
        freed.set()
