"""Requests that fail on the kernel's way while a service of six replicas is updated, scaled and drained.

Three hosts with an engine each. The service is on an overlay and publishes a port. Four
clients keep asking: in a container on the overlay through the service's address, and from
outside through the published port of every host; each with a connection per request and
with kept ones. A round is a rolling update, a scale from six to three and back, and a
drain of a node and back. The servers stop as servers should: they finish what they have.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from pathlib import Path
from time import monotonic
from uuid import uuid4

from benchmarks import drained_server
from benchmarks.harness import Board, Report, change, create, persistently, run, service_spec
from benchmarks.mesh_clients import asking
from benchmarks.overlay_lab import (
    CALL_TIMEOUT_SECONDS,
    IMAGE,
    PYTHON,
    container_namespace,
    create_network,
    inside,
    mount_python,
    overlay_lab,
)
from benchmarks.rolling import PARALLELISM, REPLICAS, Rolling
from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import Outcome, fetch

FEWER = 3
PUBLISHED, PRESERVING, TARGET = 8080, 8081, 80
PHASE_TIMEOUT_SECONDS = 90.0
CLIENT_NODE = "manager1"
"""Never drained: a client that is moved asks nobody for a while."""
_POLL_SECONDS = 0.1
_HEALTHY = ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", f"http://127.0.0.1:{TARGET}/"]


@dataclass
class Mesh:
    """`web` with its six replicas, and `client`, a container that only lends its namespace."""

    lab: Lab
    board: Board
    service_id: str
    virtual_ip: str
    client: Path
    """The container's network namespace."""
    rolling: Rolling
    replicas: int = REPLICAS
    began: float = 0.0
    timeline: list[str] = field(default_factory=list)
    """When each change began and ended, in seconds since the load began."""

    async def update(self) -> None:
        async with self._told("update"):
            await self.rolling.begin()
            await self.rolling.end()

    async def scale(self, replicas: int) -> None:
        def edit(spec: pb.ServiceSpec) -> None:
            spec.mode.replicated.replicas = replicas

        self.replicas = replicas
        async with self._told(f"scale to {replicas}"):
            await change(self.lab, self.service_id, edit)
            await self._until(lambda: len(self._alive()) == replicas == len(self._serving()))

    async def drain(self, name: str) -> None:
        """`name` has no task left, and the others have all of them."""
        node_id = self.lab.layout.node(name).node_id
        async with self._told(f"drain {name}"):
            await set_availability(self.lab, name, pb.NODE_AVAILABILITY_DRAIN)
            await self._until(
                lambda: (
                    len(self._serving()) == self.replicas and all(t.node_id != node_id for t in self._alive())
                )
            )

    async def undrain(self, name: str) -> None:
        async with self._told(f"activate {name}"):
            await set_availability(self.lab, name, pb.NODE_AVAILABILITY_ACTIVE)

    async def round(self, name: str) -> None:
        """All changes once; `name` is the node that is drained."""
        await self.update()
        await self.scale(FEWER)
        await self.scale(REPLICAS)
        await self.drain(name)
        await self.undrain(name)

    @asynccontextmanager
    async def _told(self, what: str) -> AsyncIterator[None]:
        began = monotonic() - self.began
        try:
            yield
        finally:
            self.timeline.append(f"{began:.2f} - {monotonic() - self.began:.2f} s {what}")

    async def _until(self, true: Callable[[], bool]) -> None:
        await self.board.until(true, timeout=PHASE_TIMEOUT_SECONDS)

    def _alive(self) -> list[pb.Task]:
        """Their containers run, whether they should or not."""
        tasks = self.board.tasks.values()
        return [
            t for t in tasks if t.service_id == self.service_id and t.status.state == pb.TASK_STATE_RUNNING
        ]

    def _serving(self) -> list[pb.Task]:
        return [task for task in self._alive() if is_running(task)]

    @asynccontextmanager
    async def asked(
        self, rate: float, ports: Sequence[int] = (PUBLISHED, PRESERVING)
    ) -> AsyncIterator[dict[str, Outcome]]:
        """Requests from all four clients, `rate` per second in sum; the outcomes are whole at the end.

        `ports`: which of the published ones are asked from outside.
        """
        outside = [f"http://{node.address}:{port}/" for node in self.lab.layout.nodes for port in ports]
        inside = [f"http://{self.virtual_ip}:{TARGET}/"]
        async with (
            asking(rate / 2, outside) as by_port,
            asking(rate / 2, inside, namespace=self.client) as by_address,
        ):
            self.began = monotonic()
            self.timeline.clear()
            outcomes: dict[str, Outcome] = {}
            yield outcomes
        outcomes |= {f"published port, {how}": outcome for how, outcome in by_port.items()}
        outcomes |= {f"service address, {how}": outcome for how, outcome in by_address.items()}


