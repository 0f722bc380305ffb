"""Conditions in which an engine is half alive: slow to start, or with a disk that cannot be written."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from time import monotonic

from benchmarks.weather import traffic, workload
from benchmarks.weather.clusters import (
    CALL_ERRORS,
    Cluster,
    CommandFailed,
    Node,
    SwarmletCluster,
    call,
    program_of,
    run,
)
from benchmarks.weather.trial import Trial
from swarmlet.lab import hosts, processes
from tests import docker_client
from tests.network import postgres

ENGINE_DEAD_SECONDS = 20.0
AFTER_START_SECONDS = 20.0
"""How long requests go on after the engine has answered again."""
DISK_FULL_SECONDS = 20.0
"""From the database's end until the disk is freed."""
DATABASE_BACK_SECONDS = 15.0
SPARE_MEGABYTES = 128
"""Of the small disk, beyond what the engine has stored."""
TIMEOUT_SECONDS = 120.0
_UPDATED = "updated"
_SMALL_DISK = "weather-disk"
_IS_ON_SMALL_DISK = f"findmnt --noheadings --output SOURCE --target . | grep -q {_SMALL_DISK}"
_POLL_SECONDS = 0.1


async def kill_engine(trial: Trial) -> None:
    cluster, node, outcome = trial.cluster, trial.affected, trial.outcome
    others = [each for each in cluster.nodes if each != node]
    has_site = isinstance(cluster, SwarmletCluster)
    service = traffic.SERVICE if has_site else workload.REPLICATED
    trial.killed = node.name

    async def is_replaced() -> bool:
        return await _replicas_on(others, service) == len(cluster.nodes)

    # It ignores SIGTERM, so the engine's next start waits 10 s for it.
    await _docker(node, "run", "--detach", "--rm", "--network=none", workload.IMAGE, "sleep", "9999")
    began = monotonic()
    await _end_engine(cluster, node, signal.SIGKILL)
    outcome.seconds = await _seconds_until(is_replaced, began)
    if outcome.seconds is None:
        outcome.misses.append("no stand-in")
    async with traffic.requests(others if has_site else []) as requests:
        await asyncio.sleep(began + ENGINE_DEAD_SECONDS - monotonic())
        await _start_engine(cluster, node)
        await asyncio.sleep(AFTER_START_SECONDS)
    failed = sum(not each.served_by for each in requests)
    if has_site:
        outcome.figures["failed requests"] = f"{failed} of {len(requests)}"
    if failed:
        outcome.misses.append("requests failed")


async def fill_disk(trial: Trial) -> None:
    cluster, node = trial.cluster, trial.affected
    trial.killed = node.name
    client = postgres.Writer([node.address])
    database = next(each for each in await workload.containers([node]) if each.service.startswith("db"))

    async def has_ended() -> bool:
        # Small rows fit into the present file of the log for long, and a new one has 16 MB.
        await asyncio.to_thread(client.query, "select txid_current(); select pg_switch_wal()")
        return not (await call(node.engine_socket, f"/containers/{database.id}/json"))["State"]["Running"]

    async def serves() -> bool:
        return await asyncio.to_thread(client.query, "select 1") is not None

    await _on(cluster, node, f"{_IS_ON_SMALL_DISK} && ! cat /dev/zero >fill")
    try:
        if await _seconds_until(has_ended, monotonic()) is None:
            trial.outcome.misses.append("PostgreSQL has survived the full disk")
        await asyncio.sleep(DISK_FULL_SECONDS)
        await _check_status(trial, "full")
    finally:
        await _on(cluster, node, "rm fill")
    seconds = trial.outcome.seconds = await _seconds_until(serves, monotonic())
    if seconds is None or seconds > DATABASE_BACK_SECONDS:
        trial.outcome.misses.append(f"over {DATABASE_BACK_SECONDS:g} s")
    # The engine would list it as running for good, and the cluster would never seem at rest.
    with suppress(CommandFailed):
        await _docker(node, "rm", "--force", database.id)


