"""What one plan of an update decides. test_rollout.py has whole updates."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.update_events import fail_update
from swarmlet.rules.services.updates import TaskFailed
from tests.builders import a_config, a_secret, a_service
from tests.unit.manager.plans.parameters import cases
from tests.unit.manager.plans.rollout_state import (
    RolloutState,
    after_rollout_plan,
    deploy_again,
    new,
    old,
    remove_service,
    unplaced,
    web,
)
from tests.unit.manager.plans.task_states import COMPLETE, FAILED, PENDING, SHUTDOWN, STARTING
from tests.unit.manager.plans.times import seconds_of
from tests.unit.manager.rollouts import SECOND

UPDATING, PAUSED, COMPLETED = pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_PAUSED, pb.UPDATE_STATE_COMPLETED
CONTINUE = {"failure_action": pb.FAILURE_ACTION_CONTINUE}
START_FIRST = {"order": pb.UPDATE_ORDER_START_FIRST}


def gone(slot=1, **fields):
    return old(slot, SHUTDOWN, ran=-400, ended=-90, **fields)


def crashed(slot=1, ended=-20, **fields):
    return new(slot, FAILED, ended=ended, **fields)


@cases(
    ("state", "tasks", "begins"),
    {
        "outdated": (pb.UPDATE_STATE_NONE, [new(1), old(2)], True),
        "outdated and given up": (pb.UPDATE_STATE_NONE, [old(1, FAILED)], True),
        "up to date and given up": (pb.UPDATE_STATE_NONE, [crashed()], False),
        "taking over": (pb.UPDATE_STATE_NONE, [old(), new(1, STARTING)], False),
        "failed, and deployed again": (pb.UPDATE_STATE_NONE, [old(), crashed()], True),
        "failed in the last update": (COMPLETED, [old(), crashed()], False),
        "paused": (PAUSED, [old()], False),
    },
)
def test_an_update_begins_for_a_slot_that_has_yet_to_try_the_revision(state, tasks, begins):
    service = web(2, state)
    service.update_status.output = "of the update before"

    status = after_rollout_plan(service, *tasks).status

    expected = (UPDATING, 0, "") if begins else (state, -100, "of the update before")
    assert (status.state, seconds_of(status.started_at), status.output) == expected


def test_no_slot_is_updated_before_the_pre_start_steps_have_passed():
    assert after_rollout_plan(web(gate={"stage": pb.ROLLOUT_STAGE_PRE_START}), old()).plan.edits == []


@cases(
    ("tasks", "created", "requeue"),
    {
        "starting": ([gone(), new(1, STARTING)], [2], None),
        "starting after two": ([gone(), gone(), new(1, STARTING)], [2], None),
        "starting, as long ago": ([gone(image="image:2"), gone(), new(1, STARTING)], [2], None),
        "without a node": ([old(), unplaced(new, created=-10)], [2], 20),
        "without a node for long": ([old(), unplaced(new, created=-40)], [2, 3], None),
        "not scheduled yet": ([unplaced(old), new(1, PENDING, node="")], [2], None),
        "never had room": ([unplaced(old), unplaced(new, created=-10)], [2, 3], 20),
        "in its delay": ([gone(), new(ran=-9)], [2], 1),
        "at the end of its delay": ([gone(), new(ran=-10)], [2, 3], None),
        "added, starting": ([new(1, STARTING)], [2, 3], None),
        "added, running": ([new(ran=-1)], [2, 3], None),
        "reverted": ([old(image="image:2"), old(1, SHUTDOWN, version=4)], [2, 3], None),
        "reverted, and lost": (
            [old(image="image:2", node="down"), old(1, STARTING, image="image:2"), gone(version=4)],
            [2],
            None,
        ),
        "lost before it took over": ([old(), new(node="down")], [2], None),
        "stopped before it took over": ([old(), new(is_stopped=True), new(1, STARTING)], [2], None),
        "lost after it took over": ([gone(), new(node="down")], [2, 3], None),
        "stopped before it ran": ([gone(), new(1, SHUTDOWN, ended=-200), new(1, STARTING)], [2], None),
        "restarting": ([old(), crashed(), new(1, STARTING)], [2, 3], None),
        "restarted, and lost": ([old(), crashed(), new(node="down")], [2, 3], None),
        "given up": ([old(), crashed()], [2, 3], None),
        "given up, in its delay": ([old(), crashed(ended=-9)], [2], 1),
    },
)
def test_a_slot_counts_against_the_parallelism_until_its_new_task_has_run(tasks, created, requeue):
    service = web(4, update_config={"parallelism": 2, "delay_ns": 10 * SECOND, **CONTINUE})

    state = after_rollout_plan(service, *tasks, old(2), old(3), old(4))

    assert (state.created_slots, state.requeue, state.stopped) == (created, requeue, [])


@pytest.mark.parametrize(("parallelism", "created"), [(1, []), (2, []), (5, [3, 4, 5]), (0, [3, 4, 5, 6, 7])])
def test_as_many_slots_start_updating_as_the_parallelism_allows(parallelism, created):
    changing = [gone(1), new(1, STARTING), gone(2), new(2, STARTING)]

    state = after_rollout_plan(
        web(7, update_config={"parallelism": parallelism}), *changing, *map(old, range(3, 8))
    )

    assert state.created_slots == created


@cases(
    ("tasks", "created", "stopped"),
    {
        "serving": ([old(3)], [1, 2], []),
        "serving beside another": ([old(3), old(3, PENDING, node="", version=4)], [1, 2], []),
        "starting": ([old(3, STARTING)], [1, 3], []),
        "pending": ([old(3, PENDING, node="", id="idle")], [1, 3], ["idle"]),
        "lost": ([old(3, node="down", id="idle")], [1, 3], ["idle"]),
        "drained": ([old(3, node="drained")], [1, 3], []),
        "given up": ([old(3, FAILED)], [1, 3], []),
    },
)
def test_a_slot_that_does_not_serve_is_updated_first(tasks, created, stopped):
    state = after_rollout_plan(web(3, update_config={"parallelism": 2}), old(1), old(2), *tasks)

    assert (state.created_slots, state.stopped) == (created, stopped)


@pytest.mark.parametrize(("order", "waits_for"), [({}, "old"), (START_FIRST, "")])
def test_the_new_task_waits_for_the_old_one_unless_it_starts_first(order, waits_for):
    (task,) = after_rollout_plan(web(update_config=order), old(id="old")).created

    assert (task.spec.container_spec.image, task.takes_place_of) == ("image:2", waits_for)


@cases(
    ("began", "task", "created"),
    {
        "before the beginning": (-100, crashed(ended=-101), [1]),
        "at the beginning": (-100, crashed(ended=-100), []),
        "clocks a minute apart": (60, crashed(), [1]),
        "clock set back": (61, crashed(rollout=1), []),
        "stopped": (-100, new(1, SHUTDOWN, ended=-20), [1]),
        "of an earlier update": (-100, crashed(spec_version={"index": 4}), [1]),
    },
)
def test_a_slot_is_tried_again_unless_its_task_has_failed_in_this_update(began, task, created):
    assert after_rollout_plan(web(began=began, update_config=CONTINUE), old(), task).created_slots == created


@cases(
    ("ran", "others", "budget", "expected"),
    {
        "too early": (-1, [old(2), old(3)], None, ([], [2], 1)),
        "settled": (-2, [old(2), old(3)], None, (["old"], [2, 3], None)),
        "settled beside another": (-2, [new(1, STARTING), old(2)], None, (["old"], [2], None)),
        "no slot waits": (-50, [], None, ([], [], None)),
        "kept by the budget": (-2, [old(2), old(3)], {"max_unavailable": 0}, ([], [2], None)),
    },
)
def test_an_old_task_stops_and_the_next_slot_begins_once_the_new_task_has_run_two_seconds(
    ran, others, budget, expected
):
    service = web(3, update_config={"parallelism": 2, **START_FIRST}, disruption_budget=budget)

    state = after_rollout_plan(service, old(id="old"), new(ran=ran), *others)

    assert (state.stopped, state.created_slots, state.requeue) == expected
    assert state.status.state == UPDATING


def test_without_a_delay_the_next_slot_begins_as_soon_as_a_task_has_taken_over():
    assert after_rollout_plan(web(2), gone(), new(ran=0), old(2)).created_slots == [2]


@pytest.mark.parametrize(("order", "created"), [({}, []), (START_FIRST, [1])])
@pytest.mark.parametrize("node", ["a", "drained"])
def test_an_exhausted_disruption_budget_allows_only_start_first_replacements(node, order, created):
    service = web(2, update_config=order, disruption_budget={"max_unavailable": 1})
    task = old(node=node, spec={"container_spec": {"hostname": "web-{{.Task.Slot}}"}})

    state = after_rollout_plan(service, task, unplaced(new, 2, created=-1))

    assert (state.created_slots, state.stopped) == (created, [])


@cases(
    ("tasks", "expected", "requeue"),
    {
        "no slots": ([], COMPLETED, None),
        "monitored": ([gone(), new(), gone(2), new(2, ran=-4)], UPDATING, 1),
        "monitored after two": ([gone(), gone(), new(ran=-4)], UPDATING, 1),
        "monitor over": ([gone(), new(ran=-5)], COMPLETED, None),
        "added": ([new(ran=-1)], UPDATING, 4),
        "added, starting": ([new(1, STARTING)], UPDATING, None),
        "added, no node": ([unplaced(new, created=-1)], COMPLETED, None),
        "restarted": ([gone(), crashed(ran=-50), new(ran=-1)], COMPLETED, None),
        "old task never ran": ([old(1, PENDING, node=""), new()], COMPLETED, None),
        "given up": ([old(), crashed(ended=-4)], UPDATING, 1),
        "no room at all": ([unplaced(old), unplaced(new)], UPDATING, None),
        "no room for one": ([unplaced(old), unplaced(new), gone(2), new(2)], COMPLETED, None),
        "ran before it was resumed": ([gone(), new(ran=-200)], COMPLETED, None),
        "resumed": ([gone(), crashed(ended=-101), new(1, STARTING)], UPDATING, None),
        "resumed after two": ([gone(), gone(), crashed(ended=-101), new(1, STARTING)], UPDATING, None),
        "resumed, no node": ([gone(), crashed(ended=-101), unplaced(new, created=-10)], UPDATING, 20),
        "resumed, monitored": ([gone(), crashed(ended=-101), new(ran=-4)], UPDATING, 1),
        "resumed, running": ([gone(), crashed(ended=-101), new()], COMPLETED, None),
        "resumed, failed": ([gone(), crashed(ended=-100), new(1, STARTING)], COMPLETED, None),
        "resumed, added": ([crashed(ended=-101), new(1, STARTING)], COMPLETED, None),
    },
)
def test_an_update_completes_when_every_replaced_slot_has_been_monitored(tasks, expected, requeue):
    replicas = len({task.slot for task in tasks})

    state = after_rollout_plan(web(replicas, update_config=CONTINUE), *tasks)

    assert (state.status.state, state.requeue) == (expected, requeue)
    assert state.status.HasField("completed_at") == (expected == COMPLETED)
    assert seconds_of(state.status.started_at) == -100


def test_a_finished_rollback_gets_the_state_rollback_completed():
    status = after_rollout_plan(web(1, pb.UPDATE_STATE_ROLLBACK_STARTED), gone(), new()).status

    assert (status.state, seconds_of(status.completed_at)) == (pb.UPDATE_STATE_ROLLBACK_COMPLETED, 0)


@cases(
    ("task", "began", "pauses"),
    {
        "never ran": (crashed(), -100, True),
        "within the monitor": (crashed(ran=-21), -100, True),
        "at the end of the monitor": (crashed(ran=-25), -100, True),
        "after the monitor": (crashed(ran=-26), -100, True),
        "exit 0 at the end of the monitor": (new(1, pb.TASK_STATE_COMPLETE, ran=-25, ended=-20), -100, True),
        "exit 0 after the monitor": (new(1, pb.TASK_STATE_COMPLETE, ran=-26, ended=-20), -100, False),
        "as it was resumed": (crashed(), -20, True),
        "before it was resumed": (crashed(), -19, False),
        "interrupted": (crashed(status={"interrupted": True}), -100, False),
        "of an earlier update": (crashed(spec_version={"index": 4}), -100, False),
        "no node for 29 s": (unplaced(new, created=-29), -100, False),
        "no node for 30 s": (unplaced(new, created=-30), -100, True),
        "no node, resumed 29 s ago": (unplaced(new), -29, False),
        "no address": (new(1, pb.TASK_STATE_NEW, node="", err="no address"), -100, True),
        "not scheduled yet": (new(1, PENDING, node=""), -100, False),
        "assigned": (new(1, pb.TASK_STATE_ASSIGNED, err="slow"), -100, False),
        "preparing": (new(1, pb.TASK_STATE_PREPARING, err="slow"), -100, False),
    },
)
def test_a_task_that_ends_early_or_finds_no_node_pauses_the_update(task, began, pauses):
    restarted = [new(1, STARTING, created=-1)] if task.status.state == FAILED else []

    status = after_rollout_plan(web(began=began), old(), task, *restarted).status

    assert (status.state == PAUSED) == pauses
    assert not status.cannot_roll_back


@pytest.mark.parametrize("policy", [{"condition": pb.RESTART_CONDITION_NONE}, {"delay_ns": 60 * SECOND}])
def test_a_one_shot_task_that_completes_does_not_fail_the_update(policy):
    template = {"restart_policy": policy}

    state = after_rollout_plan(
        web(task_template=template), gone(), new(1, COMPLETE, ended=-20, spec=template)
    )

    assert state.status.state == COMPLETED


LOST = {"node_lost_at": {"seconds": 1}}


@cases(
    ("before", "pauses"),
    {
        "added": ([], True),
        "no room": ([unplaced(old)], False),
        "no room after a restart": ([gone(), unplaced(old)], False),
        "no room after two": ([gone(), gone(), unplaced(old)], False),
        "no room beside one that runs": ([old(), unplaced(old)], True),
        "stopped": ([gone()], True),
        "stopped after one": ([gone(**LOST), gone()], True),
        "stopped after two": ([gone(**LOST), gone(**LOST), gone()], True),
        "drained": ([gone(node="drained")], True),
        "down": ([old(node="down")], False),
        "lost": ([gone(**LOST)], False),
        "lost, and back": ([old(**LOST)], True),
        "lost after the new task ran": ([gone(**LOST), new(1, SHUTDOWN, ran=-50)], False),
        "lost before the new task ran": ([gone(**LOST), new(1, SHUTDOWN)], False),
        "new task was taken off its node": ([gone(), new(1, SHUTDOWN)], False),
        "new task had crashed": ([gone(), crashed(ended=-101)], True),
        "moved by a drain": ([gone(node="drained", drain={"may_stop": True})], False),
    },
)
def test_lack_of_resources_is_a_failure_only_if_the_update_caused_it(before, pauses):
    state = after_rollout_plan(web(), *before, unplaced(new, created=-40))

    assert state.status.state == (PAUSED if pauses else UPDATING)


@cases(
    ("tasks", "ratio", "pauses"),
    {
        "1 of 4": ([gone(), crashed(), gone(2), new(2), old(3), old(4)], 0.25, False),
        "1 of 4, below": ([gone(), crashed(), gone(2), new(2), old(3), old(4)], 0.5, False),
        "1 of 3 and an added one": ([gone(), crashed(), new(2), old(3), old(4)], 0.25, True),
        "1 of 1 and one without room": ([gone(), crashed(), unplaced(old, 2), unplaced(new, 2)], 0.5, True),
        "an added one": ([crashed(), new()], 0.5, True),
        "an added one, all may fail": ([crashed(), new()], 1, False),
    },
)
def test_the_failure_ratio_counts_only_the_slots_that_the_update_replaces(tasks, ratio, pauses):
    state = after_rollout_plan(web(4, update_config={"max_failure_ratio": ratio}), *tasks)

    assert (state.status.state == PAUSED) == pauses


def test_failures_that_equal_the_failure_ratio_are_tolerated():
    service = web(25, update_config={"max_failure_ratio": 0.04})

    state = after_rollout_plan(service, gone(), crashed(), *map(old, range(2, 26)))

    assert state.status.state != PAUSED


@pytest.mark.parametrize(
    ("state", "action", "expected"),
    [
        (UPDATING, pb.FAILURE_ACTION_PAUSE, PAUSED),
        (UPDATING, pb.FAILURE_ACTION_ROLLBACK, pb.UPDATE_STATE_ROLLBACK_STARTED),
        (pb.UPDATE_STATE_ROLLBACK_STARTED, pb.FAILURE_ACTION_PAUSE, pb.UPDATE_STATE_ROLLBACK_PAUSED),
    ],
)
def test_a_failure_stops_the_update_before_the_next_slot(state, action, expected):
    after = after_rollout_plan(
        web(2, state, update_config={"failure_action": action}), gone(), crashed(), old(2)
    )

    assert (after.status.state, after.created) == (expected, [])
    assert not after.status.HasField("completed_at")
    assert seconds_of(after.status.started_at) == -100


@pytest.mark.parametrize(
    ("tasks", "message"),
    [
        ([crashed(err=" no such file. ")], "web.1: no such file"),
        ([crashed(1), crashed(2, created=-30), crashed(3)], "web.2: failed without a reason"),
        ([new(1, COMPLETE, ended=-20)], "web.1: ended after its start, with exit code 0"),
        ([unplaced(new)], "web.1: no suitable node"),
        ([crashed(0, err="exit 1")], "web on alpha: exit 1"),
        ([crashed(0, err="exit 1", node="removed")], "web.removed: exit 1"),
    ],
)
def test_a_pause_names_the_newest_task_that_failed(tasks, message):
    assert after_rollout_plan(web(3), *tasks).status.message == message


@pytest.mark.parametrize("change", [deploy_again, remove_service])
@pytest.mark.parametrize("action", [pb.FAILURE_ACTION_PAUSE, pb.FAILURE_ACTION_ROLLBACK])
def test_a_failure_does_not_stop_a_newer_update(action, change):
    state = RolloutState(web(update_config={"failure_action": action}), gone(), crashed())

    assert state.plan_rollout().is_dropped_after(change)


def rolled_back(service, *objects, feature_level=7):
    service.spec.update_config.failure_action = pb.FAILURE_ACTION_ROLLBACK
    state = RolloutState(service, *objects, feature_level=feature_level)
    return state.commit(fail_update(state.context, TaskFailed("failed")))


def test_a_rollback_is_a_new_version_of_the_previous_spec():
    service = web()
    service.previous_spec.task_template.container_spec.secrets.add(secret_id="key")

    after = rolled_back(service, a_secret(id="key")).service

    assert (after.spec, after.spec_version.index) == (service.previous_spec, 6)
    assert not after.HasField("previous_spec")


def test_nothing_is_rolled_back_without_a_previous_spec():
    service = web()
    service.ClearField("previous_spec")

    assert rolled_back(service).status.state == PAUSED


ROUTE = {"endpoint_spec": {"routes": [{"host": "shop.test", "target_port": 80}]}}
TWO_WRITERS = {
    "mode": {"replicated": {"replicas": 2}},
    "task_template": {
        "placement": {"single_writer": True},
        "container_spec": {"mounts": [{"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "target": "/data"}]},
    },
}


@pytest.mark.parametrize(
    ("previous", "gate", "obstacle"),
    [
        ({}, {"keeps_canaries": True}, "that would drop the canaries"),
        ({"task_template": {"networks": [{"target": "front"}]}}, None, "network front was removed"),
        (
            {"task_template": {"container_spec": {"configs": [{"config_id": "kept"}, {"config_id": "x"}]}}},
            None,
            "config x was removed",
        ),
        ({"task_template": {"container_spec": {"privileges": {"privileged": True}}}}, None, "this cluster"),
        (ROUTE, None, "route shop.test"),
        (TWO_WRITERS, None, "service web is the single writer"),
    ],
)
def test_a_rollback_that_is_not_possible_pauses_and_says_why(previous, gate, obstacle):
    service = web(gate=gate)
    service.previous_spec.MergeFrom(pb.ServiceSpec(**previous))

    state = rolled_back(service, a_config(id="kept"), a_service("shop", **ROUTE))

    assert (state.status.state, state.service.spec) == (PAUSED, service.spec)
    assert state.status.message.startswith(f"failed. It cannot be rolled back: {obstacle}")


def test_a_refused_rollback_is_marked():
    state = rolled_back(web(gate={"keeps_canaries": True}))

    assert state.status.cannot_roll_back
