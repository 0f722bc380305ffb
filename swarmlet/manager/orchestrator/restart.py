"""The restart policy: how long the successor of an ended task waits before it starts.

`slot_tasks.may_follow` decides whether there is a successor. Everything is derived from the slot's stored
tasks, so a new leader continues the restart count. The rules are SwarmKit's (manager/orchestrator/restart),
with two exceptions. First, the loss of a node does not count as an attempt, and the successor starts without
delay. Second, if the policy has a maximum delay, consecutive restarts back off exponentially.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import RESTART_DELAY_NS
from swarmlet.api.taskstate import ended_at
from swarmlet.manager.orchestrator.tasks import is_over, time_of
from swarmlet.rules.tasks.slot_tasks import ended_by_itself

GROWING_DELAY_NS_MIN = 10**9
"""The base of the exponential backoff if the policy's delay is shorter than this."""


def delay_before(restarts: int, policy: pb.RestartPolicy) -> timedelta:
    """Returns the policy's restart delay. With a maximum delay, it doubles with every restart in a row."""
    delay_ns = policy.delay_ns if policy.HasField("delay_ns") else RESTART_DELAY_NS
    if restarts > 1 and policy.max_delay_ns > delay_ns:
        grown = max(delay_ns, GROWING_DELAY_NS_MIN) << min(restarts - 1, 63)
        return timedelta_from_ns(min(grown, policy.max_delay_ns))
    return timedelta_from_ns(delay_ns)


def restarts_after(ended: pb.Task) -> int:
    """Returns the count of consecutive restarts for an ended task's successor, which sets the backoff.

    The count is 1 again after a task that ran for the maximum restart delay. It is 0 without such a
    maximum, or if the task did not end by itself.
    """
    max_delay = timedelta_from_ns(ended.spec.restart_policy.max_delay_ns)
    if not max_delay or not ended_by_itself(ended):
        return 0
    has_lasted = (
        ended.HasField("running_since") and ended_at(ended) - time_of(ended.running_since) >= max_delay
    )
    return 1 if has_lasted else ended.restarts + 1


def timedelta_from_ns(count: int) -> timedelta:
    return timedelta(microseconds=count / 1000)


def start_is_due(task: pb.Task, now: datetime) -> bool:
    """Whether the delay before the task's start is over."""
    delay = delay_before(task.restarts, task.spec.restart_policy)
    return not task.HasField("start_after") or is_over(time_of(task.start_after), delay, now)


def retry_at(ended: pb.Task, now: datetime) -> datetime | None:
    """Returns when to retry a restart that its node has rejected, as for a failed pull; else None.

    The start is still owed, so the next task gets no delay of its own. It is created only when it may start,
    which keeps the attempts one delay apart.
    """
    if ended.status.state != pb.TASK_STATE_REJECTED or not ended.HasField("start_after"):
        return None
    if ended_at(ended) < time_of(ended.start_after):
        return now
    delay = delay_before(restarts_after(ended), ended.spec.restart_policy)
    return now if is_over(ended_at(ended) + delay, delay, now) else ended_at(ended) + delay
