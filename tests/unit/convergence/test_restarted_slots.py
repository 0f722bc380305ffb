"""What a waiting command concludes from the ends of a slot's tasks, whatever the clock of their node says."""

import pytest

from swarmlet.api import pb
from tests.unit.cli.fakes import service, task
from tests.unit.cli.watched import Watched

START_SECONDS = 10_000


class WatchedSlot:
    """The first of two slots during a wait. The second never starts, so that the wait goes on."""

    def __init__(self, skew_seconds: int = 0) -> None:
        self._skew_seconds = skew_seconds
        self._watched = Watched(wall_clock=1000)
        self._watched.now = START_SECONDS
        self._watched.see(service(replicas=2), task(2, pb.TASK_STATE_PREPARING))
        self._task = pb.Task()

    @property
    def is_settled(self) -> bool:
        return self._watched.convergence.evaluate(self._watched.now).slots[1, ""].is_settled

    def create_task(self) -> None:
        sequence = self._task.sequence + 1
        self._task = task(1, pb.TASK_STATE_STARTING, identifier=f"run{sequence}x")
        self._task.sequence = sequence
        self._task.created_at.FromSeconds(int(self._watched.now))
        self._report(pb.TASK_STATE_STARTING)

    def run_task(self, seconds: int) -> None:
        self.create_task()
        self._task.running_since.FromSeconds(int(self._watched.now))
        self._report(pb.TASK_STATE_RUNNING)
        self._watched.see(after=seconds)

    def end_task(self, state: pb.TaskState.ValueType, *, is_interrupted: bool = False) -> None:
        self._task.desired_state = pb.TASK_STATE_SHUTDOWN
        self._task.status.interrupted = is_interrupted
        self._report(state)

    def _report(self, state: pb.TaskState.ValueType) -> None:
        self._task.status.state = state
        self._task.status.timestamp.FromSeconds(int(self._watched.now) + self._skew_seconds)
        self._task.updated_at.FromSeconds(int(self._watched.now))
        self._watched.see(self._task)


@pytest.mark.parametrize("skew_seconds", [0, -30, 30])
def test_a_task_must_outlast_a_predecessor_that_crashed_after_the_monitor_time(skew_seconds: int) -> None:
    slot = WatchedSlot(skew_seconds)
    slot.run_task(20)
    slot.end_task(pb.TASK_STATE_FAILED)

    slot.run_task(19)

    assert not slot.is_settled


@pytest.mark.parametrize("skew_seconds", [0, -30, 30])
def test_a_worker_that_has_recycled_before_is_settled_between_two_runs(skew_seconds: int) -> None:
    slot = WatchedSlot(skew_seconds)
    for _ in range(2):
        slot.run_task(8)
        slot.end_task(pb.TASK_STATE_COMPLETE)

    slot.create_task()

    assert slot.is_settled


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_earlier_exit_with_0_does_not_excuse_a_later_failure(is_interrupted: bool) -> None:
    slot = WatchedSlot()
    slot.run_task(60)
    slot.end_task(pb.TASK_STATE_COMPLETE)
    slot.run_task(60)
    slot.end_task(pb.TASK_STATE_FAILED, is_interrupted=is_interrupted)

    slot.create_task()

    assert not slot.is_settled
