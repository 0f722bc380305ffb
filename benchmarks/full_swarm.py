"""120 small services on three managers: their idle cost, a drain, and the loss of a node. Needs root.

A service's gap lasts from the end of its only container to the start of the next, by the engines' records.
Docker's routing mesh needs IPVS, so only Swarmlet's published ports get requests. `--growth` instead measures
one idle worker with 15, 44 and 150 tasks.

The outage after a node's loss is split into `STEPS`, as the first manager and its published ports see them.
"""

import argparse
import asyncio
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.harness import Report, require_program, run
from benchmarks.weather import clusters
from benchmarks.weather.clusters import Cluster, Node, SwarmletCluster, call
from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready
from swarmlet.lab import engines, example
from tests.clusters.board import Board
from tests.programs import clients
from tests.released import sources

STACKS = 30
FLAT_STACKS = 20
REQUESTS_PER_SECOND = 4
STEPS = ("detection", "scheduling", "start", "readiness", "report", "distribution", "kernel")
"""They end when the node is Down, the new task has reached its agent, its container has started, the agent
has found it ready, a manager has stored that, the endpoint table has arrived, and the port leads there."""
SETTLE_SECONDS, IDLE_SECONDS = 45.0, 30.0
TIMEOUT_SECONDS = 400.0
_SERVER = "mkdir /site; echo ok >/site/index.html; httpd -f -p 80 -h /site"

type Spec = dict[str, Any]


class Container(NamedTuple):
    node: Node
    id: str
    service: str
    task_id: str

    async def time_of(self, event: str) -> float:
        """Returns its `StartedAt` or `FinishedAt`, in seconds since the epoch."""
        inspected = await call(self.node.engine_socket, f"/containers/{self.id}/json")
        return datetime.fromisoformat(inspected["State"][event]).timestamp()


