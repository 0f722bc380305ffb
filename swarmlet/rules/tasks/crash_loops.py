"""Tells a slot whose tasks keep crashing from one whose tasks exit after a share of work. Pure."""

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_terminal
from swarmlet.rules.tasks.slot_tasks import Phase, SlotTasks, has_failed, lifetime_seconds, slot_order
from swarmlet.rules.tasks.task_errors import was_interrupted

CRASH_LOOP_SECONDS = 30.0
"""After a crash within this time, the slot's next task must run for longer than the crashed one did."""


def early_exits(
    tasks: Iterable[pb.Task], monitor_seconds: float, crash_seconds: float = CRASH_LOOP_SECONDS
) -> list[float]:
    """Returns the lifetimes of a slot's tasks that have ended too early since one last ran long enough.

    An exit with 0 is early within the monitor time, and a crash also within `crash_seconds`. A task that was
    stopped or interrupted that soon proves nothing.
    """
    lifetimes: list[float] = []
    ended = (task for task in tasks if is_terminal(task.status.state) and task.HasField("running_since"))
    for task in sorted(ended, key=slot_order):
        seconds = lifetime_seconds(task, ended_at(task))
        if seconds >= max(
            monitor_seconds, 0 if task.status.state == pb.TASK_STATE_COMPLETE else crash_seconds
        ):
            lifetimes.clear()
        elif _has_exited(task):
            lifetimes.append(seconds)
    return lifetimes


def is_between_runs(slot: SlotTasks, monitor_seconds: float) -> bool:
    """Whether the last task to end by itself exited with 0 after the monitor time, and another follows."""
    last = max(filter(_has_exited, slot.tasks), key=slot_order, default=pb.Task())
    has_worked = last.status.state == pb.TASK_STATE_COMPLETE and last.HasField("running_since")
    is_restarted = slot.phase not in (Phase.GIVEN_UP, Phase.BLOCKED)
    return has_worked and is_restarted and not early_exits([last], monitor_seconds)


def _has_exited(task: pb.Task) -> bool:
    return has_failed(task) and not was_interrupted(task)
