"""The contract of the update state machine. The simulation checks the manual's table with real commands."""

from copy import deepcopy
from dataclasses import FrozenInstanceError
from datetime import timedelta
from typing import get_args

import pytest

from swarmlet.api import pb
from swarmlet.rules.services import updates
from swarmlet.rules.services.revision import revision_digest
from swarmlet.rules.services.updates import (
    Completed,
    Held,
    Promoted,
    Rollback,
    RollbackRequested,
    SpecSubmitted,
    Started,
    TaskFailed,
    is_verified,
    last_good_spec,
    transition,
)
from tests.builders import NOW
from tests.unit.rules.services.specs import spec

LATER = NOW + timedelta(hours=1)
V1, V2, V3 = spec("app:1"), spec("app:2"), spec("app:3")
HERE, THERE = {"constraints": ["node.hostname==a"]}, {"constraints": ["node.hostname==b"]}
FAILED = TaskFailed("crashed")


def after(service, *events, now=NOW):
    for event in events:
        service = transition(
            service, SpecSubmitted(event) if isinstance(event, pb.ServiceSpec) else event, now
        )
    return service


def created():
    return pb.Service(spec=V1, spec_version={"index": 1})


def updating():
    return after(created(), V2, Started())


def at_canaries(service):
    service.gate.CopyFrom(
        pb.RolloutGate(stage=pb.ROLLOUT_STAGE_CANARY, digest=b"d", spec_version={"index": 2})
    )
    return service


def from_older_leader(service):
    service.ClearField("last_good")
    return service


def running_status(started_at=NOW, **fields):
    fields = {"state": pb.UPDATE_STATE_UPDATING, "message": "update in progress", **fields}
    return pb.UpdateStatus(started_at=started_at, **{"first_batch": pb.FIRST_BATCH_AWAITED, **fields})


def test_a_release_becomes_good_when_its_update_completes():
    first, service = created(), updating()
    assert is_verified(first) and last_good_spec(first) == V1
    assert (service.spec, service.previous_spec, last_good_spec(service)) == (V2, V1, V1)
    assert service.update_status == running_status() and service.spec_version.index == 2

    done = after(service, updates.FirstBatchPassed(), Completed(is_verified=True), now=LATER)

    assert service == updating()
    assert is_verified(done) and done.previous_spec == V1
    assert done.update_status == running_status(
        state=pb.UPDATE_STATE_COMPLETED,
        message="update completed",
        completed_at=LATER,
        first_batch=pb.FIRST_BATCH_PASSED,
    )


@pytest.mark.parametrize("service", [updating(), from_older_leader(updating())])
def test_a_release_that_completes_without_having_run_is_verified_later(service):
    done = after(service, Completed(is_verified=False))

    assert last_good_spec(done) == V1 and last_good_spec(after(done, updates.Verified())) == V2


@pytest.mark.parametrize("origin", [deepcopy, from_older_leader])
@pytest.mark.parametrize("events", [[], [FAILED], [Held("held")]])
def test_a_release_that_supersedes_an_unfinished_one_keeps_its_rollback_target(origin, events):
    service = after(origin(after(updating(), *events)), V3)

    assert service.previous_spec == last_good_spec(service) == V1
    assert not service.HasField("update_status") and not service.HasField("gate")


@pytest.mark.parametrize("origin", [deepcopy, from_older_leader])
def test_a_release_behind_a_gate_is_unfinished_even_without_a_status(origin):
    service = after(origin(at_canaries(after(created(), V2))), V3)

    assert service.previous_spec == last_good_spec(service) == V1


def test_the_previous_spec_is_the_last_submitted_one_until_an_update_starts():
    service = after(created(), V2, V3)

    assert (service.previous_spec, after(service, Started()).previous_spec) == (V2, V1)


def test_a_change_that_an_older_leader_has_stored_can_be_rolled_back():
    service = from_older_leader(after(created(), V2))

    assert is_verified(service) and after(service, Started()) == updating()


def test_deploying_the_good_revision_again_needs_no_first_batch_and_has_no_rollback_target():
    service = after(updating(), FAILED, spec("app:1", replicas=5), Started())

    assert is_verified(service) and service.previous_spec == V1
    assert service.update_status == running_status(first_batch=pb.FIRST_BATCH_NOT_REQUIRED)
    assert not is_verified(after(updating(), spec("app:1", placement=HERE)))


@pytest.mark.parametrize("origin", [deepcopy, from_older_leader])
def test_an_update_that_no_change_has_caused_never_returns_to_the_release_that_was_rolled_back(origin):
    service = origin(after(updating(), RollbackRequested(V1), Completed(is_verified=True)))

    assert is_verified(after(service, Started())) and is_verified(after(created(), Started()))


