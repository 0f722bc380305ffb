"""Durable writes by three managers, beside Docker's swarm mode on the same machine in the same run.

Both systems start with fresh state, and take turns. A client is a task of this process on the leader's
socket, and creates configs of 200 bytes or 4 KB. A rate is the median of the turns, and p99 is that of all
calls. Docker's side needs root, and Debian's docker.io, iptables and iproute2.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import count
from time import perf_counter

import uvloop

from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc.blocking import CallFailed
from tests.clusters.control import CALL_TIMEOUT_SECONDS
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.temporary_lab import fresh_lab

Write = Callable[[str, bytes], Awaitable[None]]
"""Creates a config from a new name and its data."""

OURS, DOCKER = "swarmlet", "docker"
CREATE_CONFIG = "/swarmlet.v1.Control/CreateConfig"
RATIO_MIN = 3.0
SETTLE_SECONDS = 0.3


@dataclass(frozen=True)
class Case:
    clients: int
    size_bytes: int
    writes: int
    """The number of writes in one turn."""

    def __str__(self) -> str:
        plural = "s" if self.clients > 1 else ""
        return f"{self.clients} client{plural}, {self.size_bytes} B"


CASES = (
    Case(1, 200, 250),
    Case(8, 200, 800),
    Case(1, 4096, 250),
    Case(8, 4096, 800),
)


@dataclass
class Turns:
    """What one system showed in one case."""

    per_second: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)

    @property
    def rate(self) -> float:
        return statistics.median(self.per_second)

    @property
    def p50(self) -> float:
        return statistics.median(self.seconds)

    @property
    def p99(self) -> float:
        return sorted(self.seconds)[int(len(self.seconds) * 0.99)]


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with AsyncExitStack() as stack:
        systems: dict[str, Write] = {OURS: await _swarmlet(stack)}
        with report.unless_missing(DOCKER):
            systems[DOCKER] = await _docker(stack)
        turns = {(case, system): Turns() for case in CASES for system in systems}
        names = (f"w{number}" for number in count())
        for _ in range(options.rounds):
            for case, system in turns:
                await asyncio.sleep(SETTLE_SECONDS)
                await _turn(systems[system], case, names, turns[case, system])
    for case in CASES:
        _print_figures(report, case, turns[case, OURS], turns.get((case, DOCKER)))


async def _swarmlet(stack: AsyncExitStack) -> Write:
    lab = await stack.enter_async_context(fresh_lab())
    path = lab.layout.node(await lab.leader()).socket
    free: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    stack.callback(lambda: [writer.close() for _, writer in free])

    async def write(name: str, data: bytes) -> None:
        """Writes on a kept connection, as Docker's client does. The lab's client would need threads."""
        request = pb.CreateConfigRequest(operation_id=name, spec=pb.ConfigSpec(name=name, data=data))
        reader, writer = free.pop() if free else await asyncio.open_unix_connection(path)
        payload = request.SerializeToString()
        writer.write(
            frames.request_frame(1, CREATE_CONFIG, payload, timeout=CALL_TIMEOUT_SECONDS, metadata=())
        )
        splitter = frames.Splitter()
        while not (responses := list(splitter.feed(await reader.read(1 << 16)))):
            if reader.at_eof():
                raise ConnectionResetError("the leader closed the connection")
        CallFailed.payload_of(responses[0])
        free.append((reader, writer))

    return write


async def _docker(stack: AsyncExitStack) -> Write:
    swarm = await stack.enter_async_context(fresh_swarm())
    leader = await swarm.leader()

    async def write(name: str, data: bytes) -> None:
        await swarm.create_config(leader, name, data)

    return write


async def _turn(write: Write, case: Case, names: Iterator[str], turns: Turns) -> None:
    left = iter(range(case.writes))

    async def client() -> None:
        for _ in left:
            data = os.urandom(case.size_bytes)
            began = perf_counter()
            await write(next(names), data)
            turns.seconds.append(perf_counter() - began)

    # One each, unmeasured: connections are made at the first call.
    await asyncio.gather(*(write(next(names), os.urandom(case.size_bytes)) for _ in range(case.clients)))
    began = perf_counter()
    async with asyncio.TaskGroup() as clients:
        for _ in range(case.clients):
            clients.create_task(client())
    turns.per_second.append(case.writes / (perf_counter() - began))


def _print_figures(report: Report, case: Case, ours: Turns, theirs: Turns | None) -> None:
    for system, turns in ((OURS, ours), (DOCKER, theirs)):
        if turns is None:
            continue
        report.figure(f"{case}: {system}", turns.rate, unit="/s")
        report.figure(f"{case}: {system}, p50", turns.p50 * 1e3, unit="ms")
        bound = theirs.p99 * 1e3 if theirs and system == OURS else None
        report.figure(f"{case}: {system}, p99", turns.p99 * 1e3, unit="ms", at_most=bound)
    if theirs is not None:
        report.figure(
            f"{case}: writes per second, {OURS} / {DOCKER}",
            ours.rate / theirs.rate,
            at_least=RATIO_MIN,
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.writes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="turns of every system in every case")
    # The clients of all systems, so that less of what is measured is theirs.
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    return run("writes", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
