"""A service of six replicas on three hosts with engines, which is updated, scaled and drained under load.

The service is on an overlay and publishes a port. Clients use its service address from a container, and the
published port of every host from outside, both with new and with kept connections.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from pathlib import Path
from time import monotonic

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import Outcome, fetch
from tests.clusters import drained_server
from tests.clusters.board import Board
from tests.clusters.control import (
    change,
    create,
    create_network,
    service_spec,
    set_availability,
)
from tests.clusters.mesh_clients import asking
from tests.clusters.overlay_lab import IMAGE, PYTHON, container_namespace, inside, mount_python, overlay_lab
from tests.clusters.rolling import PARALLELISM, REPLICAS, Rolling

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
