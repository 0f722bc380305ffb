"""What this node's tasks have used in the last hour, by service, for the dashboard's plots.

Each node keeps its own history in memory, and is queried only while a user views the plots. So the history
costs the leader nothing at other times, and survives a change of leader.
"""

import asyncio
import math
from array import array
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Final

from swarmlet.agent.extensions import Totals
from swarmlet.agent.stats import TASKS_MAX, measure_tasks
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_POINTS, USAGE_STEP_SECONDS

_AT_ONCE: Final = 4
"""How many tasks are measured at once: an engine may take a second for each, and has other requests."""


@dataclass(frozen=True, slots=True)
class _Sample:
    """The average CPU use between the loop times `since` and `until`, and the memory use at `until`."""

    since: float
    until: float
    service_ids: tuple[str, ...]
    cpu_percent: array[float]
    memory_bytes: array[float]
    routed_ids: tuple[str, ...] | None
    """The services that had requests through this node's router; None if the node has no router."""
    traffic: tuple[array[float], ...]
    """For each field of `Totals`, its increase per second for each service in `routed_ids`."""


class UsageHistory:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._samples: deque[_Sample] = deque(maxlen=USAGE_POINTS + 1)
        self._cpu_seconds: dict[str, float | None] = {}
        """The CPU seconds of each started task at the last sample, by id; None if it was not measured."""

    async def run(self) -> None:
        """Samples the services' CPU, memory and route traffic periodically, until cancelled."""
        clock = asyncio.get_running_loop().time
        # Adopted tasks have already used CPU time, which must not count towards the first sample.
        self._cpu_seconds = dict.fromkeys(machine.task.id for machine in self._worker.machines())
        await self._worker.hooks.measure_traffic()
        since = clock()
        while True:
            await asyncio.sleep(USAGE_STEP_SECONDS)
            used = await self._measure()
            counted = await self._worker.hooks.measure_traffic()
            routed = counted or {}
            until, ids = clock(), tuple(used)
            if self._samples and ids == self._samples[-1].service_ids:
                ids = self._samples[-1].service_ids
            cpu = array("f", (100 * seconds / (until - since) for seconds, _ in used.values()))
            memory = array("f", (amount for _, amount in used.values()))
            columns = zip(*routed.values(), strict=True)
            rates = tuple(array("f", (amount / (until - since) for amount in column)) for column in columns)
            self._samples.append(
                _Sample(since, until, ids, cpu, memory, None if counted is None else tuple(routed), rates)
            )
            since = until

    def series(self, service_id: str) -> pb.UsageSeries:
        """Returns the usage history of one service's tasks on this node; without an id, of all tasks."""
        now = asyncio.get_running_loop().time()
        series, samples = pb.UsageSeries(), list(self._samples)
        position, traffic = 0, []
        for steps_ago in reversed(range(USAGE_POINTS)):
            at = now - steps_ago * USAGE_STEP_SECONDS
            # The newest sample also covers the time since it was taken.
            while position < len(samples) - 1 and samples[position].until < at:
                position += 1
            cpu = memory = math.nan
            rates = None
            if samples and samples[position].since <= at:
                sample = samples[position]
                indexes = [
                    index
                    for index, sampled_id in enumerate(sample.service_ids)
                    if service_id in ("", sampled_id)
                ]
                cpu, memory = (
                    sum(values[index] for index in indexes)
                    for values in (sample.cpu_percent, sample.memory_bytes)
                )
                rates = _rates(sample, service_id)
            series.cpu_percent.append(cpu)
            series.memory_bytes.append(memory)
            traffic.append(rates)
        if any(traffic):
            columns = (series.requests, series.errors, series.timed_requests, series.response_seconds)
            for number, column in enumerate(columns):
                column.extend(math.nan if totals is None else totals[number] for totals in traffic)
        return series

    async def _measure(self) -> dict[str, list[float]]:
        """Returns, by service, the CPU seconds since the last call and the bytes of memory."""
        started = (pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING)
        machines = [machine for machine in self._worker.machines() if machine.status.state in started]
        machines = machines[:TASKS_MAX]
        before, self._cpu_seconds = self._cpu_seconds, dict.fromkeys(machine.task.id for machine in machines)
        used: defaultdict[str, list[float]] = defaultdict(lambda: [0.0, 0.0])
        for start in range(0, len(machines), _AT_ONCE):
            samples = await measure_tasks(machines[start : start + _AT_ONCE])
            for task, (_, usage) in samples.values():
                # All that a new task has used falls into this sample.
                earlier = before.get(task.id, 0.0)
                self._cpu_seconds[task.id] = usage.cpu_seconds
                used[task.service_id][0] += 0 if earlier is None else max(0, usage.cpu_seconds - earlier)
                used[task.service_id][1] += usage.memory_bytes
        return used


def _rates(sample: _Sample, service_id: str) -> Totals | None:
    """Returns the traffic of a service's routes per second; None if the node had no router."""
    if sample.routed_ids is None:
        return None
    indexes = [index for index, routed_id in enumerate(sample.routed_ids) if service_id in ("", routed_id)]
    return Totals(*(sum(column[index] for index in indexes) for column in sample.traffic))
