"""30 containers by Swarmlet, by `docker service create` and by the bare engine, in turns, on the same engine.

The engine that answers must be in no swarm: for the time of the measurement it is made a
swarm of one. Where none answers one is started, with root.
"""

import argparse
import asyncio
import statistics
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice, permutations
from time import monotonic
from typing import Any
from uuid import uuid4

import docker
from docker.types import RestartPolicy, ServiceMode

from benchmarks.harness import Report, any_engine, remove, run
from swarmlet.lab import example
from swarmlet.lab.cluster import Lab
from swarmlet.runtime.docker.api.engine import LONG_CALLS_MAX
from swarmlet.runtime.docker.config import OWNER_LABEL
from tests.clusters.control import create, service_spec
from tests.clusters.prerequisites import PeerMissing
from tests.clusters.temporary_lab import fresh_lab

COMMAND = ("sleep", "3600")
POLL_SECONDS = 0.5
_SWARM_BRIDGE = "docker_gwbridge"
# Beside the lab's managers, which have addresses of their own.
SWARM_ADDRESS = "127.0.0.1:23777"


@contextmanager
def engine_as_swarm() -> Iterator[Any]:
    with closing(docker.from_env(max_pool_size=64)) as client:
        had_bridge = bool(client.networks.list(names=[_SWARM_BRIDGE]))
        client.swarm.init(advertise_addr=SWARM_ADDRESS, listen_addr=SWARM_ADDRESS)
        try:
            yield client
        finally:
            client.swarm.leave(force=True)
            if not had_bridge:
                # A swarm makes it on its first day and leaves it behind.
                client.networks.get(_SWARM_BRIDGE).remove()


async def until_in_thread(true: Callable[[], bool]) -> None:
    """Polls the engine until the condition holds."""
    while True:
        if await asyncio.to_thread(true):
            return
        await asyncio.sleep(POLL_SECONDS)


async def time_starts[T](client: Any, replicas: int, make: Callable[[], Awaitable[T]]) -> tuple[T, float]:
    """The result of `make`, and the seconds from its call until the engine has started so many containers.

    By the engine's events, so that both sides are measured alike.
    """
    with closing(client.events(filters={"type": "container", "event": "start"}, decode=True)) as events:
        began = monotonic()
        made = await make()
        await asyncio.to_thread(lambda: list(islice(events, replicas)))
        return made, monotonic() - began


async def by_docker(client: Any, image: str, replicas: int) -> float:
    def make() -> Any:
        return client.services.create(
            image, list(COMMAND), mode=ServiceMode("replicated", replicas), restart_policy=RestartPolicy()
        )

    service, took = await time_starts(client, replicas, lambda: asyncio.to_thread(make))
    await asyncio.to_thread(service.remove)
    await until_in_thread(lambda: not _containers_of(client, f"com.docker.swarm.service.id={service.id}"))
    return took


async def by_engine(client: Any, image: str, replicas: int, at_once: int) -> float:
    """Creates and starts the containers directly, which is the lower bound for any manager."""

    def run_one(_: int) -> str:
        container = client.api.create_container(image, list(COMMAND))
        client.api.start(container)
        return str(container["Id"])

    with ThreadPoolExecutor(at_once) as threads:
        ids, took = await time_starts(
            client, replicas, lambda: asyncio.to_thread(lambda: list(threads.map(run_one, range(replicas))))
        )
        await asyncio.to_thread(
            lambda: list(threads.map(partial(client.api.remove_container, force=True), ids))
        )
    return took


async def by_swarmlet(lab: Lab, client: Any, image: str, replicas: int) -> float:
    spec = service_spec(f"sleepers-{uuid4().hex[:6]}", [image, *COMMAND], replicas=replicas)
    service_id, took = await time_starts(client, replicas, lambda: create(lab, spec))
    await remove(lab, service_id)
    owners = [f"{OWNER_LABEL}={node.node_id}" for node in lab.layout.nodes]
    for owner in owners:
        await until_in_thread(lambda owner=owner: not _containers_of(client, owner))  # type: ignore[misc]
    return took


def _containers_of(client: Any, label: str) -> list[Any]:
    """Lists only ids, because inspecting a container would race with its removal."""
    return list(client.api.containers(all=True, filters={"label": label}))


async def measure(options: argparse.Namespace, report: Report) -> None:
    with any_engine() as missing:
        if missing:
            raise PeerMissing(missing)
        await _compare(options, report)


async def _compare(options: argparse.Namespace, report: Report) -> None:
    name = await asyncio.to_thread(example.image)
    with engine_as_swarm() as client:
        # By its id, which neither side pulls: Docker waits 15 s for a registry that does not respond.
        work = (client, client.images.get(name).id, options.replicas)
        async with fresh_lab(managers=options.managers, runtime="docker") as lab:
            ways = {
                "swarmlet": partial(by_swarmlet, lab, *work),
                "docker service create": partial(by_docker, *work),
                "the bare engine": partial(by_engine, *work, LONG_CALLS_MAX),
            }
            times: dict[str, list[float]] = {way: [] for way in ways}
            orders = list(permutations(ways))
            for number in range(options.rounds + 1):
                # In every order, since the kernel goes on cleaning up after a removal.
                for way in orders[number % len(orders)]:
                    times[way].append(await ways[way]())
    # Without the first round: caches, and the engine's own networks.
    for way, seconds in times.items():
        report.spread(f"{options.replicas} containers by {way}", seconds[1:])
    ours, theirs, bare = (statistics.median(seconds[1:]) for seconds in times.values())
    report.figure("ratio to Docker Swarm", ours / theirs, at_most=1.0)
    report.figure("ratio to the bare engine", ours / bare)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.docker30", description=__doc__)
    parser.add_argument("--replicas", type=int, default=30)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument(
        "--managers", type=int, default=1, help="managers of the lab; the engine is a swarm of one"
    )
    return run("docker30", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