@asynccontextmanager
async def mesh(replicas: int = REPLICAS) -> AsyncIterator[Mesh]:
    """A lab where all replicas serve. Needs root and what `lab up --hosts` needs."""
    async with overlay_lab() as lab, Board(lab) as board:
        network_id = await create_network(lab, "front")
        service_id = await create(lab, web_spec(network_id, replicas))
        client_id = await create(lab, _client(network_id))
        await board.until(lambda: len(board.running(service_id)) == replicas)
        await board.until(lambda: len(board.running(client_id)) == 1)
        # Each node learns of running tasks after the store does.
        for node in lab.layout.nodes:
            await until_served(f"http://{node.address}:{PUBLISHED}/")
        vips = board.services[service_id].endpoint.virtual_ips
        address = next(IPv4Interface(vip.addr).ip for vip in vips if vip.network_id == network_id)
        client = await asyncio.to_thread(container_namespace, lab, CLIENT_NODE, "client")
        yield Mesh(lab, board, service_id, str(address), client, Rolling(lab, board, service_id), replicas)


async def until_served(url: str) -> None:
    async with asyncio.timeout(PHASE_TIMEOUT_SECONDS):
        while not (await fetch(url)).ok:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)


def web_spec(network_id: str, replicas: int) -> pb.ServiceSpec:
    command = [IMAGE, PYTHON, "-I", "-S", inside(drained_server.__file__), str(TARGET)]
    spec = service_spec(
        "web", command, replicas=replicas, ports=[(PUBLISHED, TARGET)], parallelism=PARALLELISM
    )
    spec.endpoint_spec.ports.add(
        published_port=PRESERVING, target_port=TARGET, source=pb.PORT_SOURCE_PRESERVE
    )
    spec.task_template.networks.add(target=network_id)
    container = spec.task_template.container_spec
    container.env.append("VERSION=1")
    container.healthcheck.test.extend(_HEALTHY)
    # A check starts a process by way of the engine, which costs more than all else here.
    container.healthcheck.interval_ns = 5 * 10**9
    container.healthcheck.start_interval_ns = 10**9
    container.healthcheck.start_period_ns = 30 * 10**9
    mount_python(spec, drained_server.__file__)
    return spec


def _client(network_id: str) -> pb.ServiceSpec:
    spec = service_spec("client", [IMAGE, "sleep", "86400"], replicas=1)
    spec.task_template.networks.add(target=network_id)
    spec.task_template.placement.constraints.append(f"node.hostname=={CLIENT_NODE}")
    return spec


async def set_availability(lab: Lab, name: str, availability: pb.NodeAvailability.ValueType) -> None:
    operation = f"bench-{uuid4().hex}"
    node_id = lab.layout.node(name).node_id

    async def call(client: NodeClient) -> None:
        got = await result_or_raise(client.control.GetNode(pb.GetNodeRequest(reference=node_id), timeout=5.0))
        spec = got.node.spec
        spec.availability = availability
        request = pb.UpdateNodeRequest(
            operation_id=operation, node_id=node_id, version=got.node.version.index, spec=spec
        )
        await result_or_raise(client.control.UpdateNode(request, timeout=CALL_TIMEOUT_SECONDS))

    await persistently(lab, call)


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with mesh() as made:
        drained = [node.name for node in made.lab.layout.nodes if node.name != CLIENT_NODE]
        async with made.asked(options.rate) as outcomes:
            for number in range(options.rounds):
                await made.round(drained[number % len(drained)])
        seconds = monotonic() - made.began
        report.figure("rounds of update, scale 6-3-6, drain and back", options.rounds)
        total = sum(outcome.total for outcome in outcomes.values())
        report.figure("requests per second in sum", total / seconds, at_least=options.at_least)
        for what, outcome in outcomes.items():
            report.figure(f"{what}: requests", outcome.total, at_least=1)
            report.figure(f"{what}: failed", outcome.failed, at_most=0)
            report.figure(f"{what}: p99", outcome.latency(0.99), unit="s")
            report.rows.extend(("  failed request", example, "", "") for example in outcome.examples)
        if any(outcome.failed for outcome in outcomes.values()):
            report.rows.extend(("  change", change, "", "") for change in made.timeline)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.mesh_updates", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=float, default=520.0, help="requests per second, all clients together")
    parser.add_argument("--at-least", type=float, default=500.0, help="requests per second that count")
    return run("mesh_updates", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