def stack(number: int) -> list[Spec]:
    """Returns four services on a network of their own. `web` is published, and also on a shared network."""

    def service(name: str, program: str) -> Spec:
        command = ["sh", "-c", f"trap 'exit 0' TERM; ({program}) & wait"]
        return {
            "Name": f"s{number}_{name}",
            "TaskTemplate": {
                "ContainerSpec": {"Image": example.IMAGE, "Command": command},
                "Networks": [{"Target": f"s{number}"}],
            },
            "Mode": {"Replicated": {"Replicas": 1}},
        }

    web, api, db = (service(name, _SERVER) for name in ("web", "api", "db"))
    worker = service("worker", "sleep 999999")
    web["TaskTemplate"]["Networks"].append({"Target": "shared"})
    web["EndpointSpec"] = {"Ports": [{"PublishedPort": 8000 + number, "TargetPort": 80}]}
    if number % 3 == 0:
        api["EndpointSpec"] = {"Ports": [{"PublishedPort": 9000 + number, "TargetPort": 80}]}
    if number % 5 == 0:
        web["Mode"] = {"Replicated": {"Replicas": 2}}
    if number % 5 == 1:
        db["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = {"Test": ["CMD", "true"]}
    if number % 10 == 2:
        worker["Mode"] = {"Global": {}}
    return [web, api, db, worker]


def flat_stack(number: int) -> list[Spec]:
    """Returns the services of `stack`, all on the shared network alone."""
    specs = stack(number)
    for spec in specs:
        spec["TaskTemplate"]["Networks"] = [{"Target": "shared"}]
    return specs


class FullSwarm:
    """One cluster with its services. Only the figures of this checkout have targets."""

    def __init__(self, cluster: Cluster, report: Report, title: str = "") -> None:
        self._cluster, self._report, self._title = cluster, report, title
        self._api = cluster.nodes[0].api_socket
        self._specs: dict[str, Spec] = {}

    async def prepare(self, stacks: int) -> None:
        """Imports the image on every host, and creates the networks."""
        require_program("busybox", package="busybox-static")
        for node in self._cluster.nodes:
            await asyncio.to_thread(example.prepare_hosts, partial(engines.load, node.engine_socket))
        for name in ("shared", *(f"s{number}" for number in range(stacks))):
            await call(self._api, "/networks/create", {"Name": name, "Driver": "overlay"})

    async def create(self, specs: Sequence[Spec], nodes: Sequence[Node]) -> None:
        """Creates the services, and waits until all run on `nodes`."""
        for spec in specs:
            self._specs[spec["Name"]] = spec
            await call(self._api, "/services/create", spec)
        await self._until_running_on(nodes)

    async def measure(self, options: argparse.Namespace) -> None:
        nodes = self._cluster.nodes
        await self.prepare(STACKS)
        stacks = map(flat_stack, range(FLAT_STACKS)) if options.flat else map(stack, range(STACKS))
        await self.create([spec for specs in stacks for spec in specs], nodes)
        if options.idle:
            await self.measure_idle("manager", nodes, percent_max=2.5)
        *others, last = nodes
        moved = await self._measure_drain(last, others)
        # Docker has no rebalance, but new services go to the empty node.
        await self._cluster.command("service", "rm", *moved)
        specs = [self._specs.pop(name) for name in moved]
        await self._cluster.command("node", "update", "--availability=active", last.name)
        await self._until_running_on(nodes)
        await self.create(specs, nodes)
        await asyncio.sleep(10)
        await self._measure_loss(last, others)

    async def measure_idle(self, what: str, nodes: Sequence[Node], percent_max: float | None) -> None:
        """Reports the cost of the busiest of the nodes' daemons, and of their engines."""
        await asyncio.sleep(SETTLE_SECONDS)
        hosts = self._cluster.switch().hosts
        engine = ("dockerd", "containerd")
        pids = {
            "engine": [
                [pid for pid in hosts[node.name].pids() if clusters.program_of(pid) in engine]
                for node in nodes
            ]
        }
        if isinstance(self._cluster, SwarmletCluster):
            pids["daemon"] = [list(self._cluster.lab.daemon_pids(node.name)) for node in nodes]
        costs = await asyncio.gather(*(asyncio.gather(*map(_idle_cost, group)) for group in pids.values()))
        for kind, (percent, mebibytes, threads) in zip(pids, map(max, costs), strict=True):
            self._figure(f"idle {what}: {kind}", percent, "%", percent_max if kind == "daemon" else None)
            self._figure(f"idle {what}: {kind}, memory", mebibytes, "MiB")
            self._figure(f"idle {what}: {kind}, threads", threads)

    async def _measure_drain(self, node: Node, others: Sequence[Node]) -> list[str]:
        """Drains the node under requests, and returns the replicated services that ran there."""
        old = {found.service: found for found in await _containers([node]) if self._replicas(found.service)}
        callers = self._start_clients(old)
        began = time.time()
        await self._cluster.command("node", "update", "--availability=drain", node.name)
        new = await self._until_running_on(others, empty=[node])
        self._figure(f"drain of {len(old)} services: whole time", time.time() - began, "s")
        gaps = [
            await found.time_of("StartedAt") - await old[found.service].time_of("FinishedAt")
            for found in self._singles(new, old)
        ]
        self._report.spread(f"{self._title}drain: gap", gaps, worst=None if self._title else 5)
        if failed := await self._report_outages("drain", callers, seconds_max=5):
            lost = sum(count for name, count in failed.items() if self._replicas(name) > 1)
            self._figure("drain: failed requests with two replicas", lost, at_most=0)
        return list(old)

    async def _report_outages(
        self, act: str, callers: dict[str, clients.Client], seconds_max: float | None = None
    ) -> dict[str, int]:
        """Reports the outages of ports with one replica, and returns the failed requests by service."""
        await asyncio.gather(*(client.until_served(2, TIMEOUT_SECONDS) for client in callers.values()))
        failed, outages = {}, []
        for name, client in callers.items():
            client.stop()
            times = [sent for sent, error in await client.since(0) if error]
            failed[name] = len(times)
            if self._replicas(name) == 1:
                outages.append(times[-1] - times[0] + 1 / REQUESTS_PER_SECOND if times else 0.0)
        if outages:
            worst = None if self._title else seconds_max
            self._report.spread(f"{self._title}{act}: outage of a port", outages, worst=worst)
        return failed

    def _start_clients(self, names: Collection[str]) -> dict[str, clients.Client]:
        """Starts a client for each of these services that has a published port."""
        started = {}
        for name in names if isinstance(self._cluster, SwarmletCluster) else ():
            for port in self._specs[name].get("EndpointSpec", {}).get("Ports", ()):
                address = self._cluster.nodes[0].address, port["PublishedPort"]
                started[name] = clients.Client(clients.http, address, REQUESTS_PER_SECOND)
                started[name].start()
        return started

    async def _measure_loss(self, node: Node, others: Sequence[Node]) -> None:
        lost = {found.service for found in await _containers([node])}
        callers = self._start_clients(lost)
        async with AsyncExitStack() as traced:
            trace = await traced.enter_async_context(Trace(self._cluster, others)) if callers else None
            began = time.time()
            await self._cluster.kill(node)
            new = await self._until_running_on(others)
            await self._report_outages("lost node", callers)
        gaps = [await found.time_of("StartedAt") - began for found in self._singles(new, lost)]
        self._report.spread(f"{self._title}lost node: gap", gaps)
        if trace is None:
            return
        moved = sum(1 for name in lost if self._replicas(name))
        self._figure(
            "lost node: daemons' processor time for each task", 1000 * trace.processor_seconds / moved, "ms"
        )
        ends = [[began, *await trace.ends_of_steps(found)] for found in self._singles(new, callers)]
        for index, step in enumerate(STEPS):
            self._report.spread(f"{self._title}lost node: {step}", [at[index + 1] - at[index] for at in ends])
        lags = []
        for found in self._singles(new, callers):
            requests = await callers[found.service].since(0)
            failed_at = max(sent for sent, error in requests if error) + time.time() - time.monotonic()
            lags.append(failed_at + 1 / REQUESTS_PER_SECOND - await found.time_of("StartedAt"))
        self._report.spread(
            f"{self._title}lost node: from the start until the port answers",
            lags,
            worst=None if self._title else 2,
        )

    def _replicas(self, name: str) -> int:
        """Returns 0 for a global service."""
        return int(self._specs[name]["Mode"].get("Replicated", {}).get("Replicas", 0))

    def _singles(self, containers: Sequence[Container], names: Collection[str]) -> list[Container]:
        """Returns the containers of those of the named services that have one replica."""
        return [
            found for found in containers if found.service in names and self._replicas(found.service) == 1
        ]

    async def _until_running_on(self, nodes: Sequence[Node], empty: Sequence[Node] = ()) -> list[Container]:
        """Waits until all replicas run on `nodes`, and none on `empty`. Returns their containers."""
        wanted = Counter({name: self._replicas(name) or len(nodes) for name in self._specs})
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                await asyncio.sleep(1)
                with suppress(*clusters.CALL_ERRORS):
                    running = [] if await _containers(empty) else await _containers(nodes)
                    if Counter(found.service for found in running) == wanted:
                        return running

    def _figure(self, what: str, value: float, unit: str = "", at_most: float | None = None) -> None:
        self._report.figure(self._title + what, value, unit=unit, at_most=None if self._title else at_most)


class Trace(Board):
    """Records the steps of a failover, and the processor time of the surviving daemons."""

    def __init__(self, cluster: SwarmletCluster, survivors: Sequence[Node]) -> None:
        super().__init__(cluster.lab)
        self._first = survivors[0]
        self._daemons = [
            psutil.Process(pid) for node in survivors for pid in cluster.lab.daemon_pids(node.name)
        ]
        self.processor_seconds = -_processor_seconds(self._daemons)
        self._stored_at: dict[str, float] = {}

    async def __aexit__(self, *error: object) -> None:
        self.processor_seconds += _processor_seconds(self._daemons)
        await super().__aexit__(*error)

    async def _take(self, response: pb.WatchResponse) -> None:
        for event in response.events:
            if event.object.node.status.state == pb.NODE_STATE_DOWN:
                self._stored_at.setdefault("down", time.time())
            elif is_ready(event.object.task):
                self._stored_at.setdefault(event.object.task.id, time.time())

    async def ends_of_steps(self, container: Container) -> list[float]:
        """Returns when the container's task has finished each of the `STEPS`."""
        ends = {
            "detection": self._stored_at["down"],
            "start": await container.time_of("StartedAt"),
            "report": self._stored_at[container.task_id],
        }
        for node in (container.node, self._first):
            logged = re.findall(rf"trace (\w+) {container.task_id} (\S+)", node.log.read_text())
            ends |= {step: float(at) for step, at in logged}
        # This process may hear of a step later than the node that takes the next.
        return [min(ends[later] for later in STEPS[index:]) for index in range(len(STEPS))]


def _processor_seconds(processes: Sequence[psutil.Process]) -> float:
    """Returns the processes' time so far, with that of their ended children."""
    return sum(sum(process.cpu_times()[:4]) for process in processes)


async def _containers(nodes: Sequence[Node]) -> list[Container]:
    return [
        Container(
            node,
            listed["Id"],
            *(listed["Labels"][f"com.docker.swarm.{key}"] for key in ("service.name", "task.id")),
        )
        for node in nodes
        for listed in await call(node.engine_socket, "/containers/json")
    ]


async def _idle_cost(pids: Sequence[int]) -> tuple[float, int, int]:
    """Returns the processes' percent of a core, with their ended children, and their MiB and threads."""
    processes = [psutil.Process(pid) for pid in pids]
    before = _processor_seconds(processes)
    await asyncio.sleep(IDLE_SECONDS)
    seconds = _processor_seconds(processes) - before
    memory_bytes = sum(process.memory_info().rss for process in processes)
    return 100 * seconds / IDLE_SECONDS, memory_bytes >> 20, sum(map(psutil.Process.num_threads, processes))


async def _measure_growth(cluster: Cluster, swarm: FullSwarm) -> None:
    manager, worker = cluster.nodes
    await cluster.command("node", "update", "--availability=drain", manager.name)
    await swarm.prepare(stacks=38)
    single = {"Mode": {"Replicated": {"Replicas": 1}}}
    specs = [spec | single for number in range(38) for spec in stack(number)]
    for present, count in ((0, 15), (15, 44), (44, 150)):
        await swarm.create(specs[present:count], [worker])
        await swarm.measure_idle(f"worker with {count} tasks", [worker], 1 if count == 44 else None)


def _traced_program(subject: str, source: Path) -> list[str]:
    """Copies this checkout or a release to `source`, with `task_trace`. Returns the command that runs it."""
    package = source / "swarmlet"
    if subject == "checkout":
        shutil.copytree(sources.ROOT / "swarmlet", package)
    else:
        sources.extract(subject, source, "swarmlet")
    # All subjects get the same dependencies.
    shutil.copy(sources.ROOT / "pyproject.toml", source)
    shutil.copy(Path(__file__).with_name("task_trace.py"), package)
    with (package / "node/daemon.py").open("a") as daemon:
        daemon.write("from swarmlet import task_trace\ntask_trace.trace()\n")
    return ["env", f"PYTHONPATH={source}", sys.executable, "-P", "-m", "swarmlet"]


async def measure(options: argparse.Namespace, report: Report) -> None:
    size = (1, 1) if options.growth else (3, 0)
    for subject in options.subjects:
        with tempfile.TemporaryDirectory() as directory:
            is_docker = subject == "docker"
            program = [] if is_docker else _traced_program(subject, Path(directory, "source"))
            making = (
                clusters.docker_cluster(*size) if is_docker else clusters.swarmlet_cluster(*size, program)
            )
            async with making as cluster:
                swarm = FullSwarm(cluster, report, "" if subject == "checkout" else f"{subject}: ")
                await (_measure_growth(cluster, swarm) if options.growth else swarm.measure(options))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.full_swarm", description=__doc__)
    parser.add_argument(
        "subjects", nargs="*", default=["checkout", "docker"], help="checkout, docker, or a release's commit"
    )
    parser.add_argument("--flat", action="store_true", help="80 services, all on one network")
    parser.add_argument("--idle", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--growth", action="store_true")
    raise SystemExit(run("full_swarm", measure, parser))
