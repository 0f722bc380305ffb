"""The condition in which a replica crashes while the only manager is off."""

import asyncio
from contextlib import nullcontext
from time import monotonic

from benchmarks.weather import traffic, workload
from benchmarks.weather.clusters import Cluster, CommandFailed, Node, SwarmletCluster, run
from benchmarks.weather.trial import Trial
from tests import docker_client

SERVICE = "named"
NOTICE_SECONDS = 20.0
"""From the manager's end until the crash: Docker's nodes notice the loss within 15 s."""
OBSERVED_SECONDS = 30.0
FAILURES_SECONDS_MAX = 3.0
BACK_SECONDS_MAX = 10.0
_POLL_SECONDS = 0.25
_OWN_ADDRESS = ("busybox", "hostname", "-i")
_LOOKUP = ("sh", "-c", f"busybox nslookup -type=a tasks.{SERVICE}. || true")


async def crash_without_manager(trial: Trial) -> None:
    """Kills the affected worker's replicas, and watches from the other worker.

    Both systems are asked for the names of the tasks. Only Swarmlet gets requests: see `traffic`.
    The services exist only meanwhile, so that the killed containers do not count as stopped ones.
    """
    cluster = trial.cluster
    await _create_service(cluster)
    async with traffic.site(cluster) if isinstance(cluster, SwarmletCluster) else nullcontext():
        await _crash_and_watch(trial)
    await cluster.command("service", "rm", SERVICE)


async def _crash_and_watch(trial: Trial) -> None:
    cluster, outcome, crashing = trial.cluster, trial.outcome, trial.affected
    (manager,) = cluster.managers
    (healthy,) = (node for node in cluster.nodes if node not in (manager, crashing))
    has_site = isinstance(cluster, SwarmletCluster)
    (asking,) = await _containers(healthy, SERVICE)
    doomed = await _containers(crashing, SERVICE, traffic.SERVICE)
    address = (
        await _docker(crashing, "exec", (await _containers(crashing, SERVICE))[0], *_OWN_ADDRESS)
    ).strip()
    trial.killed = manager.name
    await cluster.kill(manager)
    await asyncio.sleep(NOTICE_SECONDS)

    wrong_names = lookups = 0
    await _docker(crashing, "kill", *doomed)
    began = monotonic()
    async with traffic.requests([healthy] if has_site else []) as requests:
        while monotonic() - began < OBSERVED_SECONDS:
            names = await _docker(healthy, "exec", asking, *_LOOKUP)
            if outcome.seconds is None and await _containers(crashing, SERVICE):
                outcome.seconds = monotonic() - began
            if outcome.seconds is None:
                lookups += 1
                wrong_names += address in names.split()
            await asyncio.sleep(_POLL_SECONDS)
    outcome.figures["wrong names until then"] = f"{wrong_names} of {lookups}"
    failed_at = [request.sent_at - began for request in requests if not request.served_by]
    if has_site:
        outcome.figures["failed requests"] = f"{len(failed_at)} of {len(requests)}"
    if max(failed_at, default=0.0) > FAILURES_SECONDS_MAX:
        outcome.misses.append(f"requests failed after {FAILURES_SECONDS_MAX:g} s")
    if outcome.seconds is None or outcome.seconds > BACK_SECONDS_MAX:
        outcome.misses.append(f"over {BACK_SECONDS_MAX:g} s")

    await cluster.boot(manager)
    await workload.await_rest(cluster, quiet_seconds=0)


async def _create_service(cluster: Cluster) -> None:
    """Runs a replica with the default restart delay on each worker, on an overlay network."""
    try:
        await cluster.command("network", "inspect", SERVICE)
    except CommandFailed:
        await cluster.command("network", "create", "--driver", "overlay", SERVICE)
    await cluster.command(
        *("service", "create", "--no-resolve-image", "--name", SERVICE, "--network", SERVICE),
        *("--endpoint-mode", "dnsrr", "--mode", "global", "--constraint", "node.role==worker"),
        *(workload.IMAGE, *workload.IDLE),
    )


async def _containers(node: Node, *services: str) -> list[str]:
    return [container.id for container in await workload.containers([node]) if container.service in services]


async def _docker(node: Node, *words: str) -> str:
    return await run(docker_client.program(), "--host", f"unix://{node.engine_socket}", *words)
