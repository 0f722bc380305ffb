"""Durable writes by three managers, beside Docker's swarm mode on the same machine in the same run.

Both systems start with fresh state, and take turns. A client is a task of this process on the leader's
socket, and creates configs of 200 bytes or 4 KB, or services with a published port and no replicas. A rate is
the median of the turns, and p99 is that of all calls. `--against` adds an earlier commit as a third system.
Docker's side needs root, and Debian's docker.io, iptables and iproute2.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from time import perf_counter
from typing import NamedTuple
from unittest import mock

import uvloop
from google.protobuf.message import Message

from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc.blocking import CallFailed
from tests.clusters.control import CALL_TIMEOUT_SECONDS
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.temporary_lab import fresh_lab
from tests.released import sources

OURS, DOCKER = "swarmlet", "docker"
IMAGE = "example.invalid/none:1"
EARLIER_RATIO_MIN = 0.9
SETTLE_SECONDS = 0.3


class System(NamedTuple):
    create_config: Callable[[str, bytes], Awaitable[object]]
    create_service: Callable[[str, int], Awaitable[object]]
    """Takes a name and the port to publish."""
    remove_service: Callable[[str], Awaitable[object]]


@dataclass(frozen=True)
class Case:
    clients: int
    size_bytes: int | None
    """Of a config; None for services."""
    writes: int
    """The number of writes in one turn."""
    ratio_min: float = 3.0
    """The target, as a multiple of Docker's rate."""

    def __str__(self) -> str:
        plural = "s" if self.clients > 1 else ""
        what = "services with ports" if self.size_bytes is None else f"{self.size_bytes} B"
        return f"{self.clients} client{plural}, {what}"


CASES = (
    Case(1, 200, 250),
    Case(8, 200, 800),
    Case(1, 4096, 250),
    Case(8, 4096, 800),
    # Each service takes one of the 253 addresses of the ingress network.
    Case(8, None, 200, ratio_min=1.0),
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
        systems = {OURS: await _swarmlet(stack)}
        if options.against:
            source = Path(stack.enter_context(tempfile.TemporaryDirectory()), "source")
            sources.extract(options.against, source, "swarmlet")
            with mock.patch.dict(os.environ, PYTHONPATH=str(source), PYTHONSAFEPATH="1"):
                systems[options.against] = await _swarmlet(stack)
        with report.unless_missing(DOCKER):
            systems[DOCKER] = await _docker(stack)
        turns = {(case, system): Turns() for case in CASES for system in systems}
        numbers = count()
        for _ in range(options.rounds):
            for case, system in turns:
                await asyncio.sleep(SETTLE_SECONDS)
                await _turn(systems[system], case, numbers, turns[case, system])
    for case in CASES:
        _print_figures(report, case, {system: turns[case, system] for system in systems})


async def _swarmlet(stack: AsyncExitStack) -> System:
    lab = await stack.enter_async_context(fresh_lab())
    path = lab.layout.node(await lab.leader()).socket
    free: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    stack.callback(lambda: [writer.close() for _, writer in free])

    async def call(rpc: str, request: Message) -> None:
        """Writes on a kept connection, as Docker's client does. The lab's client would need threads."""
        reader, writer = free.pop() if free else await asyncio.open_unix_connection(path)
        method, payload = f"/swarmlet.v1.Control/{rpc}", request.SerializeToString()
        writer.write(frames.request_frame(1, method, payload, timeout=CALL_TIMEOUT_SECONDS, metadata=()))
        splitter = frames.Splitter()
        while not (responses := list(splitter.feed(await reader.read(1 << 16)))):
            if reader.at_eof():
                raise ConnectionResetError("the leader closed the connection")
        CallFailed.payload_of(responses[0])
        free.append((reader, writer))

    async def create_config(name: str, data: bytes) -> None:
        spec = pb.ConfigSpec(name=name, data=data)
        await call("CreateConfig", pb.CreateConfigRequest(operation_id=name, spec=spec))

    async def create_service(name: str, port: int) -> None:
        request = pb.CreateServiceRequest(operation_id=name, spec=pb.ServiceSpec(name=name))
        request.spec.task_template.container_spec.image = IMAGE
        request.spec.mode.replicated.replicas = 0
        request.spec.endpoint_spec.ports.add(published_port=port, target_port=80)
        await call("CreateService", request)

    return System(
        create_config,
        create_service,
        lambda name: call("RemoveService", pb.RemoveServiceRequest(service_id=name)),
    )


async def _docker(stack: AsyncExitStack) -> System:
    swarm = await stack.enter_async_context(fresh_swarm())
    leader = await swarm.leader()

    async def create_service(name: str, port: int) -> None:
        spec = {
            "Name": name,
            "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}},
            "Mode": {"Replicated": {"Replicas": 0}},
            "EndpointSpec": {"Ports": [{"PublishedPort": port, "TargetPort": 80}]},
        }
        await swarm.call(leader, "POST", "/services/create", spec)

    return System(
        lambda name, data: swarm.create_config(leader, name, data),
        create_service,
        lambda name: swarm.call(leader, "DELETE", f"/services/{name}"),
    )


async def _turn(system: System, case: Case, numbers: Iterator[int], turns: Turns) -> None:
    remaining = iter(range(case.writes))
    services: list[str] = []

    async def write() -> float:
        """Returns how long the call took."""
        number, data = next(numbers), os.urandom(case.size_bytes or 0)
        began = perf_counter()
        if case.size_bytes is None:
            services.append(f"w{number}")
            await system.create_service(f"w{number}", 20_000 + number % 10_000)
        else:
            await system.create_config(f"w{number}", data)
        return perf_counter() - began

    async def client() -> None:
        for _ in remaining:
            turns.seconds.append(await write())

    # One each, unmeasured: connections are made at the first call.
    await asyncio.gather(*(write() for _ in range(case.clients)))
    began = perf_counter()
    async with asyncio.TaskGroup() as clients:
        for _ in range(case.clients):
            clients.create_task(client())
    turns.per_second.append(case.writes / (perf_counter() - began))
    for name in services:
        await system.remove_service(name)


def _print_figures(report: Report, case: Case, by_system: dict[str, Turns]) -> None:
    docker = by_system.get(DOCKER)
    for system, turns in by_system.items():
        report.figure(f"{case}: {system}", turns.rate, unit="/s")
        report.figure(f"{case}: {system}, p50", turns.p50 * 1e3, unit="ms")
        bound = docker.p99 * 1e3 if docker and system == OURS else None
        report.figure(f"{case}: {system}, p99", turns.p99 * 1e3, unit="ms", at_most=bound)
    for system, turns in by_system.items():
        if system != OURS:
            report.figure(
                f"{case}: writes per second, {OURS} / {system}",
                by_system[OURS].rate / turns.rate,
                at_least=case.ratio_min if system == DOCKER else EARLIER_RATIO_MIN,
            )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.writes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="turns of every system in every case")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, such as a release")
    # The clients of all systems, so that less of what is measured is theirs.
    return run("writes", measure, parser, runner=uvloop.run)


if __name__ == "__main__":
    raise SystemExit(main())
