"""The rows of the table: what is done to a cluster, and what must hold of Swarmlet then."""

import asyncio
import os
import tarfile
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import monotonic
from uuid import uuid4

from benchmarks.weather import broken_engines, broken_paths, lost_managers, partial_cuts, workload
from benchmarks.weather.clusters import Cluster, CommandFailed, SwarmletCluster, call, run
from benchmarks.weather.trial import Outcome, Role, Trial
from swarmlet.lab import engines
from tests import docker_client
from tests.network import faults

GAPS_SECONDS = (2, 5, 20)
SLOW_SYNCS_SECONDS = 45.0
BAD_LINKS_SECONDS = 30.0
RECENT_WRITE_SECONDS = 15.0
"""With slow syncs, a write must succeed within this time before they end: the first ones prove little."""
ROUND_TRIP_SECONDS = 0.03
"""Of lossy and thin links: without a delay, a lost packet costs next to nothing."""
PUSH_BYTES = 20 * 10**6
PUSH_COPIES = 3
RECOVERY_TIMEOUT_SECONDS = 120.0
_POLL_SECONDS = 0.05
_WRITE_ATTEMPT_SECONDS = 2.0

type Requirement = Callable[[Outcome], Iterator[str]]
"""Yields what does not hold."""


@dataclass(frozen=True)
class Row:
    name: str
    """For the command line."""
    title: str
    condition: Callable[[Trial], Awaitable[None]]
    requirement: Requirement = lambda _outcome: iter(())
    role: Role = "leader"
    """Of the affected node, whose database the client writes to."""
    managers: int = 3
    workers: int = 1
    is_timed: bool = False
    """The systems then take turns."""
    has_docker: bool = True
    has_site: bool = False
    """Whether Swarmlet also runs the service of `traffic`."""
    prepare: Callable[[Cluster], Awaitable[None]] | None = None


def all_rows() -> list[Row]:
    """In the order in which they run."""
    three_managers = [
        *_gaps("worker", "a worker", "worker"),
        *_gaps("follower", "a follower", "follower"),
        *_gaps("leader", "the leader", "leader"),
        Row(
            "power-loss",
            "a worker loses power: its replica runs elsewhere",
            _lose_power,
            partial(_within, 6.0),
            role="worker",
            is_timed=True,
        ),
        Row(
            "killed-leader",
            "the leader is killed: first accepted write",
            _kill_leader,
            partial(_within, 2.0),
            is_timed=True,
        ),
        Row("syncs-700ms", "syncs of 700 ms on all managers", partial(_slow_syncs, 0.7), _writes_succeed),
        Row("syncs-2s", "syncs of 2 s on all managers", partial(_slow_syncs, 2.0), _writes_succeed),
        Row("round-trip", "round trip of 250 ms", partial(_bad_links, 0.25, 0.0), _undisturbed),
        Row("loss-5", "5 % loss", partial(_bad_links, ROUND_TRIP_SECONDS, 0.05), _undisturbed),
        Row("loss-20", "20 % loss", partial(_bad_links, ROUND_TRIP_SECONDS, 0.2), _undisturbed),
        *_paths(),
        Row(
            "only-followers",
            "a worker reaches only the followers, for 60 s",
            partial_cuts.cut_from_leader,
            _undisturbed,
            role="worker",
        ),
        Row("push", "a push over 10 Mbit/s", _push, _undisturbed, has_docker=False, prepare=_use_reno),
        *_engines(),
    ]
    one_manager = [
        *_gaps("only-manager", "the only manager", "leader", managers=1, workers=2),
        Row(
            "crash-without-manager",
            "a replica crashes while the only manager is off: it runs again",
            lost_managers.crash_without_manager,
            role="worker",
            managers=1,
            workers=2,
        ),
    ]
    return [*three_managers, *one_manager]


def _gaps(name: str, subject: str, role: Role, managers: int = 3, workers: int = 1) -> list[Row]:
    kinds = (("cut", "cut off", faults.cut), ("pause", "paused", faults.paused))
    return [
        Row(
            f"{name}-{kind}-{seconds}",
            f"{subject} {verb} for {seconds} s",
            partial(_gap, fault, seconds),
            _undisturbed,
            role,
            managers,
            workers,
        )
        for kind, verb, fault in kinds
        for seconds in GAPS_SECONDS
    ]


def _paths() -> list[Row]:
    """The harmless ones come first, before any path has a history of failures."""
    harmless = partial(partial, broken_paths.harmless)
    rows = (
        ("probes-loss-20", "requests with 20 % loss", harmless(broken_paths.lossy_links)),
        ("probes-frozen", "requests with a frozen daemon", harmless(broken_paths.frozen_daemon)),
        ("probes-load-30", "requests at a load of 30", harmless(broken_paths.high_load)),
        ("vxlan-dropped", "VXLAN of a worker is dropped", partial(broken_paths.drop_vxlan, False)),
        ("vxlan-one-way", "VXLAN to a worker is dropped", partial(broken_paths.drop_vxlan, True)),
        ("flapping", "a worker's link is 5 s off and 5 s on, for two minutes", broken_paths.flap),
    )
    return [Row(*row, role="worker", has_docker=False, has_site=True) for row in rows]