@pytest.mark.parametrize("origin", [deepcopy, from_older_leader])
@pytest.mark.parametrize("events", [[], [FAILED], [Held("held")]])
@pytest.mark.parametrize("change", [{"replicas": 5}, {"labels": {"a": "b"}}, {"placement": HERE}])
def test_a_non_release_change_keeps_the_update_status_and_is_applied_to_the_good_revision(
    origin, events, change
):
    before = origin(after(updating(), *events))

    service = after(before, spec(replicas=4), spec(**change), now=LATER)

    before.update_status.first_spec_version = 2
    assert service.update_status == before.update_status
    assert service.previous_spec == last_good_spec(service) == spec("app:1", **change)
    assert (service.spec, service.spec_version.index) == (spec(**change), 4)
    assert updates.stays_paused(before, spec(**change)) is (FAILED in events)


def test_a_non_release_change_clears_the_status_of_a_finished_update():
    done = after(updating(), Completed(is_verified=True))

    service = after(done, spec(replicas=5))

    assert not service.HasField("update_status") and service.previous_spec == V2 and is_verified(service)
    assert after(done, V2) == done and after(updating(), V2, now=LATER) == updating()


@pytest.mark.parametrize("submitted", [spec(replicas=4), spec(replicas=4, login=b"new")])
def test_an_update_without_changes_resumes_with_a_first_batch(submitted):
    paused = after(updating(), updates.FirstBatchPassed(), FAILED, spec(replicas=4))

    service = after(from_older_leader(paused), submitted, now=LATER)

    assert service.update_status == running_status(LATER, first_spec_version=2)
    assert service.spec == submitted and not updates.stays_paused(paused, submitted)


@pytest.mark.parametrize("failure", [TaskFailed("", has_no_node=True), TaskFailed("", is_rejected=True)])
def test_a_placement_change_resumes_an_update_whose_task_never_started(failure):
    paused = after(updating(), failure)

    assert not updates.stays_paused(paused, spec(placement=HERE))
    assert updates.stays_paused(paused, spec(replicas=4))


def test_a_placement_change_that_moves_tasks_is_an_update_without_a_first_batch():
    changed = after(created(), spec("app:1", placement=HERE))
    moving = after(changed, Started())

    assert is_verified(changed) and last_good_spec(moving) == V1
    assert moving.update_status.first_batch == pb.FIRST_BATCH_NOT_REQUIRED
    corrected = after(moving, FAILED, spec("app:1", placement=THERE))
    assert not corrected.HasField("update_status") and last_good_spec(corrected) == V1
    assert updates.stays_paused(after(moving, FAILED), spec("app:1", placement=HERE, replicas=4))


def test_a_placement_change_is_rolled_back_only_if_a_task_finds_no_node():
    good = spec("app:1", placement=HERE)
    service = after(pb.Service(spec=good), spec(placement=HERE), Started(), spec(placement=THERE))

    crashed, unplaced = after(service, FAILED), after(service, TaskFailed("no node", has_no_node=True))

    assert crashed.previous_spec == spec("app:1", placement=THERE)
    assert unplaced.previous_spec == last_good_spec(unplaced) == good
    assert unplaced.update_status.message.startswith("no node. The placement rules")
    assert after(updating(), TaskFailed("no node", has_no_node=True)).update_status.message == "no node"


@pytest.mark.parametrize(("stored_at", "spec_version"), [(0, 4), (90, 90)])
def test_an_automatic_rollback_records_the_failure_until_the_next_deployment(stored_at, spec_version):
    service = after(updating(), spec(replicas=4))
    service.version.index = stored_at

    service = after(
        service, TaskFailed("crashed", "last line", rollback=Rollback(V1, opened_paths=["/admin"]))
    )

    assert service.spec == V1 and is_verified(service) and not service.HasField("previous_spec")
    assert service.spec_version.index == spec_version
    assert service.update_status == pb.UpdateStatus(
        failed_at=NOW,
        state=pb.UPDATE_STATE_ROLLBACK_STARTED,
        started_at=NOW,
        message="crashed",
        output="last line",
        failure="crashed",
        failed_image="app:2",
        opened_paths=["/admin"],
    )
    done = after(service, spec("app:1", placement=HERE), Completed(is_verified=True))
    assert (done.update_status.message, done.update_status.failure) == ("rollback completed", "crashed")
    assert not after(done, done.spec).HasField("update_status")
    paused = after(service, TaskFailed("again")).update_status
    assert (paused.state, paused.message, paused.output) == (
        pb.UPDATE_STATE_ROLLBACK_PAUSED,
        "again",
        "last line",
    )


def test_an_impossible_rollback_pauses_the_update():
    service = after(updating(), TaskFailed("crashed", rollback=Rollback(V1, "its network is gone")))

    message = "crashed. It cannot be rolled back: its network is gone"
    assert service.spec == V2
    assert service.update_status == running_status(
        failed_at=NOW, state=pb.UPDATE_STATE_PAUSED, message=message, cannot_roll_back=True
    )


