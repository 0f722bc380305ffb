"""Corrects stored times for steps of the leader's clock, so that no step counts as a duration.

`manager.leader_clock` records the steps. What is stored keeps the times that it was written with, and
controllers measure with the copies from here. Never store a time from such a copy: it would be moved twice.
"""

from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.store.tables import Tables

STEPS_MAX = 8
_LATE_NS = 10**9
"""A change that was under way during a step may still have a time of the clock before it."""
_COMMIT_NS_MAX = 30 * 10**9
"""How long after a step such a change can be stored."""

type Dated = pb.Task | pb.Service | pb.Node


class ClockSteps:
    """The recorded clock steps. Most swarms have none, and objects are then returned unchanged."""

    def __init__(self, view: Tables) -> None:
        cluster = view.cluster()
        steps = cluster.clock_steps if cluster is not None else ()
        self._newest_first = [(step.index, step.at.ToNanoseconds(), step.by_ns) for step in reversed(steps)]
        self._total_ns = steps[-1].total_ns if steps else 0

    def steady(self, now: datetime) -> datetime:
        """Returns `now` minus all clock steps, for the times that a controller keeps in memory."""
        return now - timedelta(microseconds=self._total_ns // 1000)

    def time_of(self, owner: Dated, stamp: Timestamp) -> datetime:
        """Returns `stamp`, a field of `owner`, corrected for the clock steps since it was written."""
        return stamp.ToDatetime(UTC) + timedelta(microseconds=self._since_ns(owner, stamp) // 1000)

    def task(self, task: pb.Task) -> pb.Task:
        """Returns the task with its timestamps corrected for clock steps. The original is not changed."""
        if not self._newest_first or not self._since_ns(task, task.created_at):
            return task
        moved = deepcopy(task)
        for name in (
            "created_at",
            "updated_at",
            "running_since",
            "ready_since",
            "node_lost_at",
            "adopted_at",
        ):
            self._move(task, moved, name)
        self._move(task, moved.status, "timestamp")
        for stamp in moved.status.restarts_in_place.crashed_at:
            stamp.FromNanoseconds(stamp.ToNanoseconds() + self._since_ns(task, stamp))
        self._move(task, moved, "start_after", set_at=task.created_at)
        self._move(task, moved.replaces, "began_at", set_at=task.created_at)
        self._move(task, moved.drain, "turn_at")
        return moved

    def service(self, service: pb.Service) -> pb.Service:
        """Returns the service with its update, gate and backup timestamps corrected for clock steps."""
        if not self._newest_first:
            return service
        moved = deepcopy(service)
        self._move(service, moved.update_status, "started_at")
        self._move(service, moved.update_status.wait, "since")
        self._move(service, moved.gate, "held_at")
        self._move(service, moved.backup_status, "stopped_until", set_at=service.backup_status.started_at)
        return moved

    def _move(self, owner: Dated, message: Any, name: str, set_at: Timestamp | None = None) -> None:
        """Shifts a timestamp field, if set, by the clock steps since then, or since `set_at` (deadlines)."""
        if message.HasField(name):
            stamp = getattr(message, name)
            stamp.FromNanoseconds(stamp.ToNanoseconds() + self._since_ns(owner, set_at or stamp))

    def _since_ns(self, owner: Dated, stamp: Timestamp) -> int:
        """Returns the sum of the steps since the time was written.

        A clock that was set back shows some times twice. The owner's last change usually tells which is
        meant, since none of its times is later. Otherwise the second counts, which ends no wait early.
        """
        # The tasks that a trial of the scheduler makes were never stored, and have the present time.
        if not self._newest_first or not owner.HasField("updated_at"):
            return 0
        at_ns = stamp.ToNanoseconds()
        latest_ns = owner.updated_at.ToNanoseconds()
        since_ns = 0
        for index, before_ns, by_ns in self._newest_first:
            if owner.version.index > index:
                after_ns = before_ns + by_ns
                # The owner changed later, and yet at an earlier time: a clock went back that no leader saw.
                is_set_back = latest_ns + _LATE_NS < after_ns and abs(latest_ns - before_ns) > _COMMIT_NS_MAX
                if (is_set_back or after_ns <= at_ns) and at_ns <= latest_ns + _LATE_NS:
                    break
                latest_ns = before_ns
            since_ns += by_ns
        return since_ns
