"""Remembers on which nodes each service has failed lately, and decides which of them are to blame.

A node is to blame only if the service does better elsewhere. If all replicas crash, as without their
database, that says nothing about nodes, and avoiding some would gather the replicas on the others.

The failures are kept in memory, because the task history may be too short for them. A new leader begins with
those that are still stored.
"""

import math
from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, has_completed, is_ready, ready_since
from swarmlet.rules.tasks.restart_policy import policy_of
from swarmlet.store.tables import Tables

FAILURES_WINDOW = timedelta(minutes=5)
FAILURES_MAX = 5
"""A revision keeps failing on a node once it has failed there this many times within its window."""


class NodeFailures(NamedTuple):
    """Where one revision has failed. Both fields are empty unless it keeps failing on some node."""

    last_at: Mapping[str, float]
    """When it last failed, by node id. That decides only between nodes that spread the service equally."""
    blamed: Collection[str]
    """The ids of the nodes on which it keeps failing while it does better elsewhere. These come last."""


NO_FAILURES = NodeFailures({}, ())


class FailureLog:
    """The recent task failures of each revision, by node. Times are in Unix seconds."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, int], dict[str, list[tuple[float, str]]]] = {}
        """The times and task ids of the last FAILURES_MAX, by service id and spec version, and by node id."""
        self._kept_until: dict[tuple[str, int], float] = {}
        """When each revision's last failure leaves its window."""
        self._forgotten_at = 0.0

    def add(self, task: pb.Task) -> None:
        """Records a task that has failed or was rejected. It counts once, however often it is added."""
        revision, at = (task.service_id, task.spec_version.index), ended_at(task).timestamp()
        self._kept_until[revision] = max(self._kept_until.get(revision, 0.0), at + _window_seconds(task))
        by_node = self._failures.setdefault(revision, {})
        failures = by_node.get(task.node_id, [])
        if all(task_id != task.id for _, task_id in failures):
            by_node[task.node_id] = sorted([*failures, (at, task.id)])[-FAILURES_MAX:]

    def of(self, view: Tables, task: pb.Task, now: datetime, *, is_only_replica: bool) -> NodeFailures:
        """Returns the failures of the task's revision.

        With `is_only_replica`, failed nodes are avoided: there is no replica to compare, or spread to lose.
        """
        window_start = now.timestamp() - _window_seconds(task)
        self._forget(now.timestamp())
        last_at, failing_since = {}, {}
        for node_id, failures in self._failures.get((task.service_id, task.spec_version.index), {}).items():
            (first, _), (last, _) = failures[0], failures[-1]
            if last > window_start:
                last_at[node_id] = last
            if first > window_start and len(failures) == FAILURES_MAX:
                failing_since[node_id] = first
        if not failing_since:
            return NO_FAILURES
        works_since = 0.0 if is_only_replica else _works_since(view, task.service_id, last_at)
        return NodeFailures(last_at, {node_id for node_id, at in failing_since.items() if at >= works_since})

    def _forget(self, now: float) -> None:
        """Drops the revisions that have not failed within their window, once in each FAILURES_WINDOW."""
        if abs(now - self._forgotten_at) >= FAILURES_WINDOW.total_seconds():
            self._forgotten_at = now
            self._kept_until = {revision: end for revision, end in self._kept_until.items() if end > now}
            self._failures = {revision: self._failures[revision] for revision in self._kept_until}


def _window_seconds(task: pb.Task) -> float:
    """Returns for how long the task's failure counts: longer if a growing delay keeps the failures apart."""
    return FAILURES_WINDOW.total_seconds() + (FAILURES_MAX - 1) * policy_of(task).max_delay_ns / 1e9


def _works_since(view: Tables, service_id: str, failed_at: Mapping[str, float]) -> float:
    """Returns the earliest time since which some node has run the service without a failure, or infinity.

    A task shows that if it is still ready for connections, or is a job's and has completed. `failed_at` has
    the time of each node's last failure.
    """
    return min(
        (
            max(ready_since(task).ToNanoseconds() / 1e9, failed_at.get(task.node_id, 0.0))
            for task in view.tasks.find("service", service_id)
            if is_ready(task) or has_completed(task)
        ),
        default=math.inf,
    )