def test_a_failed_step_is_run_again_and_a_first_deployment_stays_the_good_one():
    service = after(created(), Started(), updates.Progressed("pre_start is running"))
    service.gate.step_task_id = "step"
    assert service.update_status.message == "pre_start is running"

    paused = after(from_older_leader(service), FAILED)

    assert (paused.update_status.message, paused.gate.step_task_id) == ("crashed", "")
    assert is_verified(paused) and not paused.HasField("previous_spec")
    passed = after(paused, V2, Started(), updates.FirstDeploymentPassed())
    assert is_verified(passed) and not passed.HasField("update_status")


def test_a_revision_that_a_user_rolls_back_to_must_be_verified_again():
    done = after(updating(), Completed(is_verified=True))

    service = after(done, RollbackRequested(V1), now=LATER)

    assert (service.spec, service.previous_spec, last_good_spec(service)) == (V1, V2, V2)
    assert service.update_status == pb.UpdateStatus(
        state=pb.UPDATE_STATE_ROLLBACK_STARTED, message="manually requested rollback", started_at=LATER
    )
    assert after(done, RollbackRequested(V2)).previous_spec == V1


def test_a_job_has_no_update_status_and_no_earlier_good_revision():
    first, second = deepcopy(V1), deepcopy(V2)
    for job in (first, second):
        job.mode.global_job.SetInParent()

    changed = after(pb.Service(spec=first), second)
    undone = after(changed, RollbackRequested(first))

    assert is_verified(changed) and undone.spec == first and not undone.HasField("update_status")


@pytest.mark.parametrize(("event", "started_at"), [(Held("held"), NOW), (FAILED, LATER)])
def test_a_promotion_opens_the_gate_and_clears_known_failures(event, started_at):
    service = after(at_canaries(after(updating(), event)), Promoted(), now=LATER)

    assert service.update_status == running_status(started_at)
    assert service.gate == pb.RolloutGate(digest=b"d", spec_version={"index": 2})


def test_an_open_gate_resumes_nothing_and_a_rollback_passes_a_closed_one():
    for service in (after(updating(), FAILED), at_canaries(after(updating(), RollbackRequested(V1)))):
        assert after(service, Promoted()).update_status == service.update_status


def test_further_canaries_interrupt_a_hold_but_not_a_pause():
    held, more = after(updating(), Held("held")), spec(canary={"tasks": 2})

    assert held.update_status == running_status(state=pb.UPDATE_STATE_HELD, message="held")
    assert after(held, updates.Progressed()).update_status == running_status()
    assert after(held, more).update_status == running_status(first_spec_version=2)
    assert updates.stays_paused(after(held, FAILED), more)


def with_secrets(image, *ids):
    changed = spec(image)
    changed.task_template.container_spec.secrets.extend(pb.SecretReference(secret_id=id) for id in ids)
    return changed


@pytest.mark.parametrize("is_stable_known", [True, False])
def test_a_secret_that_is_rotated_during_a_hold_reaches_all_earlier_revisions(is_stable_known):
    good, rotated = with_secrets("app:1", "old", "other"), with_secrets("app:1", "new", "other")
    service = at_canaries(after(pb.Service(spec=good), with_secrets("app:2", "old", "other"), Started()))
    service.gate.stable.spec.CopyFrom(good.task_template)
    service.gate.digest = revision_digest(service.spec)
    service.gate.stable_digest = revision_digest(good) if is_stable_known else b"another"

    service = after(service, with_secrets("app:2", "new", "other"))
    service = after(service, updates.SecretsRotated(service.gate.rotated_secrets))

    assert updates.stored_templates(service) == [service.spec.task_template, *[rotated.task_template] * 3]
    assert service.gate.stable_digest == (revision_digest(rotated) if is_stable_known else b"")


def test_a_rotation_keeps_the_current_spec_and_forgets_the_digest_of_another_stable_revision():
    service = after(pb.Service(spec=with_secrets("app:1", "old")), with_secrets("app:2", "old"))
    service.gate.stable_digest = b"\xff" * 32

    rotated = after(service, updates.SecretsRotated({"old": "new"}))

    assert (rotated.spec, rotated.previous_spec) == (service.spec, with_secrets("app:1", "new"))
    assert rotated.gate.stable_digest == b""


def rolling_back():
    return after(updating(), TaskFailed("crashed", rollback=Rollback(V1)))


