"""How a rotated secret reaches the tasks that a canary holds back."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.services.revision import revision_digest
from tests.builders import NOW, a_secret
from tests.unit.manager.plans.rollout_state import RolloutState, deploy_again, new, old, web
from tests.unit.manager.plans.task_states import FAILED, STARTING
from tests.unit.manager.rollouts import SECOND

SECRETS = [a_secret(name, id=name) for name in ("before", "after", "other")]


def with_secret(secret):
    secrets = [{"secret_id": "other"}, {"secret_id": secret}]
    return pb.TaskSpec(container_spec={"image": "image:1", "secrets": secrets})


def stale(slot, state=pb.TASK_STATE_RUNNING, **fields):
    return old(slot, state, spec=with_secret("before"), **fields)


def fresh(slot, state=pb.TASK_STATE_RUNNING, *, created=-60, **fields):
    return old(slot, state, spec=with_secret("after"), created=created, **fields)


def rotating(stable="after", *, budget=None, **config):
    gate = {
        "stage": pb.ROLLOUT_STAGE_CANARY,
        "stable": {"spec": with_secret(stable), "spec_version": {"index": 3}},
        "held_at": NOW,
        "rotated_secrets": {"before": "after"},
    }
    spec = {"canary": {"tasks": 1}, "update_config": config, "disruption_budget": budget}
    service = web(3, pb.UPDATE_STATE_HELD, gate=gate, **spec)
    service.previous_spec.task_template.CopyFrom(with_secret(stable))
    return service


def planned_rotation(service, *tasks):
    """Plans the service, which has its canary in slot 9."""
    replaced = (task.slot for task in tasks if task.spec.container_spec.secrets[1].secret_id == "after")
    history = [stale(slot, pb.TASK_STATE_SHUTDOWN) for slot in replaced]
    return RolloutState(service, *SECRETS, new(9), *history, *tasks).plan_rollout()


@pytest.mark.parametrize("other_digest", [None, b"\x00", b"\xff" * 32])
def test_the_stable_revision_and_the_previous_spec_get_the_secret_before_any_task(other_digest):
    service = rotating("before")
    service.gate.stable_digest = other_digest or revision_digest(service.previous_spec)

    state = planned_rotation(service, stale(1)).commit()

    after = state.service
    assert after.gate.stable.spec == after.previous_spec.task_template == with_secret("after")
    assert after.gate.stable_digest == (b"" if other_digest else revision_digest(after.previous_spec))
    assert state.created == []


FIRST_SLOTS = {
    "starting": (0, fresh(1, STARTING), [2], None),
    "interrupted": (0, fresh(1, FAILED, is_stopped=False, status={"interrupted": True}), [2], None),
    "settling": (0, fresh(1, ran=-1), [2], 1),
    "settled": (0, fresh(1, ran=-2), [2, 3], None),
    "in its delay": (10, fresh(1, ran=-9), [2], 1),
    "after its delay": (10, fresh(1, ran=-10), [2, 3], None),
    "given up": (0, stale(1, FAILED), [1, 2], None),
}


@pytest.mark.parametrize(("delay", "task", "created", "requeue"), FIRST_SLOTS.values(), ids=FIRST_SLOTS)
def test_a_slot_counts_against_the_parallelism_until_it_has_run_with_the_secret(
    delay, task, created, requeue
):
    state = planned_rotation(
        rotating(parallelism=2, delay_ns=delay * SECOND), task, *map(stale, (2, 3, 4))
    ).commit()

    assert (state.created_slots, state.requeue) == (created, requeue)
    assert all(each.spec == with_secret("after") for each in state.created)


@pytest.mark.parametrize(("parallelism", "created"), [(1, []), (5, [3, 4, 5]), (0, [3, 4, 5, 6, 7])])
def test_as_many_slots_get_the_new_secret_as_the_parallelism_allows(parallelism, created):
    tasks = [fresh(1, STARTING), fresh(2, STARTING), *map(stale, range(3, 8))]

    assert planned_rotation(rotating(parallelism=parallelism), *tasks).commit().created_slots == created


def test_a_slot_that_does_not_serve_gets_the_secret_first():
    state = planned_rotation(rotating(parallelism=1), stale(1), stale(2, pb.TASK_STATE_PREPARING)).commit()

    assert state.created_slots == [2]


def test_an_old_task_serves_until_its_successor_with_the_secret_is_prepared():
    state = planned_rotation(rotating(parallelism=1), stale(1, id="serves")).commit()

    assert ([task.takes_place_of for task in state.created], state.stopped) == (["serves"], [])


def test_a_slot_that_the_budget_blocks_does_not_count_against_the_parallelism():
    service = rotating(parallelism=1, budget={"max_unavailable": 0})

    assert planned_rotation(service, stale(1), stale(2, STARTING)).commit().created_slots == [2]


@pytest.mark.parametrize(
    ("task", "is_over"), [(fresh(1), True), (fresh(1, STARTING), False), (stale(1), False)]
)
def test_the_rotation_is_over_when_all_tasks_run_with_the_secret(task, is_over):
    assert (not planned_rotation(rotating(), task).commit().service.gate.rotated_secrets) == is_over


@pytest.mark.parametrize(
    ("action", "created"),
    [(pb.FAILURE_ACTION_PAUSE, []), (pb.FAILURE_ACTION_ROLLBACK, []), (pb.FAILURE_ACTION_CONTINUE, [2])],
)
def test_a_task_failing_with_the_new_secret_pauses_the_update_unless_the_action_is_continue(action, created):
    state = planned_rotation(
        rotating(failure_action=action), fresh(1, FAILED, err="denied"), stale(2)
    ).commit()

    expected = (pb.UPDATE_STATE_HELD, "") if created else (pb.UPDATE_STATE_PAUSED, "web.1: denied")
    assert (state.status.state, state.status.message, state.created_slots) == (*expected, created)


def completed_task():
    task = fresh(1, pb.TASK_STATE_COMPLETE)
    task.spec.restart_policy.condition = pb.RESTART_CONDITION_ON_FAILURE
    return task


@pytest.mark.parametrize(
    ("task", "pauses"),
    [
        (fresh(1, FAILED, created=-100), True),
        (fresh(1, FAILED, created=-101), False),
        (stale(1, FAILED, created=-60), False),
        (completed_task(), False),
    ],
)
def test_only_failures_with_the_new_secret_since_the_update_was_resumed_count(task, pauses):
    assert (planned_rotation(rotating(), task).commit().status.state == pb.UPDATE_STATE_PAUSED) == pauses


@pytest.mark.parametrize("stable", ["before", "after"])
def test_a_plan_for_a_rotation_is_dropped_after_another_deployment(stable):
    assert planned_rotation(rotating(stable), fresh(1)).is_dropped_after(deploy_again)
