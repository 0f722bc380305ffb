"""10,000 tasks in 200 services on 1,000 nodes: how long it takes, and who waits for it.

With `--part published`, what changes cost that every node has to know (`published`). The leader
is in this process (`leader`), its agents are in another. All is real but the tasks, which are
timers.

Heartbeats are late by as much as the leader's event loop is late with what is due; what the
machine itself made it wait, because others had the processors, is told apart.

`--baseline 927326a` first runs that revision's own benchmark with the same sizes, and compares the
leader's processor time.
"""

import argparse
import asyncio
import json
import logging
import subprocess
import sys
import tempfile
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from pathlib import Path
from time import monotonic, process_time
from typing import Any

import psutil
import structlog

from benchmarks import published
from benchmarks.harness import Report, require_program, run
from benchmarks.leader import Leader, until
from benchmarks.member import Clock
from benchmarks.state50 import histogram, shown
from swarmlet.api import pb
from swarmlet.control.control import Control
from swarmlet.node.process import eventloop
from tests.clusters.control import service_spec
from tests.clusters.prerequisites import PeerMissing

ASSIGNED_SECONDS_MAX = 30.0
PLANNED_SECONDS_MAX = 0.020
LATE_SECONDS_MAX = 0.050
RSS_BYTES_MAX = 1 << 30
IDLE_SHARE = 0.00005
"""The share of a core for each node."""
WAITING = (pb.TASK_STATE_NEW, pb.TASK_STATE_PENDING)
GRACE_SECONDS = 3.0
"""Three heartbeat periods."""
CREATORS = 8
CHANGES = 20
PROCESSOR_TIMES = ("created and assigned, processor time", "then running, processor time")
BASELINE_RATIO_MAX = 0.7


def a_spec(number: int, replicas: int) -> pb.ServiceSpec:
    """Builds a typical service spec. Some have constraints, reservations and preferences."""
    spec = service_spec(f"service{number:03}", ["image:1", "serve"], replicas=replicas)
    template = spec.task_template
    template.container_spec.env.extend(f"SETTING_{i}=value of setting {i}" for i in range(8))
    template.container_spec.labels["team"] = f"team{number % 10}"
    template.resources.reservations.memory_bytes = 64 << 20
    if number % 4 == 1:
        template.placement.constraints.append("node.role==worker")
    if number % 4 == 2:
        template.placement.constraints.append(f"node.labels.zone!=zone{number % 3}")
    if number % 4 == 3:
        template.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    return spec


async def create_all(control: Control, services: int, replicas: int) -> None:
    """Creates the services, a few at a time."""
    waiting = list(range(services))

    async def create_some() -> None:
        while waiting:
            spec = a_spec(waiting.pop(0), replicas)
            await control.create_service(pb.CreateServiceRequest(spec=spec))

    await asyncio.gather(*(create_some() for _ in range(CREATORS)))


async def change_one(leader: Leader, control: Control, number: int) -> tuple[float, float]:
    """Scales a service up: seconds from the stored change to the new task, and until that has a node."""
    service = leader.store.view.services.by_name(f"service{number:03}")
    assert service is not None
    spec = pb.ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.mode.replicated.replicas += 1
    changed = planned = 0.0
    with leader.store.watching(lambda change: _is_of(change.current, service.id)) as watcher:
        request = pb.UpdateServiceRequest(service_id=service.id, version=service.version.index, spec=spec)
        calling = asyncio.create_task(control.update_service(request))
        while True:
            for change in await watcher.next():
                if isinstance(change.new, pb.Service):
                    changed = changed or monotonic()
                elif isinstance(change.new, pb.Task) and change.old is None:
                    planned = monotonic()
                elif isinstance(change.new, pb.Task) and change.new.status.state == pb.TASK_STATE_ASSIGNED:
                    await calling
                    return planned - changed, monotonic() - changed


def _is_of(value: object, service_id: str) -> bool:
    return getattr(value, "service_id", "") == service_id or getattr(value, "id", "") == service_id


def judge(report: Report, what: str, clock: Clock) -> None:
    late = clock.taken()
    own, with_others = late["own"], late["all"]
    report.figures[f"{what}, histogram"] = histogram(own)
    latest = max(own) * 1000
    report.figure(f"{what}, latest heartbeat", latest, unit="ms", at_most=LATE_SECONDS_MAX * 1000)
    report.figure(f"{what}, with what others took", max(with_others) * 1000, unit="ms")
    print(f"{what}: {shown(own)}", flush=True)


async def silences(agents: asyncio.subprocess.Process) -> dict[str, float]:
    """The longest time in which each agent has sent nothing, since the previous call."""
    assert agents.stdin is not None and agents.stdout is not None
    agents.stdin.write(b"\n")
    silent = {}
    while words := (await agents.stdout.readline()).decode().split():
        silent[words[0]] = float(words[1])
    return silent


async def judge_downs(report: Report, leader: Leader, agents: asyncio.subprocess.Process) -> None:
    """The agents share one process, which can be so late that the leader is right to call them down."""
    silent = await silences(agents)
    report.figure("longest silence of an agent", max(silent.values()), unit="s")
    report.figure("nodes called down", len(leader.downs))
    wronged = [name for name in leader.downs if silent[name] < GRACE_SECONDS]
    report.figure("nodes called down that had sent in time", len(wronged), at_most=0)
    if wronged:
        report.figure("their shortest silence", min(silent[name] for name in wronged), unit="s")


async def timed(report: Report, what: str, work: Awaitable[object], *, at_most: float | None = None) -> None:
    began, used = monotonic(), process_time()
    await work
    report.figure(what, monotonic() - began, unit="s", at_most=at_most)
    report.figure(f"{what}, processor time", process_time() - used, unit="s")