IN_STATE = {
    "none": lambda: after(updating(), Completed(is_verified=True), spec(replicas=2), V2),
    "completed": lambda: after(updating(), Completed(is_verified=True)),
    "updating": updating,
    "held": lambda: after(updating(), Held("held")),
    "paused": lambda: after(updating(), FAILED),
    "rollback_started": rolling_back,
    "rollback_paused": lambda: after(rolling_back(), FAILED),
    "rollback_completed": lambda: after(rolling_back(), Completed(is_verified=True)),
}
OTHER_CHANGE = "cleared cleared stays stays stays stays stays cleared"
OUTCOMES = {
    "a release": ({"image": "app:3"}, "cleared cleared cleared cleared cleared cleared cleared cleared"),
    "scaling": ({"replicas": 5}, OTHER_CHANGE),
    "metadata": ({"labels": {"a": "b"}}, OTHER_CHANGE),
    "placement": ({"placement": HERE}, OTHER_CHANGE),
    "no change": ({}, "cleared stays stays stays resumes stays resumes cleared"),
}


@pytest.mark.parametrize(("change", "outcomes"), OUTCOMES.values(), ids=OUTCOMES)
def test_a_submitted_spec_clears_keeps_or_resumes_each_update_state_as_documented(change, outcomes):
    def outcome(before):
        submitted = spec(**{"image": before.spec.task_template.container_spec.image, **change})
        service = after(before, submitted, now=LATER)
        assert service.spec == submitted
        assert service.spec_version.index == before.spec_version.index + bool(change)
        if not service.HasField("update_status"):
            return "cleared"
        return "stays" if service.update_status.state == before.update_status.state else "resumes"

    assert [outcome(build()) for build in IN_STATE.values()] == outcomes.split()


@pytest.mark.parametrize("state", IN_STATE)
def test_only_a_paused_update_or_rollback_stays_paused(state):
    service = IN_STATE[state]()
    scaled = deepcopy(service.spec)
    scaled.mode.replicated.replicas = 5

    assert updates.stays_paused(service, scaled) is state.endswith("paused")
    assert not updates.stays_paused(service, V3)


@pytest.mark.parametrize("failing", [updating, rolling_back])
@pytest.mark.parametrize(
    ("failure", "change", "resumes"),
    [
        ({"is_overdue": True}, {"no_port_check": True}, True),
        ({"is_overdue": True}, {"replicas": 5}, False),
        ({"is_overdue": True}, {"placement": HERE}, False),
        ({}, {"no_port_check": True}, False),
        ({}, {"placement": HERE}, False),
        ({"is_rejected": True}, {"no_port_check": True}, False),
        ({"is_rejected": True}, {"placement": HERE}, True),
        ({"is_rejected": True, "is_overdue": True}, {"placement": HERE, "no_port_check": True}, True),
    ],
)
def test_a_change_resumes_a_pause_only_if_it_may_fix_the_failure(failing, failure, change, resumes):
    paused = after(failing(), TaskFailed("failed", **failure))

    service = after(paused, spec(paused.spec.task_template.container_spec.image, **change))

    expected = (failing() if resumes else paused).update_status.state
    assert service.update_status.state == expected


@pytest.mark.parametrize("state", IN_STATE)
def test_a_rollback_to_an_unproven_revision_has_a_first_batch_unless_the_last_update_completed(state):
    service = after(IN_STATE[state](), RollbackRequested(V3))

    is_awaited = service.update_status.first_batch == pb.FIRST_BATCH_AWAITED
    assert service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
    assert is_awaited is (state not in ("none", "completed"))


def test_a_rollback_to_the_last_good_revision_has_no_first_batch():
    service = after(updating(), FAILED, RollbackRequested(V1))

    assert is_verified(service) and service.update_status.first_batch == pb.FIRST_BATCH_NOT_REQUIRED


@pytest.mark.parametrize("state", [state for state in IN_STATE if state not in ("held", "paused")])
def test_a_promotion_changes_only_the_status_of_a_held_or_paused_update(state):
    before = at_canaries(IN_STATE[state]())
    before.update_status.message = "at some step"

    assert after(before, Promoted(), now=LATER).update_status == before.update_status


@pytest.mark.parametrize("state", ["updating", "paused", "rollback_started", "rollback_paused"])
def test_changing_the_canaries_changes_only_the_status_of_a_held_update(state):
    before = IN_STATE[state]()
    before.update_status.message = "at some step"

    service = after(before, spec(before.spec.task_template.container_spec.image, canary={"tasks": 2}))

    assert service.update_status.state == before.update_status.state
    assert service.update_status.message == "at some step"


@pytest.mark.parametrize("event", [*get_args(updates.Event.__value__), Rollback])
def test_update_events_are_immutable(event):
    sent = event(*[None] * len(event.__match_args__))

    with pytest.raises(FrozenInstanceError):
        sent.message = "another"


def test_an_unknown_event_is_an_error():
    with pytest.raises(AssertionError):
        transition(created(), "restart", NOW)
