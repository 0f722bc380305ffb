"""Observes one condition on one system: what ran before and after it, and what its clients saw."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import pairwise
from time import monotonic
from typing import Literal
from uuid import uuid4

from benchmarks.weather import workload
from benchmarks.weather.clusters import CALL_ERRORS, Cluster, Node, call
from swarmlet.util.task_set import cancel
from tests.clusters.docker_swarm import CALL_TIMEOUT_SECONDS
from tests.network import postgres

WRITE_PAUSE_SECONDS = 0.5
type Role = Literal["worker", "follower", "leader"]


@dataclass
class Outcome:
    stopped: list[str] = field(default_factory=list)
    """The services of the containers that ran before and no longer do, except on a killed host."""
    has_same_containers: bool = False
    is_at_rest: bool = False
    databases_restarted: int = 0
    rows_acknowledged: int = 0
    rows_lost: int = 0
    elections: int = 0
    writes: int = 0
    """Configs that were created while the condition lasted."""
    longest_wait_seconds: float = 0.0
    """The longest time in which none was created, until the cluster was at rest."""
    last_write_seconds: float | None = None
    """How long before the condition's end the last one was created."""
    seconds: float | None = None
    """The time that the condition measures, if it has one."""
    error: str = ""
    """Why the condition's command failed."""
    figures: dict[str, str] = field(default_factory=dict)
    """Further results of the condition, by what they measure, with their units."""
    misses: list[str] = field(default_factory=list)
    """What the condition itself has found not to hold."""


@dataclass
class Trial:
    cluster: Cluster
    affected: Node
    client: Node
    """The manager that takes the writes: not the affected node, unless that is the only manager."""
    outcome: Outcome = field(default_factory=Outcome)
    killed: str = ""
    """The name of a node whose containers the condition itself has killed."""

    async def write(self, seconds: float = CALL_TIMEOUT_SECONDS) -> bool:
        """Creates a config; returns whether that was acknowledged."""
        config = {"Name": uuid4().hex, "Data": "eA=="}
        try:
            await call(self.client.api_socket, "/configs/create", config, seconds=seconds)
        except CALL_ERRORS:
            return False
        return True


async def observe(cluster: Cluster, role: Role, condition: Callable[[Trial], Awaitable[None]]) -> Outcome:
    """Runs the condition on a cluster with its whole workload, and waits until the cluster is at rest."""
    trial = await _choose_nodes(cluster, role)
    outcome = trial.outcome
    await workload.query(trial.affected, "truncate rows")
    starts_before = await workload.database_starts(cluster)
    before = await workload.containers(cluster.nodes)
    elections_before = cluster.elections()

    written_at: list[float] = []
    with postgres.Writer([trial.affected.address]) as rows:
        writing = asyncio.create_task(_keep_writing(trial, written_at))
        try:
            began = monotonic()
            await condition(trial)
            ended = monotonic()
            outcome.is_at_rest = await workload.await_rest(cluster)
        finally:
            await cancel(writing)
        rested = monotonic()

    after = await workload.containers(cluster.nodes)
    outcome.stopped = sorted(each.service for each in before - after if each.node != trial.killed)
    outcome.has_same_containers = after == before
    outcome.elections = cluster.elections() - elections_before

    starts = await workload.database_starts(cluster)
    outcome.databases_restarted = sum(starts[n] != starts_before[n] for n in starts if n != trial.killed)
    stored = await workload.query(trial.affected, "select n from rows")
    outcome.rows_acknowledged = len(rows.acknowledged)
    outcome.rows_lost = len(rows.acknowledged - set(map(int, stored.split())))

    during = [at for at in written_at if at <= ended]
    outcome.writes = len(during)
    outcome.last_write_seconds = ended - during[-1] if during else None
    outcome.longest_wait_seconds = max(later - at for at, later in pairwise([began, *written_at, rested]))
    return outcome


async def _choose_nodes(cluster: Cluster, role: Role) -> Trial:
    leader = await cluster.leader()
    followers = [node for node in cluster.managers if node != leader]
    workers = [node for node in cluster.nodes if not node.is_manager]
    affected = {"leader": [leader], "follower": followers, "worker": workers}[role][0]
    return Trial(cluster, affected, client=followers[-1] if followers else leader)


async def _keep_writing(trial: Trial, written_at: list[float]) -> None:
    while True:
        if await trial.write():
            written_at.append(monotonic())
        await asyncio.sleep(WRITE_PAUSE_SECONDS)
