"""What a manager that is cut off from the others does to the cluster, and what it tells its clients.

Rounds first in which a follower hears nobody for a while and is then healed: clients of
the other managers write without a pause, no call of theirs may fail, and the leader must
stay the same. Then rounds in which the leader is the one cut off: its clients read what
the others' clients write meanwhile. It may answer with the newest state or an error,
never with old state, and after the healing it must answer for the new leader.

Needs root and nft: cutting is done by the kernel's packet filter.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from dataclasses import dataclass, field
from itertools import count
from time import monotonic
from uuid import uuid4

import structlog

from benchmarks.harness import Report, fresh_lab, require, run
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.lab import partitions
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from swarmlet.raft.state import RaftSettings

CALL_TIMEOUT_SECONDS = 12.0
"""More than a manager takes to say that it cannot."""
RESPONSE_SECONDS_MAX = 11.0
AFTER_SECONDS_MAX = 5.0
PAUSE_SECONDS = 0.02
CALM_SECONDS = 3.0
"""After a healing: a returning manager would depose the leader in that time if it did."""
READY_TIMEOUT_SECONDS = 120.0
LEADS = b"this manager leads"


log = structlog.get_logger(__name__)


@dataclass
class Calls:
    seconds: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


async def measure(options: argparse.Namespace, report: Report) -> None:
    require(partitions.require_cut)
    async with fresh_lab() as lab:
        await _cut_followers(lab, options, report)
        await _cut_leaders(lab, options, report)


# ---- a follower


async def _cut_followers(lab: Lab, options: argparse.Namespace, report: Report) -> None:
    calls = Calls()
    changes = 0
    back = []
    for round_ in range(options.rounds):
        leader = await lab.leader()
        followers = [node.name for node in lab.layout.managers if node.name != leader]
        cut = followers[round_ % len(followers)]
        requested = [node.name for node in lab.layout.managers if node.name != cut]
        before = _elections(lab)
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as clients:
            for name in requested:
                clients.create_task(_write(lab, name, calls, stop))
            await lab.cut(cut)
            try:
                await asyncio.sleep(options.seconds)
            finally:
                await lab.heal(cut)
            healed = monotonic()
            await lab.wait_ready([node.name for node in lab.layout.managers], timeout=READY_TIMEOUT_SECONDS)
            back.append(monotonic() - healed)
            await asyncio.sleep(CALM_SECONDS)
            stop.set()
        changes += _elections(lab) - before
        log.info("round done", round=round_ + 1, changes=changes, failed=len(calls.failures), back=back[-1])
    for failure in calls.failures[:5]:
        report.rows.append(("a failed write", failure, "", ""))
    report.figure("follower cut off: changes of the leader", changes, at_most=0)
    report.figure("follower cut off: writes of the others", len(calls.seconds))
    report.figure("follower cut off: failed writes of the others", len(calls.failures), at_most=0)
    slow = sorted(calls.seconds)
    report.figure("follower cut off: a write of the others, p50", slow[len(slow) // 2], unit="s")
    report.figure("follower cut off: a write of the others, max", slow[-1], unit="s")
    report.spread("follower healed: Ready again", back)


async def _write(lab: Lab, name: str, calls: Calls, stop: asyncio.Event) -> None:
    async with lab.connect(name) as client:
        while not stop.is_set():
            word = uuid4().hex
            request = pb.CreateConfigRequest(
                operation_id=word, spec=pb.ConfigSpec(name=word, data=b"x" * 200)
            )
            began = monotonic()
            call = client.control.CreateConfig(
                # A busy machine may take longer to connect to the socket than the client's patience.
                request,
                timeout=CALL_TIMEOUT_SECONDS,
                wait_for_ready=True,
            )
            try:
                await result_or_raise(call)
            except SwarmletError as error:
                calls.failures.append(f"{name}: {error.message}")
            else:
                calls.seconds.append(monotonic() - began)
            await asyncio.sleep(PAUSE_SECONDS)


def _elections(lab: Lab) -> int:
    """How often any of the managers took the lead, by their own word."""
    return sum(node.log.read_bytes().count(LEADS) for node in lab.layout.managers)


# ---- the leader


@dataclass
class Truth:
    """What is written so far, and what readers made of it."""

    acknowledged: int = -1
    stale: int = 0
    answers: int = 0
    errors: int = 0
    slowest: float = 0.0


async def _cut_leaders(lab: Lab, options: argparse.Namespace, report: Report) -> None:
    election_seconds = RaftSettings().election_seconds_max
    truth = Truth()
    elsewhere, back = [], []
    for round_ in range(options.leader_rounds):
        truth.acknowledged = -1
        leader = await lab.leader()
        others = [node.name for node in lab.layout.managers if node.name != leader]
        label = f"truth{round_}"
        await _put(lab, leader, label, 0)
        truth.acknowledged = 0
        stop = asyncio.Event()
        await lab.cut(leader)
        began = monotonic()
        async with asyncio.TaskGroup() as clients:
            writer = clients.create_task(_advance(lab, others, label, truth, stop))
            for _ in range(2):
                clients.create_task(_read(lab, leader, label, truth, stop, began + election_seconds))
            await asyncio.sleep(options.leader_seconds)
            stop.set()
        elsewhere.append(writer.result() - began)
        await lab.heal(leader)
        healed = monotonic()
        await _answers_again(lab, leader, label, truth)
        back.append(monotonic() - healed)
        await lab.wait_ready([node.name for node in lab.layout.managers])
    if not options.leader_rounds:
        return
    report.figure("leader cut off: its answers after an election timeout", truth.answers)
    report.figure("leader cut off: stale ones among them", truth.stale, at_most=0)
    report.figure("leader cut off: its refusals", truth.errors)
    report.figure(
        "leader cut off: longest wait for an answer of it",
        truth.slowest,
        unit="s",
        at_most=RESPONSE_SECONDS_MAX,
    )
    report.spread("leader cut off: first write by the others", elsewhere, worst=AFTER_SECONDS_MAX)
    report.spread("leader healed: it answers for the new leader", back, worst=AFTER_SECONDS_MAX)


async def _put(lab: Lab, name: str, label: str, number: int) -> None:
    word = f"{label}-{number}"
    async with lab.connect(name) as client:
        spec = pb.ConfigSpec(name=word, data=b"x")
        request = pb.CreateConfigRequest(operation_id=word, spec=spec)
        await result_or_raise(client.control.CreateConfig(request, timeout=CALL_TIMEOUT_SECONDS))


async def _advance(lab: Lab, names: list[str], label: str, truth: Truth, stop: asyncio.Event) -> float:
    """Writes 1, 2, 3... by the managers that hear each other; returns when the first was acknowledged."""
    first = 0.0
    for number in count(1):
        while True:
            with contextlib.suppress(SwarmletError):
                await _put(lab, names[number % len(names)], label, number)
                break
        truth.acknowledged = number
        first = first or monotonic()
        if stop.is_set():
            return first
        await asyncio.sleep(PAUSE_SECONDS)
    raise AssertionError("counting does not end")


async def _newest(client: NodeClient, label: str, *, timeout: float) -> int:
    request = pb.ListConfigsRequest(filters=[pb.Filter(key="name", values=[f"{label}-"])])
    found = (await result_or_raise(client.control.ListConfigs(request, timeout=timeout))).configs
    return max((int(config.spec.name.rpartition("-")[2]) for config in found), default=-1)


async def _read(
    lab: Lab, name: str, label: str, truth: Truth, stop: asyncio.Event, not_before: float
) -> None:
    """Asks the manager that is cut off; what it says must hold what was acknowledged before the question."""
    async with lab.connect(name) as client:
        while not stop.is_set():
            known, began = truth.acknowledged, monotonic()
            try:
                newest = await _newest(client, label, timeout=CALL_TIMEOUT_SECONDS)
            except SwarmletError:
                truth.errors += 1
            else:
                truth.stale += newest < known
                truth.answers += began >= not_before
            truth.slowest = max(truth.slowest, monotonic() - began)
            await asyncio.sleep(PAUSE_SECONDS)


async def _answers_again(lab: Lab, name: str, label: str, truth: Truth) -> None:
    known = truth.acknowledged
    async with lab.connect(name) as client, asyncio.timeout(60.0):
        while True:
            with contextlib.suppress(SwarmletError):
                newest = await _newest(client, label, timeout=CALL_TIMEOUT_SECONDS)
                truth.stale += newest < known
                return
            await asyncio.sleep(PAUSE_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.follower_cut", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="how often a follower is cut off")
    parser.add_argument("--seconds", type=float, default=60.0, help="for how long, each time")
    parser.add_argument("--leader-rounds", type=int, default=5, help="how often the leader is cut off")
    parser.add_argument("--leader-seconds", type=float, default=15.0)
    return run("follower_cut", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
