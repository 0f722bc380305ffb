"""Measures the node's memory, and decides which changes are reported to the managers.

The scheduler's figures go to the leader, which does not store them. A nearly full node and OOM kills are
stored, so they are reported at once when they begin, and seldom afterwards.
"""

import asyncio
import heapq
import math
from collections import deque
from collections.abc import Awaitable, Callable
from statistics import median_high
from typing import Final

import structlog

from swarmlet.agent.stats import TASKS_MAX, name_of
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.rules.nodes.memory import nearly_full_bytes
from swarmlet.runtime.kernel_memory import MemorySample

SAMPLE_SECONDS: Final = 5.0
TYPICAL_SAMPLES: Final = 60
NEW_SAMPLES: Final = 12
"""A task with fewer samples may still be growing to its normal size."""
REPORT_STEP_SHARE: Final = 0.02
"""The share of the node's memory by which usage must change before a new report is sent."""
PRESSURE_HOLD_SECONDS: Final = 60.0
"""The minimum time between two reports of memory pressure, and how long a recovery must last."""
KILLS_HOLD_SECONDS: Final = 600
"""The time between two reports of a task's kills, unless their number has doubled."""
LARGEST_TASKS: Final = 3

type MeasureMemory = Callable[[], Awaitable[MemorySample]]

log = structlog.get_logger(__name__)


class MemoryMonitor:
    def __init__(self, worker: Worker, pressure_changed: Callable[[], None]) -> None:
        self._worker = worker
        self._pressure_changed = pressure_changed
        self._history: dict[str, deque[int]] = {}
        self._report = pb.MemoryReport()
        self._has_report = asyncio.Event()
        self._pressure: pb.MemoryPressure | None = None
        self._described_at = self._tight_at = -math.inf

    async def run(self, measure: MeasureMemory) -> None:
        """Takes samples until it is cancelled."""
        if self._worker.machines():
            # Tasks that are still being adopted would be missing from the report.
            await asyncio.sleep(SAMPLE_SECONDS)
        while True:
            try:
                sample = await measure()
            except OSError as error:
                log.debug("cannot measure the node's memory", error=str(error))
            else:
                self._update_report(sample)
                self._update_pressure(sample)
                self._report_kills()
            await asyncio.sleep(SAMPLE_SECONDS)

    async def send_reports(self, send: Callable[[pb.MemoryReport], Awaitable[None]]) -> None:
        """Sends the current report and each later one. For one session at a time."""
        while True:
            self._has_report.clear()
            if self._report.total_bytes:
                await send(self._report)
            await self._has_report.wait()

    def describe(self, description: pb.NodeDescription) -> None:
        """Sets or clears `memory_pressure` in the description."""
        description.ClearField("memory_pressure")
        if self._pressure is not None:
            description.memory_pressure.CopyFrom(self._pressure)

    def _update_report(self, sample: MemorySample) -> None:
        """Adds the sample to the tasks' history, and publishes a report if usage changed enough."""
        report = pb.MemoryReport(total_bytes=sample.total_bytes, available_bytes=sample.available_bytes)
        before, self._history = self._history, {}
        for task_id, used in sorted(sample.tasks.items())[:TASKS_MAX]:
            history = self._history[task_id] = before.get(task_id) or deque(maxlen=TYPICAL_SAMPLES)
            history.append(used)
            is_new = len(history) < NEW_SAMPLES
            # The first samples of a new task show it while it was still loading.
            typical = used if is_new else median_high(history)
            report.tasks.add(task_id=task_id, used_bytes=used, typical_bytes=typical, is_new=is_new)
        if _differs(self._report, report):
            self._report = report
            self._has_report.set()

    def _update_pressure(self, sample: MemorySample) -> None:
        """Sets or clears the node's memory pressure, with hysteresis, and signals a change."""
        now = asyncio.get_running_loop().time()
        threshold = nearly_full_bytes(sample.total_bytes)
        if sample.available_bytes < threshold:
            self._tight_at = now
            pressure = self._pressure_of(sample)
            if self._pressure is None or self._is_outdated(self._pressure, pressure, now):
                self._pressure, self._described_at = pressure, now
                self._pressure_changed()
        elif sample.available_bytes < 1.5 * threshold:
            # A node that hovers around the threshold keeps its reported pressure state.
            self._tight_at = now
        elif self._pressure is not None and now - self._tight_at >= PRESSURE_HOLD_SECONDS:
            self._pressure = None
            self._pressure_changed()

    def _is_outdated(self, old: pb.MemoryPressure, new: pb.MemoryPressure, now: float) -> bool:
        """Whether a task uses much more memory than the node's description last reported."""
        sizes = {task.name: task.size_bytes for task in old.largest_tasks}
        unlisted = min(sizes.values()) if len(sizes) == LARGEST_TASKS else 0
        growth = max(
            (task.size_bytes - sizes.get(task.name, unlisted) for task in new.largest_tasks), default=0
        )
        return growth > new.total_bytes / 10 and now - self._described_at >= PRESSURE_HOLD_SECONDS

    def _pressure_of(self, sample: MemorySample) -> pb.MemoryPressure:
        """Returns the node's memory figures together with its largest tasks."""
        pressure = pb.MemoryPressure(total_bytes=sample.total_bytes, available_bytes=sample.available_bytes)
        for task_id in heapq.nlargest(LARGEST_TASKS, sample.tasks, key=sample.tasks.__getitem__):
            if (machine := self._worker.machine(task_id)) is not None:
                name = name_of(machine.task) if machine.task.slot else machine.task.service_name
                pressure.largest_tasks.add(name=name, size_bytes=sample.tasks[task_id])
        return pressure

    def _report_kills(self) -> None:
        """Reports new OOM kills in the statuses of their tasks, at a limited rate."""
        for machine in self._worker.machines():
            container = None if machine.has_ended else machine.controller.container_status()
            reported = machine.status.container_status.oom_kills
            if container is None or container.oom_kills.count <= reported.count:
                continue
            kills = container.oom_kills
            elapsed_seconds = abs(kills.last_at.seconds - reported.last_at.seconds)
            if kills.count >= 2 * reported.count or elapsed_seconds >= KILLS_HOLD_SECONDS:
                machine.report_oom_kills(kills)


def _differs(old: pb.MemoryReport, new: pb.MemoryReport) -> bool:
    """Whether the tasks or their memory use have changed enough to send the leader a new report."""
    if old.total_bytes != new.total_bytes or len(old.tasks) != len(new.tasks):
        return True
    step = REPORT_STEP_SHARE * new.total_bytes
    return abs(old.available_bytes - new.available_bytes) > step or any(
        (before.task_id, before.is_new) != (task.task_id, task.is_new)
        or abs(before.typical_bytes - task.typical_bytes) > step
        for before, task in zip(old.tasks, new.tasks, strict=True)
    )
