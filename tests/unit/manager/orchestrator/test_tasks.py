"""Queries and edits of single tasks."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.orchestrator.tasks import (
    EarlierRevision,
    NodeFit,
    is_over,
    mode_of,
    new_task,
    node_fit_of,
    slot_is_free,
    start_prepared,
    stop,
    task_of_spec,
    unchanged_service,
    was_assigned,
)
from swarmlet.rules.tasks.slot_tasks import age_order, ended_by_itself, reached_running_at
from tests.builders import (
    NOW,
    a_cluster,
    a_global_job,
    a_job,
    a_service,
    a_task,
    make_store,
)
from tests.unit.manager.harness import now_or_never
from tests.unit.manager.plans.controllers import concurrent_write, effects_of_edits
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.task_states import (
    ASSIGNED,
    COMPLETE,
    FAILED,
    NEW,
    ORPHANED,
    PENDING,
    READY,
    REJECTED,
    REMOVE,
    RUNNING,
    SHUTDOWN,
    STARTING,
)
from tests.unit.manager.plans.variants import constrained, merged

WEB = a_service("web", id="web")
LATER = NOW + timedelta(seconds=7)


def in_transaction(store, function, *args, **kwargs):
    results = []
    now_or_never(store.update(lambda tx: results.append(function(tx, *args, **kwargs))))
    return results[0]


def made(service, **options):
    return in_transaction(make_store(service), new_task, service, now=NOW, **{"slot": 1, **options})


@pytest.mark.parametrize(
    ("node_id", "fit", "fit_against_constraints"),
    [
        ("", NodeFit.FITS, NodeFit.FITS),
        ("a", NodeFit.FITS, NodeFit.LEAVING),
        ("unknown", NodeFit.FITS, NodeFit.LEAVING),
        ("disconnected", NodeFit.FITS, NodeFit.LEAVING),
        ("paused", NodeFit.FITS, NodeFit.FITS),
        ("drained", NodeFit.LEAVING, NodeFit.LEAVING),
        ("halting", NodeFit.LEAVING, NodeFit.LEAVING),
        ("down", NodeFit.LOST, NodeFit.LOST),
        ("removed", NodeFit.LOST, NodeFit.LOST),
    ],
)
def test_its_node_and_constraints_decide_whether_a_task_can_stay(node_id, fit, fit_against_constraints):
    specs = (constrained(), constrained("node.role==worker"), constrained("node.role==manager"))

    found = [node_fit_of(a_task(WEB, node_id=node_id, spec=spec), None, NODES.get) for spec in specs]

    assert found == [fit, fit, fit_against_constraints]


def test_a_stopped_orphaned_or_interrupted_task_does_not_count_as_self_terminated():
    states = (RUNNING, COMPLETE, SHUTDOWN, FAILED, REJECTED, ORPHANED)

    assert [s for s in states if ended_by_itself(a_task(WEB, 1, s))] == [COMPLETE, FAILED, REJECTED]
    assert not ended_by_itself(a_task(WEB, 1, FAILED, status={"interrupted": True}))


@pytest.mark.parametrize(
    ("state", "node_id", "expected"),
    [(PENDING, "a", False), (ASSIGNED, "a", True), (SHUTDOWN, "a", True), (SHUTDOWN, "", False)],
)
def test_a_task_was_assigned_once_a_node_had_room_for_it(state, node_id, expected):
    assert was_assigned(a_task(WEB, 0, state, node_id=node_id)) is expected


def test_a_service_without_a_mode_is_replicated():
    assert [mode_of(pb.Service()), mode_of(a_global_job())] == ["replicated", "global_job"]


@pytest.mark.parametrize(
    ("seconds_left", "expected"), [(-1, True), (0, True), (0.001, False), (70, False), (70.001, True)]
)
def test_a_wait_is_over_at_its_end_or_if_the_clock_was_set_back_by_over_a_minute(seconds_left, expected):
    assert is_over(NOW + timedelta(seconds=seconds_left), timedelta(seconds=10), NOW) is expected


def test_tasks_are_ordered_by_revision_then_run_then_creation_time():
    oldest_first = [
        pb.Task(id="e", created_at={"seconds": 1, "nanos": 1}),
        pb.Task(id="d", created_at={"seconds": 1, "nanos": 2}),
        pb.Task(id="c", created_at={"seconds": 2}),
        pb.Task(id="b", job_iteration={"index": 1}),
        pb.Task(id="a", spec_version={"index": 1}),
    ]

    assert sorted(oldest_first[2:] + oldest_first[:2], key=age_order) == oldest_first


@pytest.mark.parametrize(
    ("state", "fields", "expected"),
    [
        (STARTING, {}, None),
        (RUNNING, {}, NOW),
        (RUNNING, {"running_since": LATER}, LATER),
        (SHUTDOWN, {"running_since": LATER}, LATER),
        (SHUTDOWN, {}, None),
        (FAILED, {}, NOW),
    ],
)
def test_reached_running_at_is_when_a_task_first_ran_or_ended_by_itself(state, fields, expected):
    assert reached_running_at(a_task(WEB, 1, state, **fields)) == expected


# ---- new tasks


def test_a_new_task_is_pending_with_the_desired_state_running():
    task = made(WEB, slot=3, node_id="a")

    assert (task.name, task.status.state, task.desired_state, task.restarts) == ("web.3", PENDING, RUNNING, 0)
    assert not task.HasField("start_after")
    assert not task.HasField("job_iteration")


def test_a_new_job_task_has_its_run_and_the_desired_state_complete():
    task = made(a_global_job(), slot=0, node_id="a", run=4)

    assert (task.name, task.desired_state, task.job_iteration.index) == ("job.a", COMPLETE, 4)


def test_a_new_task_that_has_to_wait_is_only_prepared():
    delayed = made(WEB, has_to_wait=True, start_after=LATER, restarts=2)
    during_backup = made(merged(WEB, backup_status={"stopped_until": LATER}))

    assert (delayed.desired_state, during_backup.desired_state) == (READY, READY)
    assert (delayed.start_after.ToDatetime(NOW.tzinfo), delayed.restarts) == (LATER, 2)


@pytest.mark.parametrize(
    ("service", "like"),
    [
        (a_service(endpoint_spec={"ports": [{"target_port": 80}]}), None),
        (WEB, a_task(WEB, spec={"networks": [{"target": "removed"}]})),
    ],
)
def test_a_new_task_waits_for_the_allocator_while_a_port_or_network_is_missing(service, like):
    revision = like and EarlierRevision(
        pb.ServiceSpec(task_template=like.spec, endpoint_spec=like.endpoint.spec), 1
    )

    status = made(service, revision=revision).status

    assert (status.state, status.message, status.timestamp.ToDatetime(NOW.tzinfo)) == (NEW, "created", NOW)


@pytest.mark.parametrize(
    ("image", "login", "rollback_image"),
    [
        ("image:1", b"own", "image:2"),
        ("image:2", b"previous", ""),
        ("image:3", b"present", "image:2"),
        ("image:4", b"own", "image:2"),
    ],
)
def test_a_task_of_an_earlier_revision_gets_the_newest_login_for_its_image(image, login, rollback_image):
    def template(image, login):
        return pb.TaskSpec(container_spec={"image": image, "pull_auth": login})

    service = a_service(task_template=template("image:3", b"present"))
    service.previous_spec.task_template.CopyFrom(template("image:2", b"previous"))

    task = made(service, revision=EarlierRevision(pb.ServiceSpec(task_template=template(image, b"own")), 1))

    assert (task.spec, task.rollback_image) == (template(image, login), rollback_image)


@pytest.mark.parametrize(
    ("default", "own", "name", "is_default"),
    [
        ("syslog", {}, "syslog", True),
        ("syslog", {"name": "local"}, "local", False),
        ("syslog", {"options": {"max-size": "1m"}}, "", False),
        ("", {}, "", False),
    ],
)
def test_the_default_log_driver_is_for_tasks_without_log_settings(default, own, name, is_default):
    store = make_store(a_cluster(spec={"task_defaults": {"log_driver": {"name": default}}}))

    spec = task_of_spec(store.view, a_service(task_template={"log_driver": own}).spec, 1).spec

    assert (spec.log_driver.name, spec.has_default_log_driver) == (name, is_default)


# ---- edits


def stopped(task):
    store = with_nodes(a_cluster(feature_level=FEATURE_LEVEL), task)
    effects_of_edits(store, [stop(task.id, LATER)])
    return store.view.tasks.get(task.id)


@pytest.mark.parametrize("state", [NEW, PENDING])
def test_a_task_that_no_node_has_taken_ends_as_soon_as_it_is_stopped(state):
    task = stopped(a_task(WEB, 0, state, node_id="a", status={"err": "no suitable node"}))

    assert (task.status.state, task.status.err, task.may_return) == (SHUTDOWN, "", False)
    assert task.status.timestamp.ToDatetime(NOW.tzinfo) == LATER
    assert task.status.cause.kind == pb.TASK_CAUSE_KIND_NEVER_ASSIGNED
    assert not was_assigned(task)


@pytest.mark.parametrize(
    ("state", "node_id", "says_so"),
    [
        (ASSIGNED, "b", True),
        (RUNNING, "b", True),
        (FAILED, "b", False),
        (RUNNING, "a", False),
        (RUNNING, "removed", False),
    ],
)
def test_a_task_stopped_for_violating_its_constraints_records_the_reason(state, node_id, says_so):
    task = stopped(a_task(WEB, 1, state, node_id=node_id, spec=constrained("node.id==a")))

    assert (task.status.state, task.desired_state) == (state, SHUTDOWN)
    assert task.status.err == ("assigned node no longer meets constraints" if says_so else "")
    assert (task.status.cause.kind == pb.TASK_CAUSE_KIND_MISPLACED) is says_so


@pytest.mark.parametrize(("desired", "effects"), [(READY, ["shutdown web.1"]), (SHUTDOWN, []), (REMOVE, [])])
def test_stopping_never_moves_the_desired_state_backwards(desired, effects):
    task = a_task(WEB, desired=desired)

    assert effects_of_edits(make_store(task), [stop("deleted", NOW), stop(task.id, NOW)]) == effects


@pytest.mark.parametrize(
    ("task", "effects"),
    [
        (a_task(WEB, 1, READY, READY), ["running web.1"]),
        (a_task(a_job(), 1, READY, READY, job_iteration={"index": 1}), ["complete job.1"]),
        (a_task(WEB, 1, READY, SHUTDOWN), []),
        (a_task(WEB, 1, REJECTED, READY), []),
    ],
)
def test_a_prepared_task_is_started_unless_it_was_stopped_or_has_ended_since(task, effects):
    assert effects_of_edits(make_store(task), [start_prepared("deleted"), start_prepared(task.id)]) == effects


def test_a_slot_is_free_unless_a_task_is_wanted_in_it_or_is_being_created():
    store = make_store(WEB, a_task(WEB, 1), a_task(WEB, 2, desired=SHUTDOWN))

    def free_slots(tx):
        tx.create(a_task(WEB, 3))
        return [slot for slot in (1, 2, 3, 4) if slot_is_free(tx, "web", slot, "")]

    assert in_transaction(store, free_slots) == [2, 4]


@pytest.mark.parametrize(
    ("change", "holds"),
    [
        ({"budget_wait": {}}, True),
        (None, False),
        ({"spec": {"labels": {"tier": "front"}}}, False),
        ({"gate": {"step": 1}}, False),
        ({"update_status": {"state": pb.UPDATE_STATE_PAUSED}}, False),
        ({"job_status": {"job_iteration": {"index": 1}}}, False),
    ],
)
def test_a_plan_is_valid_until_the_spec_gate_or_status_of_its_service_changes(change, holds):
    store = make_store(WEB)
    concurrent_write(store, WEB, change)

    current = in_transaction(store, unchanged_service, WEB)

    assert current == (store.view.services.get("web") if holds else None)
