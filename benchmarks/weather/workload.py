"""What runs on every node, so that any of them can be the affected one, and when a cluster is at rest.

A node has a replica without data, a task of a global service, one of a running job, one that is not
restarted, and PostgreSQL with a volume.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from benchmarks.weather.clusters import CALL_ERRORS, Cluster, Node, call
from swarmlet.lab import engines
from tests.network import postgres

IMAGE = "weather.invalid/postgres:1"
REPLICATED = "web"
QUIET_SECONDS = 6.0
"""How long nothing may change at rest: longer than Docker's heartbeat period and its restart delay."""
REST_TIMEOUT_SECONDS = 120.0
POLL_SECONDS = 0.5
IDLE = ["sh", "-c", "trap exit TERM; sleep 86400 & wait"]
_ENDED = {"complete", "shutdown", "failed", "rejected", "orphaned"}


@dataclass(frozen=True)
class Container:
    node: str
    id: str
    service: str
    task_id: str


async def deploy(cluster: Cluster, image: Path) -> None:
    """Returns when the whole workload runs and every database answers."""
    await asyncio.gather(
        *(asyncio.to_thread(engines.load, node.engine_socket, image, IMAGE) for node in cluster.nodes)
    )
    await _require_rest(cluster)
    for number, node in enumerate(cluster.nodes, 1):
        flags = [
            *("--user", "70", "--stop-signal", "SIGINT"),
            *("--mount", f"source=data{number},target=/data"),
            *("--publish", f"mode=host,published={postgres.PORT},target=5432"),
            *cluster.pin_flags(node),
        ]
        await _create(cluster, f"db{number}", flags, ["/start"])
    await restore(cluster)


async def restore(cluster: Cluster) -> None:
    """Creates those services again that do not have one container on each node."""
    count = str(len(cluster.nodes))
    flags_by_service = {
        # A replacement starts without a delay.
        REPLICATED: ["--replicas", count, "--restart-delay", "0s"],
        "global": ["--mode", "global"],
        "job": ["--mode", "replicated-job", "--replicas", count],
        "once": ["--replicas", count, "--restart-condition", "none"],
    }
    await _require_rest(cluster)
    existing = {each["Spec"]["Name"] for each in await call(cluster.managers[0].api_socket, "/services")}
    running = await containers(cluster.nodes)
    uneven = [name for name in flags_by_service if not _is_on_each_node(cluster, running, name)]
    if removed := existing.intersection(uneven):
        await cluster.command("service", "rm", *removed)
    for name in uneven:
        await _create(cluster, name, flags_by_service[name], IDLE)
    async with asyncio.timeout(REST_TIMEOUT_SECONDS):
        while True:
            await _require_rest(cluster)
            running = await containers(cluster.nodes)
            if all(_is_on_each_node(cluster, running, name) for name in flags_by_service):
                break
            await asyncio.sleep(POLL_SECONDS)
    await database_starts(cluster)


async def await_rest(cluster: Cluster, quiet_seconds: float = QUIET_SECONDS) -> bool:
    """Waits until all nodes are ready, and exactly the wanted tasks have run for `quiet_seconds`.

    Returns False if that does not happen in time.
    """
    deadline = monotonic() + REST_TIMEOUT_SECONDS
    previous = None
    since = monotonic()
    while monotonic() < deadline:
        current = None
        with suppress(*CALL_ERRORS):
            current = await _containers_at_rest(cluster)
        if current is None or current != previous:
            previous = current
            since = monotonic()
        if current is not None and monotonic() - since >= quiet_seconds:
            return True
        await asyncio.sleep(POLL_SECONDS)
    return False


async def containers(nodes: Iterable[Node]) -> frozenset[Container]:
    """The running containers of tasks, as the nodes' engines list them."""
    return frozenset(
        [
            Container(
                node.name,
                each["Id"],
                each["Labels"]["com.docker.swarm.service.name"],
                each["Labels"]["com.docker.swarm.task.id"],
            )
            for node in nodes
            for each in await call(node.engine_socket, "/containers/json")
            if "com.docker.swarm.task.id" in each["Labels"]
        ]
    )


async def database_starts(cluster: Cluster) -> dict[str, str]:
    """When each node's PostgreSQL says that it was started."""
    return {node.name: await query(node, "select pg_postmaster_start_time()") for node in cluster.nodes}


async def query(node: Node, statement: str) -> str:
    """Repeats a statement until the node's PostgreSQL answers. Raises TimeoutError."""
    client = postgres.Writer([node.address])
    deadline = monotonic() + REST_TIMEOUT_SECONDS
    while (answer := await asyncio.to_thread(client.query, statement)) is None:
        if monotonic() > deadline:
            raise TimeoutError(f"PostgreSQL on {node.name} does not answer")
        await asyncio.sleep(POLL_SECONDS)
    return answer


async def _create(cluster: Cluster, name: str, flags: list[str], command: list[str]) -> None:
    common = ["--detach", "--no-resolve-image", "--name", name]
    await cluster.command("service", "create", *common, *flags, IMAGE, *command)


async def _require_rest(cluster: Cluster) -> None:
    if not await await_rest(cluster, quiet_seconds=0):
        raise TimeoutError(f"{cluster.name} is not at rest after {REST_TIMEOUT_SECONDS:.0f} s")


async def _containers_at_rest(cluster: Cluster) -> frozenset[Container] | None:
    """The running containers; None while a node is away, or a task has yet to start or stop."""
    api = cluster.managers[0].api_socket
    nodes = await call(api, "/nodes")
    ready = [node for node in nodes if node["Status"]["State"] == "ready"]
    managers = [node["ManagerStatus"] for node in nodes if node.get("ManagerStatus")]
    is_whole = len(ready) == len(cluster.nodes) and all(m["Reachability"] == "reachable" for m in managers)
    if not is_whole or not any(manager.get("Leader") for manager in managers):
        return None
    wanted = {
        task["ID"]: task["Status"]["State"]
        for task in await call(api, "/tasks")
        if task["DesiredState"] not in ("shutdown", "remove") and task["Status"]["State"] not in _ENDED
    }
    running = await containers(cluster.nodes)
    if wanted != {container.task_id: "running" for container in running}:
        return None
    has_stand_ins = sum(container.service == REPLICATED for container in running) > len(cluster.nodes)
    return None if has_stand_ins else running


def _is_on_each_node(cluster: Cluster, running: frozenset[Container], service: str) -> bool:
    places = Counter(container.node for container in running if container.service == service)
    return places == Counter(node.name for node in cluster.nodes)
