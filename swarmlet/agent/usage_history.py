"""What this node's tasks have used in the last hour, by service, for the dashboard's plots.

Each node keeps its own, in memory, and is only asked while somebody looks. So it costs the leader nothing
otherwise, and survives a change of leader.
"""

from __future__ import annotations

import asyncio
import math
from array import array
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Final

from swarmlet.agent.stats import TASKS_MAX, look_at
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_POINTS, USAGE_STEP_SECONDS

_AT_ONCE: Final = 4
"""Tasks that are measured together: an engine may take a second for each, and has other calls to answer."""


@dataclass(frozen=True, slots=True)
class _Sample:
    """The average use of processors between two of the loop's times, and the memory at the second."""

    since: float
    until: float
    service_ids: tuple[str, ...]
    cpu_percent: array[float]
    memory_bytes: array[float]


class UsageHistory:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._samples: deque[_Sample] = deque(maxlen=USAGE_POINTS + 1)
        self._cpu_seconds: dict[str, float | None] = {}
        """By the ids of the tasks that had started at the last sample; None if one was not measured."""

    async def run(self) -> None:
        """Measures until it is cancelled."""
        clock = asyncio.get_running_loop().time
        # Tasks that were taken over have used processors before.
        self._cpu_seconds = dict.fromkeys(machine.task.id for machine in self._worker.machines())
        since = clock()
        while True:
            await asyncio.sleep(USAGE_STEP_SECONDS)
            used = await self._measure()
            until, ids = clock(), tuple(used)
            if self._samples and ids == self._samples[-1].service_ids:
                ids = self._samples[-1].service_ids
            cpu = array("f", (100 * seconds / (until - since) for seconds, _ in used.values()))
            self._samples.append(_Sample(since, until, ids, cpu, array("f", (m for _, m in used.values()))))
            since = until

    def series(self, service_id: str) -> pb.UsageSeries:
        """Of one service's tasks here; without an id, of all."""
        now = asyncio.get_running_loop().time()
        series, samples = pb.UsageSeries(), list(self._samples)
        position = 0
        for steps_ago in reversed(range(USAGE_POINTS)):
            at = now - steps_ago * USAGE_STEP_SECONDS
            # The newest sample also stands for the time since.
            while position < len(samples) - 1 and samples[position].until < at:
                position += 1
            cpu = memory = math.nan
            if samples and samples[position].since <= at:
                sample = samples[position]
                own = [n for n, other in enumerate(sample.service_ids) if service_id in ("", other)]
                cpu, memory = (
                    sum(values[n] for n in own) for values in (sample.cpu_percent, sample.memory_bytes)
                )
            series.cpu_percent.append(cpu)
            series.memory_bytes.append(memory)
        return series

    async def _measure(self) -> dict[str, list[float]]:
        """By service: processor seconds since the last time, and bytes of memory."""
        started = (pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING)
        machines = [m for m in self._worker.machines() if m.status.state in started][:TASKS_MAX]
        before, self._cpu_seconds = self._cpu_seconds, dict.fromkeys(m.task.id for m in machines)
        used: defaultdict[str, list[float]] = defaultdict(lambda: [0.0, 0.0])
        for start in range(0, len(machines), _AT_ONCE):
            for task, (_, usage) in (await look_at(machines[start : start + _AT_ONCE])).values():
                # All that a new task has used falls into this sample.
                earlier = before.get(task.id, 0.0)
                self._cpu_seconds[task.id] = usage.cpu_seconds
                used[task.service_id][0] += 0 if earlier is None else max(0, usage.cpu_seconds - earlier)
                used[task.service_id][1] += usage.memory_bytes
        return used
