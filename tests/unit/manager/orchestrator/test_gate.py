"""The gate of a rollout, and its canaries."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator import gate
from swarmlet.rules.services.revision import revision_digest
from tests.builders import NOW, a_node
from tests.unit.manager.plans.rollout_state import (
    RolloutState,
    after_rollout_plan,
    deploy_again,
    new,
    old,
    remove_service,
    web,
)
from tests.unit.manager.plans.times import at, seconds_of
from tests.unit.manager.rollouts import SECOND

RELEASED, PRE_START, CANARY = pb.ROLLOUT_STAGE_RELEASED, pb.ROLLOUT_STAGE_PRE_START, pb.ROLLOUT_STAGE_CANARY
NONE, UPDATING, PAUSED = pb.UPDATE_STATE_NONE, pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_PAUSED
HELD, ROLLBACK = pb.UPDATE_STATE_HELD, pb.UPDATE_STATE_ROLLBACK_STARTED
STEPS = {"pre_start": {"steps": [{"command": ["migrate"]}]}}
ONE_CANARY = {"canary": {"tasks": 1}}
BOTH = STEPS | ONE_CANARY
STABLE = {"stable": {"spec": {"container_spec": {"image": "image:1"}}, "spec_version": {"index": 3}}}
LOW, HIGH = b"\x00", b"\xff" * 32
HOLD = (
    "the update is held with 1 of 2 tasks on the new revision: go on with `swarmlet service promote web`, "
    "or go back with `swarmlet service rollback web`"
)


def with_unseen_spec(spec, state=NONE, **fields):
    """Returns a service whose gate has not seen its spec."""
    return web(2, state, gate={"spec_version": {"index": 3}, **fields}, **spec)


def digest(spec):
    return revision_digest(web(**spec).spec)


def reviewed(service, *tasks):
    return RolloutState(service, *tasks).commit(gate.review("web", NOW)).service


@pytest.mark.parametrize(
    ("service", "is_due"),
    [
        (web(1, NONE), False),
        (web(1, NONE, **ONE_CANARY), True),
        (with_unseen_spec({}, UPDATING), True),
        (web(1, NONE, gate={}), False),
        (web(1, NONE, gate={"stage": CANARY}), True),
        *((web(1, state, gate={"stage": CANARY}), False) for state in (UPDATING, HELD, PAUSED)),
    ],
)
def test_a_gate_is_reviewed_for_a_new_spec_and_when_it_is_resumed(service, is_due):
    assert gate.is_due(service) == is_due
    assert (reviewed(service).version.index > 1) == is_due


def test_a_removed_service_is_not_reviewed():
    assert RolloutState(with_unseen_spec(BOTH)).is_dropped_after(remove_service, gate.review("web", NOW))


@pytest.mark.parametrize(
    ("before", "state", "fields", "replicas"),
    [
        (0, UPDATING, {}, 5),
        (2, UPDATING, {"stage": PRE_START}, 2),
        (7, UPDATING, {"stage": PRE_START}, 5),
        (2, PAUSED, {"stage": PRE_START}, 5),
        (2, UPDATING, {"stage": CANARY}, 5),
        (0, UPDATING, {"stage": CANARY}, 0),
        (0, HELD, {"stage": CANARY, "held_at": NOW}, 5),
    ],
)
def test_replicas_that_an_update_adds_wait_for_its_steps(before, state, fields, replicas):
    service = web(5, state, gate=fields)
    service.previous_spec.mode.replicated.replicas = before

    assert gate.replicas_due(RolloutState(service).context) == replicas


NEW_REVISIONS = {
    "steps": (with_unseen_spec(BOTH, digest=LOW), PRE_START),
    "canaries": (with_unseen_spec(ONE_CANARY, digest=HIGH), CANARY),
    "superseded": (with_unseen_spec(BOTH, HELD, stage=CANARY, **STABLE), PRE_START),
    "rollback": (with_unseen_spec(BOTH, ROLLBACK), RELEASED),
    "rollback at the gate": (with_unseen_spec(BOTH, ROLLBACK, stage=CANARY, **STABLE), RELEASED),
    "rollback of a first deployment": (with_unseen_spec(BOTH, ROLLBACK, stage=PRE_START), PRE_START),
    "stable again": (with_unseen_spec(BOTH, stage=CANARY, stable_digest=digest(BOTH), **STABLE), RELEASED),
    "rotation": (with_unseen_spec(BOTH, rotation_digest=digest(BOTH)), CANARY),
    "rotation without canaries": (with_unseen_spec(STEPS, rotation_digest=digest(STEPS)), RELEASED),
    "after a rotation": (with_unseen_spec(BOTH, rotation_digest=HIGH), PRE_START),
    "scaled": (with_unseen_spec(BOTH, digest=digest(BOTH)), RELEASED),
    "scaled at the steps": (with_unseen_spec(STEPS, stage=PRE_START, digest=digest(STEPS)), PRE_START),
    "scaled at the canaries": (with_unseen_spec(BOTH, stage=CANARY, digest=digest(BOTH)), CANARY),
    "canaries taken away": (with_unseen_spec(STEPS, stage=CANARY, digest=digest(STEPS)), RELEASED),
}


@pytest.mark.parametrize(("service", "stage"), NEW_REVISIONS.values(), ids=NEW_REVISIONS)
def test_a_new_revision_waits_at_the_gate_unless_it_is_a_rollback(service, stage):
    after = reviewed(service, old())

    assert (after.gate.stage, after.gate.spec_version.index) == (stage, 5)
    assert not gate.is_due(after)


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        (with_unseen_spec(BOTH), (UPDATING, "update in progress", 0)),
        (with_unseen_spec(BOTH, HELD, stage=CANARY, digest=digest(BOTH)), (HELD, "", -100)),
        (with_unseen_spec(BOTH, digest=digest(BOTH)), (NONE, "", -100)),
    ],
)
def test_an_update_begins_when_the_gate_closes(service, expected):
    status = reviewed(service, old()).update_status

    assert (status.state, status.message, seconds_of(status.started_at)) == expected


def test_a_held_update_continues_when_the_spec_no_longer_has_gates():
    after = reviewed(with_unseen_spec({}, HELD, stage=CANARY, **STABLE), old())

    assert (after.HasField("gate"), after.update_status.state) == (False, UPDATING)


@pytest.mark.parametrize("keeps_canaries", [False, True])
def test_a_superseding_revision_resets_the_gate_and_keeps_the_stable_revision(keeps_canaries):
    fields = {"step": 1, "step_task_id": "step", "held_at": NOW, "digest": HIGH, "stable_digest": LOW}
    service = with_unseen_spec(BOTH, stage=CANARY, keeps_canaries=keeps_canaries, **fields, **STABLE)

    after = reviewed(service, old(image="superseded")).gate

    assert (after.step, after.step_task_id, after.HasField("held_at")) == (0, "", keeps_canaries)
    assert (after.stable.spec.container_spec.image, after.stable_digest) == ("image:1", LOW)


def test_the_stable_revision_is_the_last_good_one_regardless_of_the_tasks_revisions():
    service = with_unseen_spec(BOTH, digest=LOW)
    service.last_good.spec.task_template.container_spec.image = "good"

    after = reviewed(service, old(1, image="crashing")).gate

    assert (after.stable.spec.container_spec.image, after.stable_digest) == ("good", LOW)


@pytest.mark.parametrize(
    ("previous", "passed", "image"), [({}, b"", "image:1"), (STEPS, LOW, "image:1"), (STEPS, b"", "")]
)
def test_without_tasks_the_previous_spec_is_stable_if_it_has_passed(previous, passed, image):
    service = with_unseen_spec(BOTH, digest=passed)
    service.previous_spec.MergeFrom(pb.ServiceSpec(**previous))

    stable = reviewed(service).gate.stable

    assert stable.spec.container_spec.image == image


def test_a_first_deployment_has_no_canaries_and_is_no_update():
    service = with_unseen_spec(ONE_CANARY, UPDATING)
    service.ClearField("previous_spec")

    after = reviewed(service)

    assert (after.gate.stage, after.HasField("update_status")) == (RELEASED, False)


def test_a_revision_that_replaces_no_task_has_no_canaries():
    service = with_unseen_spec(ONE_CANARY)
    service.last_good.SetInParent()

    assert reviewed(service, new()).gate.stage == RELEASED


def at_canaries(replicas=2, state=UPDATING, *, tasks=1, wait=0, message="", spec=None, **fields):
    spec = {"canary": {"tasks": tasks, "wait_ns": wait * SECOND}, "update_config": {}, **(spec or {})}
    service = web(replicas, state, gate={"stage": CANARY, **STABLE, **fields}, **spec)
    service.update_status.message = message
    return service


def canary(slot=1, **fields):
    return old(slot, pb.TASK_STATE_SHUTDOWN), new(slot, **fields)


@pytest.mark.parametrize(
    ("wanted", "created", "expected"), [(1, [], HELD), (2, [], HELD), (5, [3, 4, 5], UPDATING)]
)
def test_canaries_are_added_up_to_their_number(wanted, created, expected):
    service = at_canaries(7, HELD, tasks=wanted, held_at=NOW)

    state = after_rollout_plan(service, *canary(1), *canary(2), *map(old, range(3, 8)))

    assert (state.created_slots, state.status.state) == (created, expected)
    assert (state.status.message == "update in progress") == (expected == UPDATING)


@pytest.mark.parametrize(("wanted", "created"), [(1, [3]), (2, [2, 3]), (3, [1, 2, 3])])
def test_canaries_replace_superseded_canaries_first_and_failed_slots_last(wanted, created):
    failed = pb.TASK_STATE_FAILED
    tasks = [old(1, failed), old(2), old(3, failed, image="superseded"), old(4, failed)]

    state = after_rollout_plan(at_canaries(4, tasks=wanted), *tasks)

    assert state.created_slots == created
    assert {task.spec.container_spec.image for task in state.created} == {"image:2"}


@pytest.mark.parametrize(("mode", "name"), [({"global": {}}, "web.zeta"), ({}, "web.1")])
def test_a_global_canary_is_on_a_node_that_the_new_revision_may_run_on(mode, name):
    placement = {"placement": {"constraints": ["node.hostname==zeta"]}}
    service = at_canaries(3, spec={"mode": mode, "task_template": placement})
    tasks = [old(0 if mode else n, node=node) for n, node in enumerate(["a", "removed", "zeta"], start=1)]

    state = after_rollout_plan(service, a_node("zeta", id="zeta"), *tasks)

    assert [task.name for task in state.created] == [name]


@pytest.mark.parametrize(
    ("replicas", "slots", "fields", "stage"),
    [
        (2, 0, {}, RELEASED),
        (1, 1, {}, RELEASED),
        (2, 2, {}, RELEASED),
        (1, 2, {}, RELEASED),
        (2, 1, {}, CANARY),
        (3, 2, {}, CANARY),
        (2, 2, {"held_at": NOW}, CANARY),
    ],
)
def test_canaries_are_skipped_if_they_would_cover_every_slot_to_update(replicas, slots, fields, stage):
    state = after_rollout_plan(at_canaries(replicas, tasks=2, **fields), *map(old, range(1, slots + 1)))

    assert state.service.gate.stage == stage


def test_the_update_is_not_held_while_its_canaries_are_monitored():
    state = after_rollout_plan(at_canaries(), *canary(ran=-4), old(2))

    assert (state.plan.edits, state.requeue) == ([], 1)


@pytest.mark.parametrize(
    ("wait", "ending"), [(0, ""), (60, ". It goes on by itself at 2026-01-02 03:05:05 UTC")]
)
def test_the_message_of_a_held_update_says_how_the_hold_ends(wait, ending):
    state = after_rollout_plan(at_canaries(wait=wait, keeps_canaries=True), *canary(ran=-5), old(2))

    assert (state.status.state, state.status.message) == (HELD, HOLD + ending)
    assert (seconds_of(state.service.gate.held_at), state.service.gate.keeps_canaries) == (0, False)


@pytest.mark.parametrize("message", ["an earlier text", "with other numbers"])
@pytest.mark.parametrize(("since", "expected"), [(-1000, -1000), (60, 60), (61, 0)])
def test_a_hold_keeps_its_start_time_unless_the_clock_was_set_back(since, expected, message):
    state = after_rollout_plan(
        at_canaries(2, HELD, held_at=at(since), message=message), *canary(ran=-1), old(2)
    )

    assert (seconds_of(state.service.gate.held_at), state.status.message) == (expected, HOLD)


@pytest.mark.parametrize(
    ("wait", "ending", "requeue"),
    [(0, "", None), (61, ". It goes on by itself at 2026-01-02 03:04:06 UTC", 1)],
)
def test_a_held_update_causes_no_store_writes(wait, ending, requeue):
    state = after_rollout_plan(
        at_canaries(2, HELD, wait=wait, held_at=at(-60), message=HOLD + ending), *canary(), old(2)
    )

    assert (state.plan.edits, state.requeue) == ([], requeue)


@pytest.mark.parametrize("since", [-60, -61])
def test_a_hold_ends_when_its_wait_is_over(since):
    state = after_rollout_plan(at_canaries(2, HELD, wait=60, held_at=at(since)), *canary(ran=-70), old(2))

    assert (state.service.gate.stage, state.status.state) == (RELEASED, UPDATING)


def test_a_canary_that_fails_long_after_its_start_and_a_scaling_pauses_the_update():
    tasks = canary(state=pb.TASK_STATE_FAILED, ran=-90, ended=-1, spec_version={"index": 4})

    state = after_rollout_plan(at_canaries(2, HELD, held_at=at(-60)), *tasks, old(2))

    assert (state.status.state, state.status.message) == (PAUSED, "web.1: failed without a reason")


@pytest.mark.parametrize(
    "service",
    [at_canaries(), at_canaries(3, HELD, tasks=2, held_at=NOW), at_canaries(2, HELD, wait=1, held_at=at(-9))],
    ids=["hold", "interrupt", "promote"],
)
def test_a_plan_for_canaries_is_dropped_after_another_deployment(service):
    state = RolloutState(service, *canary(), old(2, pb.TASK_STATE_STARTING), old(3)).plan_rollout()

    assert state.is_dropped_after(deploy_again, state.plan.edits[-1])