async def update_beside_read_only_disk(trial: Trial) -> None:
    """The update begins at once, so the node may learn of its disk only from the new task."""
    cluster, node = trial.cluster, trial.affected
    flags = ["--no-resolve-image", "--name", _UPDATED, "--replicas", str(len(cluster.nodes))]
    await cluster.command("service", "create", *flags, workload.IMAGE, *workload.IDLE)
    if not await _replicas_on([node], _UPDATED):
        trial.outcome.misses.append("the node had no replica")
    await _on(cluster, node, 'mount --rbind "$PWD" "$PWD" && mount -o remount,bind,ro "$PWD"')
    try:
        began = monotonic()
        await cluster.command("service", "update", "--no-resolve-image", "--env-add", "V=2", _UPDATED)
        trial.outcome.seconds = monotonic() - began
        await _check_status(trial, "read-only")
    except CommandFailed as error:
        trial.outcome.error = str(error)
    finally:
        await _on(cluster, node, 'mount -o remount,bind,rw "$PWD"')
    await cluster.command("service", "rm", _UPDATED)


async def move_to_small_disk(cluster: Cluster) -> None:
    """Puts the worker's engine on a file system in memory, which lasts until its host is booted again."""
    node = next(each for each in cluster.nodes if not each.is_manager)
    with suppress(CommandFailed):
        await _on(cluster, node, _IS_ON_SMALL_DISK)
        return
    await _end_engine(cluster, node, signal.SIGTERM)
    size = f"$(($(du -smx . | cut -f1) + {SPARE_MEGABYTES}))m"
    await _on(
        cluster,
        node,
        f"mkdir ../small && mount -t tmpfs -o size={size} {_SMALL_DISK} ../small && "
        'cp -ax . ../small && mount --move ../small "$PWD"',
    )
    await _start_engine(cluster, node)


async def _replicas_on(nodes: Sequence[Node], service: str) -> int:
    return sum(each.service == service for each in await workload.containers(nodes))


async def _check_status(trial: Trial, fault: str) -> None:
    """`swarmlet status` must list the node's disk, and no service beside it."""
    if not isinstance(trial.cluster, SwarmletCluster):
        return
    problems = await traffic.problems(trial.cluster, trial.client)
    titles = [each["Title"] for each in problems if each["Kind"] in ("disk", "service", "image")]
    if titles != [f"The disk of {trial.affected.name} is {fault}"]:
        trial.outcome.misses.append(f"`status` lists {titles}")


async def _end_engine(cluster: Cluster, node: Node, number: signal.Signals) -> None:
    pids = cluster.switch().hosts[node.name].pids()
    (engine,) = (pid for pid in pids if program_of(pid) == "dockerd")
    os.kill(engine, number)
    await processes.gone(engine)


async def _start_engine(cluster: Cluster, node: Node) -> None:
    """Returns when it answers."""

    async def answers() -> bool:
        with suppress(*CALL_ERRORS):
            return bool(await call(node.engine_socket, "/version"))
        return False

    # A host's first process then starts the services that have ended.
    os.kill(cluster.switch().hosts[node.name].first_pid, signal.SIGHUP)
    if await _seconds_until(answers, monotonic()) is None:
        raise TimeoutError(f"the engine of {node.name} does not start")


async def _on(cluster: Cluster, node: Node, script: str) -> None:
    """Runs a script on the node's host, in its engine's directory. Raises CommandFailed."""
    directory = node.engine_socket.parent
    command = ["sh", "-c", f'cd "$0" || exit; {script}', str(directory / "engine")]
    await run(*hosts.inside(cluster.switch().hosts[node.name].first_pid, directory, command))


async def _docker(node: Node, *words: str) -> None:
    await run(docker_client.program(), "--host", f"unix://{node.engine_socket}", *words)


async def _seconds_until(holds: Callable[[], Awaitable[bool]], began: float) -> float | None:
    """The time from `began` until it holds; None if that takes too long."""
    while monotonic() - began < TIMEOUT_SECONDS:
        if await holds():
            return monotonic() - began
        await asyncio.sleep(_POLL_SECONDS)
    return None
