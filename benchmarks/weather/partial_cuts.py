"""The condition in which a node cannot reach the leader, but reaches all other nodes."""

import asyncio
from time import monotonic

from benchmarks.weather.clusters import call
from benchmarks.weather.trial import Trial
from tests.network import faults

CUT_SECONDS = 60.0
_POLL_SECONDS = 0.25


async def cut_from_leader(trial: Trial) -> None:
    """All packets between the two hosts are dropped. The node must be Ready whenever it is listed."""
    cluster, outcome = trial.cluster, trial.outcome
    leader = await cluster.leader()
    states = set()
    with faults.dropped(cluster.switch(), trial.affected.name, [leader.name]):
        began = monotonic()
        while monotonic() - began < CUT_SECONDS:
            await asyncio.sleep(_POLL_SECONDS)
            for node in await call(trial.client.api_socket, "/nodes"):
                if node["Description"]["Hostname"] == trial.affected.name:
                    states.add(node["Status"]["State"])
    is_ready = states == {"ready"}
    outcome.figures["always Ready"] = "yes" if is_ready else "no"
    if not is_ready:
        outcome.misses.append("the worker was Down")
