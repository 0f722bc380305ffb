"""Which nodes are to blame for a service's failures."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.placement.failures import FailureLog
from swarmlet.store.tables import Tables
from tests.builders import NOW, a_service, a_task

WEB = a_service("web")
FIVE_TIMES = (50, 40, 30, 20, 10)


def blamed(failures, running, *, is_only_replica=False):
    """Both mappings are by node: how many seconds ago tasks failed, and since when one has been running."""
    log, view = FailureLog(), Tables()
    for node_id, ages in failures.items():
        for age in ages:
            task = a_task(WEB, state=pb.TASK_STATE_FAILED, node_id=node_id)
            for stamp in (task.created_at, task.updated_at, task.status.timestamp):
                stamp.FromDatetime(NOW - timedelta(seconds=age))
            log.add(task)
            log.add(task)
    for node_id, age in running.items():
        task = a_task(WEB, state=pb.TASK_STATE_RUNNING, node_id=node_id)
        task.running_since.FromDatetime(NOW - timedelta(seconds=age))
        view.tasks.put(task)
    return set(log.of(view, a_task(WEB), NOW, is_only_replica=is_only_replica).blamed)


@pytest.mark.parametrize(
    ("failures", "running", "expected"),
    [
        ({"a": FIVE_TIMES}, {"b": 60}, {"a"}),
        ({"a": FIVE_TIMES[1:]}, {"b": 60}, set()),
        ({"a": (301, *FIVE_TIMES[1:])}, {"b": 600}, set()),
        ({"a": FIVE_TIMES}, {}, set()),
        ({"a": FIVE_TIMES}, {"b": 45}, set()),
        ({"a": FIVE_TIMES}, {"a": 60}, set()),
        ({"a": FIVE_TIMES, "b": (5,)}, {"b": 60}, set()),
        ({"a": FIVE_TIMES, "b": (5,)}, {"b": 60, "c": 60}, {"a"}),
    ],
)
def test_a_node_is_blamed_for_five_failures_during_which_another_node_had_none(failures, running, expected):
    assert blamed(failures, running) == expected


def test_a_single_replicas_failures_blame_a_node_without_a_comparison_replica():
    assert blamed({"a": FIVE_TIMES}, {}, is_only_replica=True) == {"a"}
