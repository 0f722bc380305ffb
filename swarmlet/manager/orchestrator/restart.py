"""The restart policy: how long the successor of an ended task waits before it starts.

`slot_tasks.may_follow` decides whether there is a successor. Everything is derived from the slot's stored
tasks, so a new leader continues the restart count. The rules are SwarmKit's (manager/orchestrator/restart),
with two exceptions. First, the loss of a node does not count as an attempt, and the successor starts without
delay. Second, if the policy has a maximum delay, consecutive restarts back off exponentially.
"""

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at
from swarmlet.manager.orchestrator.tasks import is_over, time_of
from swarmlet.rules.tasks.restart_policy import delay_before, policy_of, restarts_in_a_row
from swarmlet.rules.tasks.slot_tasks import ended_by_itself


def restarts_after(ended: pb.Task) -> int:
    """Returns the count of consecutive restarts for an ended task's successor, which sets the backoff.

    It is 0 if the task did not end by itself.
    """
    if not ended_by_itself(ended):
        return 0
    lifetime = (
        ended_at(ended) - time_of(ended.running_since) if ended.HasField("running_since") else timedelta()
    )
    return restarts_in_a_row(ended.restarts, lifetime, policy_of(ended))


def start_is_due(task: pb.Task, now: datetime) -> bool:
    """Whether the delay before the task's start is over."""
    delay = delay_before(task.restarts, policy_of(task))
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
    delay = delay_before(restarts_after(ended), policy_of(ended))
    return now if is_over(ended_at(ended) + delay, delay, now) else ended_at(ended) + delay
