"""The restart policy's answers at their boundaries. `test_restart` has them in a cluster."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator import restart
from swarmlet.rules.tasks import slot_tasks
from swarmlet.rules.tasks.restart_policy import delay_before
from tests.builders import NOW
from tests.unit.manager.plans.parameters import cases
from tests.unit.manager.plans.slot_state import task
from tests.unit.manager.plans.times import at
from tests.unit.manager.rollouts import SECOND


def ended_at(seconds=0, state="failed", *, policy=None, interrupted=False, version=2, **fields):
    """A task that was created, and has ended, that many seconds from now."""
    status = {"timestamp": at(seconds), "interrupted": interrupted}
    revision = {"spec": {"restart_policy": policy}, "spec_version": {"index": version}}
    return task("one", state, created_at=at(seconds), status=status, **revision, **fields)


@pytest.mark.parametrize(
    ("delay", "longest", "expected"),
    [
        (None, 0, [5, 5, 5, 5, 5, 5]),
        (3, 60, [3, 3, 6, 12, 24, 60]),
        (0, 60, [0, 0, 2, 4, 8, 60]),
        (5, 2, [5, 5, 5, 5, 5, 5]),
    ],
)
def test_the_delay_doubles_from_the_second_restart_up_to_the_max_delay(delay, longest, expected):
    policy = pb.RestartPolicy(
        delay_ns=None if delay is None else delay * SECOND, max_delay_ns=longest * SECOND
    )

    delays = [delay_before(restarts, policy) for restarts in (0, 1, 2, 3, 4, 10**12)]

    assert delays == [timedelta(seconds=seconds) for seconds in expected]


@cases(
    ("longest", "fields", "expected"),
    {
        "never ran": (60, {}, 4),
        "ran for 59s": (60, {"running_since": at(-59)}, 4),
        "ran for 60s": (60, {"running_since": at(-60)}, 1),
        "ran for 61s": (60, {"running_since": at(-61)}, 1),
        "interrupted": (60, {"interrupted": True}, 0),
        "no longest delay": (0, {}, 0),
    },
)
def test_consecutive_restarts_are_counted_until_a_task_has_run_for_the_max_delay(longest, fields, expected):
    fourth = ended_at(policy={"max_delay_ns": longest * SECOND}, restarts=3, **fields)

    assert restart.restarts_after(fourth) == expected


@pytest.mark.parametrize(
    ("seconds", "is_due"), [(None, True), (0, True), (1, False), (65, False), (66, True)]
)
def test_a_start_is_due_at_its_time_or_if_that_time_is_implausibly_far_ahead(seconds, is_due):
    waiting = task("one", start_after=None if seconds is None else at(seconds))

    assert restart.start_is_due(waiting, NOW) is is_due


@pytest.mark.parametrize(
    ("condition", "finally_complete", "followed"),
    [
        (pb.RESTART_CONDITION_ANY, [], ["running", "complete", "shutdown", "failed"]),
        (pb.RESTART_CONDITION_ON_FAILURE, ["complete"], ["running", "shutdown", "failed"]),
        (pb.RESTART_CONDITION_NONE, ["complete"], []),
    ],
)
def test_the_restart_condition_decides_which_end_states_allow_a_restart(
    condition, finally_complete, followed
):
    states = ("running", "complete", "shutdown", "failed")
    tasks = {state: ended_at(state=state, policy={"condition": condition}) for state in states}

    assert [state for state in states if slot_tasks.is_done(tasks[state])] == finally_complete
    assert [state for state in states if slot_tasks.may_follow(tasks[state], [tasks[state]])] == followed


@cases(
    ("window", "others", "may_follow"),
    {
        "no other": (0, [], True),
        "a second": (0, [ended_at(-3600)], False),
        "more than allowed": (0, [ended_at(-3), ended_at(-2)], False),
        "other revision": (0, [ended_at(-2, version=1)], True),
        "stopped": (0, [ended_at(-2, "shutdown")], True),
        "later": (0, [ended_at(1)], True),
        "within the window": (30, [ended_at(-29)], False),
        "at its beginning": (30, [ended_at(-30)], True),
        "before it": (30, [ended_at(-31)], True),
    },
)
def test_only_earlier_failures_of_the_same_revision_within_the_window_are_attempts(
    window, others, may_follow
):
    last = ended_at(policy={"max_attempts": 2, "window_ns": window * SECOND})

    assert slot_tasks.may_follow(last, [*others, ended_at(-1), last]) is may_follow
