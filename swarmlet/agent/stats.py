"""Measures the tasks' resource usage: on request, and regularly for services that autoscale by CPU use."""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import suppress

import structlog

from swarmlet.agent.taskmachine import TaskMachine
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.taskstate import place_of
from swarmlet.runtime.base import Usage

INTERVAL_SECONDS = 1.0
"""The time between two measurements. The CPU usage is computed from their difference."""
METER_SECONDS = 15.0
"""The time between two measurements of `UsageMeter`, unless the manager sets an interval."""
SCRAPE_SECONDS = 5.0
"""How long `usages` waits for the runtime, so that a scrape still gets the other metrics."""
TASKS_MAX = 1_000
"""The maximum number of tasks in one report."""

log = structlog.get_logger(__name__)

type _Seen = tuple[float, Usage]
"""The loop's time of a measurement, and its result."""


async def measured(worker: Worker, requested: pb.StatsCall) -> AsyncGenerator[list[pb.TaskStats]]:
    """Yields the usage of the requested tasks that run here, after 1 s; with follow, every second."""
    before: dict[str, _Seen] = {}
    while True:
        samples = await measure_tasks(
            [machine for machine in worker.machines() if _is_requested(machine.task, requested)]
        )
        if before or not samples:
            yield [_stats(task, sample, before.get(task_id)) for task_id, (task, sample) in samples.items()]
            if not requested.follow:
                return
        before = {task_id: sample for task_id, (_, sample) in samples.items()}
        await asyncio.sleep(INTERVAL_SECONDS)


async def usages(worker: Worker) -> list[tuple[pb.Task, Usage]]:
    """Returns the tasks that run here, with what each has used so far; omits those not measured in time."""
    task_usages: list[tuple[pb.Task, Usage]] = []

    async def measure(machine: TaskMachine) -> None:
        if sample := await _poll(machine):
            task_usages.append((machine.task, sample[1]))

    try:
        async with asyncio.timeout(SCRAPE_SECONDS):
            await asyncio.gather(*map(measure, worker.machines()))
    except TimeoutError:
        log.warning("resource usage of some tasks is unknown: the runtime is slow", measured=len(task_usages))
    return task_usages


class UsageMeter:
    """Measures the CPU use of the tasks of some services."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._service_ids: frozenset[str] = frozenset()
        self._interval_seconds: float | None = None
        """None: nothing is measured."""
        self._interval_changed = asyncio.Event()
        self._before: dict[str, _Seen] = {}

    def measure(self, service_ids: Iterable[str], interval_seconds: float) -> None:
        """Measures the tasks of these services from now on, and no others. Interval 0: the default."""
        self._service_ids = frozenset(service_ids)
        previous_interval = self._interval_seconds
        self._interval_seconds = (interval_seconds or METER_SECONDS) if self._service_ids else None
        if self._interval_seconds != previous_interval:
            self._interval_changed.set()

    async def next(self) -> pb.UsageReport:
        """Waits for the next measurement of the selected tasks, and returns their CPU use."""
        while True:
            self._interval_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._interval_seconds):
                    await self._interval_changed.wait()
                continue
            before = self._before
            scaled = [
                machine
                for machine in self._worker.machines()
                if machine.task.service_id in self._service_ids and not machine.task.one_off
            ]
            running = [machine for machine in scaled if machine.status.state == pb.TASK_STATE_RUNNING]
            samples = await measure_tasks(running[:TASKS_MAX])
            self._before = {task_id: sample for task_id, (_, sample) in samples.items()}
            if before or samples:
                used = {
                    measured_id: _cpus_used(before[measured_id], sample)
                    for measured_id, sample in self._before.items()
                    if measured_id in before
                }
                return pb.UsageReport(
                    tasks=[
                        pb.TaskUsage(task_id=measured_id, nano_cpus=round(cpus * 1e9))
                        for measured_id, cpus in used.items()
                    ]
                )


def _is_requested(task: pb.Task, requested: pb.StatsCall) -> bool:
    """Whether the request names the task or its service. A request that names nothing selects all tasks."""
    if not requested.service_ids and not requested.task_ids:
        return True
    return task.service_id in requested.service_ids or task.id in requested.task_ids


async def measure_tasks(machines: Sequence[TaskMachine]) -> dict[str, tuple[pb.Task, _Seen]]:
    """Returns a measurement by task id; omits tasks that do not run, or cannot be measured."""
    samples = await asyncio.gather(*map(_poll, machines))
    return {
        machine.task.id: (machine.task, sample)
        for machine, sample in zip(machines, samples, strict=True)
        if sample
    }


async def _poll(machine: TaskMachine) -> _Seen | None:
    """Returns the loop's time and the task's resource usage; None if it cannot be measured."""
    try:
        usage = await machine.controller.usage()
    except Exception as error:
        log.info("cannot measure a task's resource usage", task=machine.task.id, error=str(error))
        return None
    return None if usage is None else (asyncio.get_running_loop().time(), usage)


def _cpus_used(before: _Seen, now: _Seen) -> float:
    """Returns the average number of CPUs used between two measurements."""
    before_at, before_usage = before
    now_at, now_usage = now
    # The total falls if it no longer includes processes that have ended.
    used_seconds = max(0.0, now_usage.cpu_seconds - before_usage.cpu_seconds)
    return used_seconds / (now_at - before_at) if now_at > before_at else 0.0


def name_of(task: pb.Task) -> str:
    """Returns the task's name as users know it: its service, and its slot or node."""
    return f"{task.service_name}.{place_of(task)}"


def _stats(task: pb.Task, measurement: _Seen, before: _Seen | None) -> pb.TaskStats:
    """Returns the task's resource statistics from the measurement `measurement`.

    The CPU percentage is the average since the measurement `before`; 0 without one.
    """
    usage = measurement[1]
    return pb.TaskStats(
        task_id=task.id,
        service_id=task.service_id,
        name=name_of(task),
        cpu_percent=100 * _cpus_used(before, measurement) if before is not None else 0.0,
        memory_bytes=usage.memory_bytes,
        memory_limit_bytes=usage.memory_limit_bytes,
        received_bytes=usage.received_bytes,
        sent_bytes=usage.sent_bytes,
        read_bytes=usage.read_bytes,
        written_bytes=usage.written_bytes,
        pids=usage.pids,
    )
