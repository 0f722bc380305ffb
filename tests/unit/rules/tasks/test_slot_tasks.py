"""The phase of a slot, and which of its failures still count."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.tasks.slot_tasks import Phase, SlotTasks
from tests.unit.manager.plans.slot_state import task
from tests.unit.manager.plans.times import at

NO_RESTART = {"restart_policy": {"condition": pb.RESTART_CONDITION_NONE}}


@pytest.mark.parametrize(
    ("state", "desired", "fields", "phase"),
    [
        ("preparing", "running", {}, Phase.STARTING),
        ("starting", "running", {"start_after": at(-1), "awaited_service": "db"}, Phase.STARTING),
        ("failed", "shutdown", {}, Phase.STARTING),
        ("running", "running", {}, Phase.RUNNING),
        ("complete", "shutdown", {"spec": NO_RESTART}, Phase.DONE),
        ("ready", "ready", {"start_after": at(5)}, Phase.DELAYED),
        ("pending", "ready", {"start_after": at(5), "status": {"err": "no suitable node"}}, Phase.BLOCKED),
        ("ready", "ready", {"awaited_service": "db"}, Phase.BLOCKED),
        ("failed", "shutdown", {"spec": NO_RESTART}, Phase.GIVEN_UP),
    ],
)
def test_the_phase_follows_from_the_slots_task(state, desired, fields, phase):
    assert SlotTasks([task("one", state, desired, **fields)]).phase is phase


@pytest.mark.parametrize(("has_listened", "overcome"), [(True, {"first"}), (False, set())])
def test_a_failure_is_overcome_once_a_later_task_has_served_until_it_was_stopped(has_listened, overcome):
    status = {"not_ready": {"is_starting": not has_listened}}
    tasks = [
        task("first", "failed", "shutdown", sequence=1),
        task("stopped", "shutdown", "shutdown", sequence=2, running_since=at(0), status=status),
        task("last", "failed", "shutdown", sequence=3),
    ]

    assert SlotTasks(tasks).overcome == overcome
