"""A web service with a replica on each node, and clients that ask its published port on every node.

Only for Swarmlet: Docker's routing mesh needs IPVS, which not every kernel has.
"""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from time import monotonic
from typing import Any

import aiohttp

from benchmarks.weather import workload
from benchmarks.weather.clusters import Cluster, Node, SwarmletCluster
from swarmlet.util.task_set import TaskSet, cancel

SERVICE = "site"
PORT = 18080
REQUESTS_PER_SECOND = 20
"""Through each node."""
TIMEOUT_SECONDS = 2.0
_SERVER = "echo $NODE >/tmp/index.html; trap exit TERM; busybox httpd -f -p 8000 -h /tmp & wait"


@dataclass(frozen=True)
class Request:
    sent_at: float
    """As `monotonic`."""
    through: str
    """The name of the node that was asked."""
    served_by: str
    """The name of the node whose replica has answered; empty if the request has failed."""


@asynccontextmanager
async def site(cluster: Cluster) -> AsyncIterator[None]:
    """The service runs while the block lasts."""
    await cluster.command(
        *("service", "create", "--no-resolve-image", "--name", SERVICE, "--restart-delay", "0s"),
        *("--replicas", str(len(cluster.nodes)), "--publish", f"{PORT}:8000"),
        # Otherwise, a node whose paths were broken in the row before gets no replica.
        *("--replicas-max-per-node", "1"),
        *("--env", "NODE={{.Node.Hostname}}", workload.IMAGE, "sh", "-c", _SERVER),
    )
    # The limit would leave no node for the replica of one that fails.
    await cluster.command("service", "update", "--detach", "--replicas-max-per-node", "0", SERVICE)
    yield
    await cluster.command("service", "rm", SERVICE)


@asynccontextmanager
async def requests(nodes: Sequence[Node]) -> AsyncIterator[list[Request]]:
    """Asks these nodes at a constant rate, each time on a new connection. The list is complete at the end."""
    made: list[Request] = []
    in_flight = TaskSet()

    async def send(node: Node) -> None:
        sent_at = monotonic()
        try:
            async with session.get(f"http://{node.address}:{PORT}/", raise_for_status=True) as response:
                served_by = (await response.text()).strip()
        except aiohttp.ClientError, TimeoutError:
            served_by = ""
        made.append(Request(sent_at, node.name, served_by))

    async def pace() -> None:
        began = monotonic()
        for number in count():
            await asyncio.sleep(began + number / REQUESTS_PER_SECOND - monotonic())
            for node in nodes:
                in_flight.spawn(send(node))

    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        pacing = asyncio.create_task(pace())
        try:
            yield made
        finally:
            await cancel(pacing)
            await asyncio.gather(*in_flight.tasks)


async def problems(cluster: Cluster, node: Node) -> list[dict[str, Any]]:
    """What `swarmlet status` lists on this manager; nothing if it does not answer."""
    assert isinstance(cluster, SwarmletCluster)
    words = [*cluster.program, "--host", cluster.lab.layout.node(node.name).host, "status", "--format=json"]
    done = await asyncio.to_thread(subprocess.run, words, capture_output=True, check=False)
    return list(json.loads(done.stdout)["Problems"]) if done.stdout else []
