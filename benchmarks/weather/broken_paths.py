"""Conditions in which requests must avoid a node, and those in which the probes must leave it alone."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import datetime
from time import monotonic, time

from benchmarks.weather import traffic
from benchmarks.weather.clusters import SwarmletCluster
from benchmarks.weather.trial import Trial
from swarmlet.api.networks import VXLAN_PORT
from tests.network import faults

DROPPED_SECONDS = 30.0
FAILURES_SECONDS_MAX = 3.0
FLAP_SECONDS, FLAPS = 5.0, 12
FAILED_PERCENT_MAX = 2.0
HARMLESS_SECONDS = 30.0
AVOIDED_SECONDS_MAX = 5.0
BUSY_PROCESSES = 30
_POLL_SECONDS = 1.0
_PATH_EVENT = re.compile(r"timestamp='(\S+)' .* event='nodes (do not )?answer.* nodes=\[(.*)\]")


async def drop_vxlan(one_way: bool, trial: Trial) -> None:
    """Requests go through every node: the affected one has a replica too."""
    cluster, outcome = trial.cluster, trial.outcome
    others = [node.name for node in cluster.nodes if node != trial.affected]
    named_at = None
    async with traffic.requests(cluster.nodes) as requests:
        with faults.dropped(
            cluster.switch(), trial.affected.name, others, f"udp dport {VXLAN_PORT}", one_way
        ):
            began = monotonic()
            while monotonic() - began < DROPPED_SECONDS:
                await asyncio.sleep(_POLL_SECONDS)
                causes = "" if named_at else await _network_problems(trial)
                if all(word in causes for word in (trial.affected.name, *others, str(VXLAN_PORT))):
                    named_at = monotonic() - began
    last = max((each.sent_at - began for each in requests if not each.served_by), default=0.0)
    outcome.figures["last failed request"] = f"{last:.1f} s"
    outcome.figures["named by `status`"] = "never" if named_at is None else f"{named_at:.0f} s"
    if last > FAILURES_SECONDS_MAX:
        outcome.misses.append(f"requests failed after {FAILURES_SECONDS_MAX:g} s")
    if named_at is None or named_at > DROPPED_SECONDS:
        outcome.misses.append("not reported")


async def flap(trial: Trial) -> None:
    cluster = trial.cluster
    async with traffic.requests([node for node in cluster.nodes if node != trial.affected]) as requests:
        for _ in range(FLAPS):
            with faults.cut(cluster.switch(), trial.affected.name):
                await asyncio.sleep(FLAP_SECONDS)
            await asyncio.sleep(FLAP_SECONDS)
    percent = _failed_percent(requests)
    trial.outcome.figures["failed requests"] = f"{percent:.1f} %"
    if percent >= FAILED_PERCENT_MAX:
        trial.outcome.misses.append(f"{FAILED_PERCENT_MAX:g} % failed")


async def harmless(fault: Callable[[Trial], AbstractContextManager[None]], trial: Trial) -> None:
    """The nodes' logs tell what the probes did: on a lossy link, requests also fail without an ejection."""
    cluster, outcome = trial.cluster, trial.outcome
    offsets = {node: node.log.stat().st_size for node in cluster.nodes}
    is_reported = False
    async with traffic.requests(cluster.nodes) as requests:
        began = monotonic()
        with fault(trial):
            while monotonic() - began < HARMLESS_SECONDS:
                await asyncio.sleep(5 * _POLL_SECONDS)
                is_reported |= bool(await _network_problems(trial))
    ejections = [
        each for node, offset in offsets.items() for each in _ejections(node.log.read_bytes()[offset:])
    ]
    outcome.figures["ejections"] = (
        f"{len(ejections)}, of {max(ejections):.1f} s at most" if ejections else "0"
    )
    outcome.figures["failed requests"] = f"{_failed_percent(requests):.1f} %"
    if max(ejections, default=0) > AVOIDED_SECONDS_MAX:
        outcome.misses.append("a healthy replica was avoided")
    if is_reported:
        outcome.misses.append("a broken path was reported")


def lossy_links(trial: Trial) -> AbstractContextManager[None]:
    return faults.slow_links(trial.cluster.switch(), round_trip_seconds=0.03, loss=0.2)


@contextmanager
def frozen_daemon(trial: Trial) -> Iterator[None]:
    assert isinstance(trial.cluster, SwarmletCluster)
    (pid,) = trial.cluster.lab.daemon_pids(trial.affected.name)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def high_load(_trial: Trial) -> Iterator[None]:
    """Each busy process has a session of its own, or the kernel would give them one share together."""
    busy = f"import time\nend = time.time() + {3 * HARMLESS_SECONDS}\nwhile time.time() < end: pass"
    with ExitStack() as stack:
        for _ in range(BUSY_PROCESSES):
            process = subprocess.Popen([sys.executable, "-S", "-c", busy], start_new_session=True)
            stack.enter_context(process)
            stack.callback(process.kill)
        yield


def _failed_percent(requests: list[traffic.Request]) -> float:
    return 100 * sum(not each.served_by for each in requests) / len(requests)


def _ejections(log: bytes) -> Iterator[float]:
    """Yields for how many seconds the node has avoided another, each time that it did."""
    since: dict[str, float] = {}
    for timestamp, is_lost, node_ids in _PATH_EVENT.findall(log.decode()):
        at = datetime.fromisoformat(timestamp).timestamp()
        for node_id in node_ids.split(", "):
            if is_lost:
                since[node_id] = at
            elif node_id in since:
                yield at - since.pop(node_id)
    yield from (time() - at for at in since.values())


async def _network_problems(trial: Trial) -> str:
    listed = await traffic.problems(trial.cluster, trial.client)
    return "\n".join(problem["Cause"] for problem in listed if problem["Kind"] == "network")