def _engines() -> list[Row]:
    """They come last on their cluster, since the worker's engine stays on its small disk."""
    return [
        Row(
            "engine-killed",
            "an engine is killed, and is slow to start: its replica runs elsewhere",
            broken_engines.kill_engine,
            role="worker",
            has_site=True,
        ),
        Row(
            "engine-disk-full",
            "the engine's disk fills, and is freed: PostgreSQL serves again",
            broken_engines.fill_disk,
            role="worker",
            prepare=broken_engines.move_to_small_disk,
        ),
        Row(
            "engine-read-only",
            "one engine's disk is read-only: the update completes",
            broken_engines.update_beside_read_only_disk,
            role="worker",
        ),
    ]


# ---- conditions


async def _gap(
    fault: Callable[[faults.Switch, str], AbstractContextManager[None]], seconds: float, trial: Trial
) -> None:
    await _hold(fault(trial.cluster.switch(), trial.affected.name), seconds)


async def _slow_syncs(seconds: float, trial: Trial) -> None:
    await _hold(faults.slow_syncs(trial.cluster.manager_pids(), seconds), SLOW_SYNCS_SECONDS)


async def _bad_links(round_trip_seconds: float, loss: float, trial: Trial) -> None:
    links = faults.slow_links(trial.cluster.switch(), round_trip_seconds=round_trip_seconds, loss=loss)
    await _hold(links, BAD_LINKS_SECONDS)


async def _hold(fault: AbstractContextManager[None], seconds: float) -> None:
    def hold() -> None:
        # Counted from before the fault: to end it takes about as long as to begin it.
        end = monotonic() + seconds
        with fault:
            time.sleep(max(0.0, end - monotonic()))

    # In a thread, so that the other system's work does not lengthen the gap.
    await asyncio.to_thread(hold)


async def _lose_power(trial: Trial) -> None:
    cluster = trial.cluster
    others = [node for node in cluster.nodes if node != trial.affected]

    async def is_replaced() -> bool:
        running = await workload.containers(others)
        return sum(each.service == workload.REPLICATED for each in running) == len(cluster.nodes)

    # Without power a host sends nothing, not even the ends of its connections.
    with faults.cut(cluster.switch(), trial.affected.name):
        await _kill_until(trial, is_replaced)
    await cluster.boot(trial.affected)


async def _kill_leader(trial: Trial) -> None:
    await _kill_until(trial, partial(trial.write, _WRITE_ATTEMPT_SECONDS))
    await trial.cluster.boot(trial.affected)


async def _kill_until(trial: Trial, has_recovered: Callable[[], Awaitable[bool]]) -> None:
    trial.killed = trial.affected.name
    began = monotonic()
    await trial.cluster.kill(trial.affected)
    while monotonic() - began < RECOVERY_TIMEOUT_SECONDS:
        if await has_recovered():
            trial.outcome.seconds = monotonic() - began
            return
        await asyncio.sleep(_POLL_SECONDS)


async def _use_reno(cluster: Cluster) -> None:
    """Restarts the daemons, since a connection keeps the congestion control that it began with."""
    assert isinstance(cluster, SwarmletCluster)
    for node in cluster.nodes:
        faults.use_reno(cluster.switch().hosts[node.name])
        await cluster.restart_daemon(node)
        await workload.await_rest(cluster, quiet_seconds=0)


async def _push(trial: Trial) -> None:
    """Pushes an image that only a follower has, through that follower."""
    cluster = trial.cluster
    assert isinstance(cluster, SwarmletCluster)
    image = f"weather.invalid/{uuid4().hex}:1"
    images_before = await _count_images(cluster)
    await asyncio.to_thread(_import_random_image, trial.client.engine_socket, image)
    variables = (f"DOCKER_HOST=unix://{trial.client.engine_socket}", f"PATH={docker_client.search_path()}")
    manager = cluster.lab.layout.node(trial.client.name).host
    with faults.slow_links(
        cluster.switch(), round_trip_seconds=ROUND_TRIP_SECONDS, bits_per_second=10e6, queue_seconds=1.0
    ):
        began = monotonic()
        try:
            await run("env", *variables, *cluster.program, "--host", manager, "image", "push", image)
        except CommandFailed as error:
            trial.outcome.error = str(error)
            return
        trial.outcome.seconds = monotonic() - began
    copies = await _count_images(cluster) - images_before
    if copies < PUSH_COPIES:
        trial.outcome.error = f"the push ended with status 0, but only {copies} nodes have the image"


async def _count_images(cluster: Cluster) -> int:
    return sum([len(await call(node.engine_socket, "/images/json")) for node in cluster.nodes])


def _import_random_image(engine_socket: Path, name: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        data = Path(directory, "data")
        data.write_bytes(os.urandom(PUSH_BYTES))
        with tarfile.open(Path(directory, "image.tar"), "w") as archive:
            archive.add(data, "data")
        engines.load(engine_socket, Path(directory, "image.tar"), name)


# ---- requirements


def _undisturbed(outcome: Outcome) -> Iterator[str]:
    if not outcome.has_same_containers:
        yield "other containers"
    if outcome.databases_restarted:
        yield "PostgreSQL restarted"


def _writes_succeed(outcome: Outcome) -> Iterator[str]:
    if outcome.last_write_seconds is None or outcome.last_write_seconds > RECENT_WRITE_SECONDS:
        yield "no writes"


def _within(seconds: float, outcome: Outcome) -> Iterator[str]:
    if outcome.seconds is None or outcome.seconds > seconds:
        yield f"over {seconds:g} s"
