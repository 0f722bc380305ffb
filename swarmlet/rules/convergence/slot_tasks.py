"""How a slot stands: the order of its tasks, which one counts, how each has ended, and what follows. Pure.

The orchestrator acts on this, and previews and waiting commands read it. `waits` says what a task waits for.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, has_completed, is_desired, is_desired_up, is_periodic_run
from swarmlet.rules.stop_settings import grace_period_ns

_OWN_ENDS = (pb.TASK_STATE_COMPLETE, pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED)

Key = tuple[int, str]
"""The number of a replica, or the node of a global service's task."""


def slot_of(task: pb.Task) -> Key:
    return (task.slot, "" if task.slot else task.node_id)


def age_order(task: pb.Task) -> tuple[int, int, int, int, int, str]:
    """Sorts the tasks of a slot from the oldest to the newest.

    By revision, a job's run and the sequence first: those are counted, while a clock may be set back
    or differ from the clock of the leader before.
    """
    created = task.created_at
    counted = (task.spec_version.index, task.job_iteration.index, task.sequence)
    return (*counted, created.seconds, created.nanos, task.id)


def counting_task(tasks: Sequence[pb.Task]) -> pb.Task:
    """The completed task of a job, else the wanted task that has come farthest, else the last one."""
    completed = [task for task in tasks if has_completed(task)]
    desired = [task for task in tasks if is_desired(task)]
    last = max(
        (task for task in tasks if task.desired_state != pb.TASK_STATE_READY), key=age_order, default=None
    )
    if last is not None and is_periodic_run(last):
        # The next task only waits for its turn.
        return last
    if completed or desired:
        return max(completed or desired, key=lambda task: (task.status.state, age_order(task)))
    return max(tasks, key=age_order)


def counting_tasks(tasks: Iterable[pb.Task]) -> list[pb.Task]:
    """Returns the task that counts in each slot of each service. One-off tasks have no slot."""
    slots: dict[tuple[str, Key], list[pb.Task]] = {}
    for task in tasks:
        if not task.one_off and task.desired_state != pb.TASK_STATE_REMOVE:
            slots.setdefault((task.service_id, slot_of(task)), []).append(task)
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


def ended_by_itself(task: pb.Task) -> bool:
    """Whether the task ended without being told to, and without losing its node or its engine."""
    return task.status.state in _OWN_ENDS and not task.status.interrupted


def is_given_up(slot: Sequence[pb.Task]) -> bool:
    """Whether the slot of these tasks is empty because its policy wants no further task in it."""
    if any(map(is_desired_up, slot)):
        return False
    # Not a stand-in that is being removed, because the task before it has returned.
    last = max((t for t in slot if t.desired_state != pb.TASK_STATE_REMOVE), key=age_order, default=None)
    return last is not None and last.desired_state == pb.TASK_STATE_SHUTDOWN and not may_follow(last, slot)


def may_follow(ended: pb.Task, slot: Sequence[pb.Task]) -> bool:
    """Whether the restart policy allows another task after `ended`; `slot` are all tasks of its slot.

    Depends only on the tasks, not on the current time.
    """
    policy = ended.spec.restart_policy
    if policy.condition == pb.RESTART_CONDITION_NONE:
        return False
    if not ended_by_itself(ended):
        return True
    if policy.condition == pb.RESTART_CONDITION_ON_FAILURE and ended.status.state == pb.TASK_STATE_COMPLETE:
        return False
    return not policy.max_attempts or _attempts_before(ended, slot) < policy.max_attempts


def _attempts_before(ended: pb.Task, slot: Sequence[pb.Task]) -> int:
    """How often a task of this revision has been started again in the slot, within the policy's window."""
    window_ns = ended.spec.restart_policy.window_ns
    since = ended_at(ended) - timedelta(microseconds=window_ns / 1000) if window_ns else None
    return sum(
        task.spec_version == ended.spec_version
        and ended_by_itself(task)
        and age_order(task) < age_order(ended)
        and (since is None or ended_at(task) > since)
        for task in slot
    )


def grace_of(task: pb.Task) -> float:
    return grace_period_ns(task) / 1e9
