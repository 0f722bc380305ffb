"""Which ends of a slot's tasks count as a crash loop, and which as a worker's recycling."""

import pytest

from swarmlet.rules.tasks.crash_loops import early_exits, is_between_runs
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from tests.unit.manager.plans.slot_state import task
from tests.unit.manager.plans.times import at

MONITOR_SECONDS = 5


def ended_tasks(*ends):
    """Builds a slot's tasks from pairs of a state and a lifetime, the oldest first."""
    return [
        task(
            str(number),
            state.replace("interrupted", "failed"),
            "shutdown",
            sequence=number,
            running_since=at(0),
            status={"timestamp": at(seconds), "interrupted": state == "interrupted"},
        )
        for number, (state, seconds) in enumerate(ends)
    ]


@pytest.mark.parametrize(
    ("ends", "lifetimes"),
    [
        ([("failed", 29), ("failed", 2)], [29, 2]),
        ([("failed", 2), ("failed", 30), ("failed", 3)], [3]),
        ([("complete", 4), ("complete", 1)], [4, 1]),
        ([("failed", 2), ("complete", 5)], []),
        ([("failed", 2), ("shutdown", 3), ("interrupted", 4), ("failed", 1)], [2, 1]),
        ([("failed", 2), ("shutdown", 30)], []),
    ],
)
def test_early_exits_count_until_a_task_has_run_long_enough(ends, lifetimes):
    assert early_exits(reversed(ended_tasks(*ends)), MONITOR_SECONDS) == lifetimes


@pytest.mark.parametrize(
    ("ends", "successor_fields", "expected"),
    [
        ([("complete", 5)], {}, True),
        ([("complete", 5), ("shutdown", 1)], {}, True),
        ([("complete", 4)], {}, False),
        ([("complete", 60), ("failed", 60)], {}, False),
        ([("complete", 5)], {"status": {"err": "no suitable node"}}, False),
        ([("complete", 5)], {"awaited_service": "db"}, False),
        ([], {}, False),
    ],
)
def test_a_slot_is_between_runs_after_a_late_exit_with_0_unless_it_is_blocked(
    ends, successor_fields, expected
):
    successor = task("next", "pending", "ready", sequence=9, **successor_fields)

    assert is_between_runs(SlotTasks([*ended_tasks(*ends), successor]), MONITOR_SECONDS) is expected
