"""The recent CPU use of tasks and the memory of nodes, as the nodes report them.

Filled by the dispatcher, read by the autoscaler and the scheduler. Not stored: each leader collects anew.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.manager.measured_memory import MeasuredMemory

INTERVAL_MAX = timedelta(seconds=15)
"""Between two reports; also the interval for services that do not set one."""
AVERAGED = 8 / 3
"""How many intervals are averaged: two to three reports."""
KEPT = AVERAGED * INTERVAL_MAX

type _Samples = list[tuple[datetime, int]]


class UsageCache:
    def __init__(self) -> None:
        self._tasks_of: dict[str, dict[str, _Samples]] = {}
        self.memory = MeasuredMemory()

    def note(self, node_id: str, tasks: Iterable[pb.TaskUsage], at: datetime) -> None:
        """Records a node's report; tasks that are not in it any more are forgotten."""
        earlier_samples = self._tasks_of.pop(node_id, {})
        current = {
            task.task_id: [*_recent(earlier_samples.get(task.task_id, ()), at), (at, task.nano_cpus)]
            for task in tasks
        }
        if current:
            self._tasks_of[node_id] = current

    def nano_cpus(self, task: pb.Task, now: datetime, interval: timedelta) -> float | None:
        """The task's average CPU use in the last reports, in billionths of a CPU; None if not reported."""
        samples = _recent(self._tasks_of.get(task.node_id, {}).get(task.id, ()), now, AVERAGED * interval)
        return sum(nano_cpus for _, nano_cpus in samples) / len(samples) if samples else None


def interval_of(autoscale: pb.Autoscale) -> timedelta:
    """The time between two measurements of the service's CPU use."""
    return timedelta(microseconds=autoscale.interval_ns // 1_000) or INTERVAL_MAX


def _recent(samples: Iterable[tuple[datetime, int]], now: datetime, window: timedelta = KEPT) -> _Samples:
    return [sample for sample in samples if now - window < sample[0] <= now]
