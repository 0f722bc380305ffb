"""The delays and limits of a restart policy, which the leader and a node without one both apply. Pure."""

from collections.abc import Iterable
from copy import deepcopy
from datetime import UTC, datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import RESTART_DELAY_NS

GROWING_DELAY_NS_MIN = 10**9
"""The base of the exponential backoff if the policy's delay is shorter than this."""
CRASHES_MAX = 1_000
"""The most crashes that a task's status lists."""
SCHEDULED_DELAY_NS_MAX = 3600 * 10**9
"""The maximum delay of a scheduled job whose policy has no delays."""


def policy_of(task: pb.Task) -> pb.RestartPolicy:
    """Returns the task's restart policy. A scheduled job backs off, unless the user has set a delay."""
    policy = task.spec.restart_policy
    if task.is_scheduled and not (policy.HasField("delay_ns") or policy.max_delay_ns):
        policy = deepcopy(policy)
        policy.max_delay_ns = SCHEDULED_DELAY_NS_MAX
    return policy


def delay_before(restarts: int, policy: pb.RestartPolicy) -> timedelta:
    """Returns the policy's restart delay. With a maximum delay, it doubles with every restart in a row."""
    delay_ns = policy.delay_ns if policy.HasField("delay_ns") else RESTART_DELAY_NS
    if restarts > 1 and policy.max_delay_ns > delay_ns:
        grown = max(delay_ns, GROWING_DELAY_NS_MIN) << min(restarts - 1, 63)
        return timedelta_from_ns(min(grown, policy.max_delay_ns))
    return timedelta_from_ns(delay_ns)


def restarts_in_a_row(before: int, lifetime: timedelta, policy: pb.RestartPolicy) -> int:
    """Returns the count for `delay_before` after a run of this length, which `before` restarts preceded.

    The count is 1 again after a run as long as the maximum restart delay, and 0 without such a maximum.
    """
    if not policy.max_delay_ns:
        return 0
    return 1 if lifetime >= timedelta_from_ns(policy.max_delay_ns) else before + 1


def restarts_on_exit(policy: pb.RestartPolicy, *, has_succeeded: bool) -> bool:
    """Whether the policy's condition covers a program that has ended by itself."""
    if policy.condition == pb.RESTART_CONDITION_ON_FAILURE:
        return not has_succeeded
    return policy.condition != pb.RESTART_CONDITION_NONE


def has_attempts_left(policy: pb.RestartPolicy, attempts: Iterable[datetime], ended_at: datetime) -> bool:
    """Whether `max_attempts` allows a restart after an end. `attempts` are the times of the earlier ends."""
    if not policy.max_attempts:
        return True
    window = timedelta_from_ns(policy.window_ns)
    return sum(not window or at > ended_at - window for at in attempts) < policy.max_attempts


def crash_times(task: pb.Task) -> list[datetime]:
    """Returns when a stored task crashed and was restarted in place, within the managers' times for it."""
    return [
        max(task.created_at.ToDatetime(UTC), min(stamp.ToDatetime(UTC), task.updated_at.ToDatetime(UTC)))
        for stamp in task.status.restarts_in_place.crashed_at
    ]


def timedelta_from_ns(count: int) -> timedelta:
    return timedelta(microseconds=count / 1000)