def measure_baseline(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the figures of the revision `options.baseline`. Blocks; raises PeerMissing without it."""
    require_program("git", package="git")
    command = ["git", "-C", str(Path(__file__).parents[1]), "archive", options.baseline]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        raise PeerMissing(archive.stderr.decode().strip())
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as checkout:
        subprocess.run(["tar", "-x", "-C", checkout], input=archive.stdout, check=True)
        found = Path(checkout, "figures.json")
        command = [sys.executable, "-m", "benchmarks.scale", f"--json={found}"]
        for name in ("nodes", "managers", "services", "tasks", "directory"):
            command.append(f"--{name}={getattr(options, name)}")
        subprocess.run(command + ["--grpc"] * options.grpc, cwd=checkout, check=False)
        if not found.exists():
            raise PeerMissing("its benchmark failed")
        figures: dict[str, Any] = json.loads(found.read_text())["figures"]
        return figures


async def measure(options: argparse.Namespace, report: Report) -> None:
    baseline = None
    if options.baseline:
        with report.unless_missing(options.baseline):
            if options.part != "tasks":
                raise PeerMissing("--baseline compares only --part tasks")
            baseline = await asyncio.to_thread(measure_baseline, options)
    await measure_here(options, report)
    if baseline is not None:
        here, before = (_processor_seconds(figures) for figures in (report.figures, baseline))
        report.figure("until all run, processor time", here, unit="s")
        report.figure(f"the same of {options.baseline}", before, unit="s")
        report.figure("ratio of the processor times", here / before, at_most=BASELINE_RATIO_MAX)


def _processor_seconds(figures: dict[str, Any]) -> float:
    return float(sum(figures[name] for name in PROCESSOR_TIMES))


async def measure_here(options: argparse.Namespace, report: Report) -> None:
    replicas = options.tasks // options.services
    total = replicas * options.services
    async with AsyncExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmlet-bench-", dir=options.directory))
        )
        leader = Leader(directory)
        tasks = leader.store.view.tasks
        is_published = options.part == "published"
        control = await stack.enter_async_context(leader.leading(options.nodes, options.managers))
        began, used = monotonic(), process_time()
        if not is_published:
            nodes = leader.agents(options.nodes, by_grpc=options.grpc, runtime="simulated")
        elif options.grpc:
            # Only nodes of runtime docker have the overlays, and know each other.
            nodes = leader.agents(options.nodes, by_grpc=True, runtime="docker")
        else:
            nodes = leader.light_nodes(options.nodes)
        others = await stack.enter_async_context(nodes)
        # The leader's own node had no agent until now.
        leader.downs.clear()
        report.figure("nodes ready", monotonic() - began, unit="s")
        report.figure("nodes ready, processor time", process_time() - used, unit="s")
        leader.clock.taken()
        if is_published:
            await timed(report, "nodes spread over the managers", leader.spread())
            report.figure("idle, of a core", await published.idle(leader), at_most=options.nodes * IDLE_SHARE)
            await published.measure(
                leader, control, options.services, report, with_updates=not options.without_updates
            )
            report.figure("nodes called down", len(leader.downs), at_most=0)
            if not options.grpc:
                await published.judge_stops(others, report)
            return

        async def assign() -> None:
            await create_all(control, options.services, replicas)
            await until(
                lambda: len(tasks) >= total and not any(tasks.count("state", state) for state in WAITING)
            )

        await silences(others)
        await timed(report, "created and assigned", assign(), at_most=ASSIGNED_SECONDS_MAX)
        await timed(
            report, "then running", until(lambda: tasks.count("state", pb.TASK_STATE_RUNNING) >= total)
        )
        judge(report, "creating", leader.clock)
        await judge_downs(report, leader, others)

        waits = [await change_one(leader, control, number % options.services) for number in range(CHANGES)]
        report.spread("a change is planned", [planned for planned, _ in waits], worst=PLANNED_SECONDS_MAX)
        report.spread("and its task has a node", [assigned for _, assigned in waits])
        judge(report, "changing", leader.clock)

        memory = [
            process.memory_info().rss / (1 << 20)
            for process in (psutil.Process(), psutil.Process(others.pid))
        ]
        report.figure("resident memory of the leader", memory[0], unit="MiB")
        report.figure("and of all agents", sum(memory), unit="MiB", at_most=RSS_BYTES_MAX / (1 << 20))


if __name__ == "__main__":
    arguments = argparse.ArgumentParser(prog="python -m benchmarks.scale")
    arguments.add_argument("--nodes", type=int, default=1_000, help="default 1000")
    arguments.add_argument("--managers", type=int, default=3, help="default 3")
    arguments.add_argument("--services", type=int, default=200, help="default 200")
    arguments.add_argument(
        "--tasks", type=int, default=10_000, help="in all services together; default 10000"
    )
    arguments.add_argument("--part", choices=("tasks", "published"), default="tasks", help="default tasks")
    arguments.add_argument(
        "--without-updates",
        action="store_true",
        help="of published services: with thousands of nodes, the process that stands for them falls behind",
    )
    arguments.add_argument("--baseline", metavar="REVISION", help="of this repository, to compare with")
    arguments.add_argument("--grpc", action="store_true", help="sessions by gRPC in a swarm of any size")
    arguments.add_argument(
        "--directory", default="/tmp", help="for the leader's state; /dev/shm where others keep the disk busy"
    )
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    raise SystemExit(run("scale", measure, arguments, runner=eventloop.run))
