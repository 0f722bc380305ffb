"""The tasks of a slot: which of them counts, and how each has ended."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmlet.api import pb
from swarmlet.api.taskstate import has_completed, is_desired, is_periodic_run
from swarmlet.rules.stop_settings import grace_period_ns

_OWN_ENDS = (pb.TASK_STATE_COMPLETE, pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED)

Key = tuple[int, str]
"""A slot's number, or a node's id."""


def key_of(task: pb.Task) -> Key:
    return (task.slot, "" if task.slot else task.node_id)


def age_of(task: pb.Task) -> tuple[int, int, int, str]:
    """Sorts from the oldest to the newest."""
    return (task.spec_version.index, task.created_at.seconds, task.created_at.nanos, task.id)


def counting_task(tasks: Sequence[pb.Task]) -> pb.Task:
    """The completed task of a job, else the wanted task that has come farthest, else the last one."""
    completed = [task for task in tasks if has_completed(task)]
    desired = [task for task in tasks if is_desired(task)]
    last = max(
        (task for task in tasks if task.desired_state != pb.TASK_STATE_READY), key=age_of, default=None
    )
    if last is not None and is_periodic_run(last):
        # The next task only waits for its turn.
        return last
    if completed or desired:
        return max(completed or desired, key=lambda task: (task.status.state, age_of(task)))
    return max(tasks, key=age_of)


def counting_tasks(tasks: Iterable[pb.Task]) -> list[pb.Task]:
    """Returns the task that counts in each slot of each service. One-off tasks have no slot."""
    slots: dict[tuple[str, Key], list[pb.Task]] = {}
    for task in tasks:
        if not task.one_off and task.desired_state != pb.TASK_STATE_REMOVE:
            slots.setdefault((task.service_id, key_of(task)), []).append(task)
    return [counting_task(slot) for slot in slots.values()]


def is_awaited(task: pb.Task) -> bool:
    """Whether the task is wanted, and does not run yet."""
    return is_desired(task) and task.status.state < pb.TASK_STATE_RUNNING


def is_done(task: pb.Task) -> bool:
    """Whether the task has ended with success, and nothing is to follow it soon."""
    is_final = (
        task.HasField("job_iteration") or task.spec.restart_policy.condition != pb.RESTART_CONDITION_ANY
    )
    return is_periodic_run(task) or (is_final and task.status.state == pb.TASK_STATE_COMPLETE)


def has_failed(task: pb.Task) -> bool:
    return task.status.state in _OWN_ENDS and not is_done(task)


def has_timed_out(task: pb.Task) -> bool:
    return bool(task.status.closed_ports.ports)


def is_given_up(task: pb.Task) -> bool:
    return has_failed(task) and task.desired_state > pb.TASK_STATE_COMPLETE


def grace_of(task: pb.Task) -> float:
    return grace_period_ns(task) / 1e9
