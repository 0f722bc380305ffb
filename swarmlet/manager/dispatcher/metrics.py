"""Metrics of tasks' state changes: counts and durations, taken by the leader from the store's changes."""

from collections import Counter

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb, taskstate
from swarmlet.store.watch import ObjectChange
from swarmlet.util.histogram import LONG_SECONDS, Histogram


class TaskMetrics:
    """Task metrics since this daemon's start. They cover only the periods in which it was the leader."""

    def __init__(self) -> None:
        self.placing_seconds = Histogram(LONG_SECONDS)
        """From when a task could be assigned to a node until it was."""
        self.starting_seconds = Histogram(LONG_SECONDS)
        """From a task's creation until it ran."""
        self.failures: Counter[str] = Counter()
        """By service id: tasks that were to run and failed, or that their node refused."""

    def note(self, change: ObjectChange) -> None:
        """Records the scheduling time, start time or failure that a task's change shows."""
        old, new = change.old, change.new
        if isinstance(old, pb.Service) and new is None:
            del self.failures[old.id]
        if not isinstance(old, pb.Task) or not isinstance(new, pb.Task) or new.one_off:
            return
        before, after = old.status.state, new.status.state
        if before < pb.TASK_STATE_ASSIGNED == after:
            self.placing_seconds.observe(_seconds(old.status.timestamp, new.status.timestamp))
        if before < pb.TASK_STATE_RUNNING == after:
            self.starting_seconds.observe(_seconds(new.created_at, new.running_since))
        if before != after and after in (pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED):
            self.failures[new.service_id] += taskstate.is_to_run(new.desired_state)


def _seconds(start: Timestamp, end: Timestamp) -> float:
    """Returns the seconds between two times, at least 0: managers' clocks may differ a little."""
    return max(0.0, end.seconds - start.seconds + (end.nanos - start.nanos) / 1e9)
