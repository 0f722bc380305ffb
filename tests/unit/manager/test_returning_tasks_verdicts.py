"""Whether one plan reinstates a task that may return, abandons it, or waits.

`test_returning_tasks` has whole network partitions.
"""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.stand_ins import absent_tasks, why_no_stand_in
from swarmlet.manager.returning_tasks import ReturningTasks
from swarmlet.store.watch import ObjectChange
from tests.builders import NOW, a_node
from tests.unit.manager.plans.parameters import cases
from tests.unit.manager.plans.slot_state import (
    AT_CANARIES,
    BACKUP,
    DIRECTORY,
    JOB,
    NO_RESTART,
    ON_FAILURE,
    PAUSED,
    SLOT_HOSTNAME,
    STABLE,
    UPDATING,
    VOLUME,
    SlotState,
    container,
    replicas,
    service_with,
    task,
    template,
    with_volume,
)
from tests.unit.manager.plans.times import at
from tests.unit.manager.plans.volumes import claim

OLD_REVISION = {"spec": container(image="image:0"), "spec_version": {"index": 2}}
THIS_RUN = {"job_iteration": {"index": 3}}
LAST_RUN = {"job_iteration": {"index": 2}}


def lost(state="running", name="lost", since=-10, **fields):
    """A task that may return. Unless it is on "down", its node is back."""
    status = {"err": "node down", "checked_after": at(-2)}
    return task(name, state, "shutdown", may_return=True, node_lost_at=at(since), status=status, **fields)


def stand_in(*states, on="b", **fields):
    return task("stand-in", *states, on=on, **fields)


def earlier(state="failed", **fields):
    return task("earlier", state, "shutdown", on="b", running_since=at(-900), **fields)


def decide(state, meanwhile=lambda state: None):
    plan = ReturningTasks().plan(state.view, "web", NOW)
    edits = [edit for edit in plan.gradual if edit is not None]
    meanwhile(state)
    return state.changes_by(*edits, requeue=plan.requeue)


@cases(
    ("old", "new", "keys"),
    {
        "task that may return": (lost(), lost(service_id="web"), ["web"]),
        "stand-in may start": (stand_in("ready", "ready"), stand_in("ready", service_id="web"), ["web"]),
        "stand-in runs": (stand_in("starting"), stand_in(service_id="web"), ["web"]),
        "job completes": (
            stand_in("starting", **THIS_RUN),
            stand_in("complete", service_id="web", **THIS_RUN),
            ["web"],
        ),
        "stand-in is prepared": (stand_in("preparing"), stand_in("ready"), []),
        "service": (service_with(), service_with(), ["web"]),
        "node is back": (a_node(state=pb.NODE_STATE_DOWN), a_node(id="a"), [("node", "a")]),
        "node has returned again": (
            a_node(),
            a_node(id="a", status={"returned_at": at(0)}),
            [("node", "a")],
        ),
        "node has a label": (a_node(), a_node(labels={"disk": "ssd"}), []),
        "secret": (None, pb.Secret(id="key"), []),
    },
)
def test_only_changes_that_can_affect_a_tasks_verdict_trigger_planning(old, new, keys):
    assert list(ReturningTasks().keys(ObjectChange(pb.CHANGE_KIND_UPDATE, 2, old, new))) == keys


def test_a_new_leader_and_a_node_that_returns_plan_only_services_with_tasks_that_may_return():
    state = SlotState([], [task("other", service_id="db"), lost()])

    assert list(ReturningTasks().all_keys(state.view)) == ["web"]
    assert ReturningTasks().plan(state.view, ("node", "a"), NOW).others == ["web"]


def test_the_task_of_a_removed_service_is_left_to_the_reaper():
    state = SlotState([], [lost()])
    state.view.services.remove("web")

    assert decide(state) == ""


@cases(
    ("settings", "tasks", "expected"),
    {
        "no stand-in": ([], [lost(on="down", since=-600)], ""),
        "node was removed": ([], [lost(on="removed")], "give up lost"),
        "stand-in runs, 59s": ([], [lost(on="down", since=-59), stand_in()], "wait 1s"),
        "stand-in runs, 60s": ([], [lost(on="down", since=-60), stand_in()], "give up lost"),
        "stand-in is starting": ([], [lost(on="down", since=-60), stand_in("starting")], ""),
        "stand-in has to leave": ([], [lost(on="down", since=-60), stand_in(on="drained")], ""),
        "only the task has data": ([], [lost(on="down", spec=with_volume()), stand_in()], "give up lost"),
        "only the stand-in has data": ([], [lost(on="down"), stand_in(spec=with_volume())], "give up lost"),
        "an earlier task had the data": ([VOLUME], [earlier(), lost(on="down")], ""),
        "its work is done": (
            [JOB],
            [earlier("complete", **THIS_RUN), lost(on="down", **THIS_RUN)],
            "give up lost",
        ),
        "its work has failed": ([JOB], [earlier(**THIS_RUN), lost(on="down", **THIS_RUN)], ""),
        "the last run is done": ([JOB], [earlier("complete", **LAST_RUN), lost(on="down", **THIS_RUN)], ""),
        "its run was replaced": ([JOB], [lost(on="down", **LAST_RUN)], "give up lost"),
    },
)
def test_a_task_is_abandoned_during_a_partition_only_if_it_can_never_return(settings, tasks, expected):
    assert decide(SlotState(settings, tasks)) == expected


@cases(
    ("other", "may_have_run"),
    {
        "no node": (stand_in("pending", on=""), False),
        "only prepared": (stand_in("ready", "ready"), False),
        "allowed to run": (stand_in("assigned"), True),
        "allowed to complete": (stand_in("assigned", "complete"), True),
        "stopped when prepared": (stand_in("ready", "shutdown"), False),
        "stopped when starting": (stand_in("starting", "shutdown"), True),
        "stopped when running": (stand_in("running", "shutdown"), True),
        "completed": (stand_in("complete", "shutdown"), True),
        "ended without a start": (stand_in("shutdown", "shutdown"), False),
        "ended after a start": (stand_in("shutdown", "shutdown", running_since=at(-5)), True),
        "lost its node": (stand_in("ready", "shutdown", node_lost_at=at(-5)), True),
    },
)
def test_a_task_with_data_is_abandoned_once_a_stand_in_may_have_run(other, may_have_run):
    assert decide(SlotState([VOLUME], [lost(on="down"), other])) == ("give up lost" if may_have_run else "")


@cases(
    ("settings", "tasks", "expected"),
    {
        "running": ([], [lost()], "run lost"),
        "stand-in runs": ([], [lost(), stand_in()], "run lost, remove stand-in, wait 50s"),
        "stand-in has ended": ([], [lost(), stand_in("failed", "shutdown")], "run lost, remove stand-in"),
        "stand-in is being removed": ([], [lost(), stand_in("running", "remove")], "run lost"),
        "history is kept": ([], [earlier(), lost()], "run lost"),
        "both are starting": ([], [lost("starting"), stand_in("starting")], "run lost, remove stand-in"),
        "behind its stand-in": ([], [lost("starting"), stand_in()], "give up lost, wait 50s"),
        "predecessor serves": ([], [task("earlier", on="b"), lost()], "give up lost"),
        "failed": ([], [lost("failed")], "give up lost"),
        "completed": ([], [lost("complete"), stand_in("ready", "ready")], "run lost, remove stand-in"),
        "completed, stand-in has started": ([], [lost("complete"), stand_in("starting")], "give up lost"),
        "completed, outdated": ([], [lost("complete", **OLD_REVISION)], "give up lost"),
        "drained": ([], [lost(on="drained")], "give up lost"),
        "backup": ([BACKUP], [lost()], "give up lost"),
    },
)
def test_a_task_whose_node_is_back_is_reinstated_if_it_is_still_wanted(settings, tasks, expected):
    assert decide(SlotState(settings, tasks)) == expected


ROTATED = {"last_good": {"spec": {"task_template": container(secrets=[{"secret_id": "new"}])}}}


@cases(
    ("settings", "fields", "others", "expected"),
    {
        "no update": ([], {}, [], "give up lost"),
        "job": ([JOB], THIS_RUN, [], "complete lost"),
        "updating": ([UPDATING], {}, [], "run lost"),
        "paused": ([PAUSED], {}, [], "run lost"),
        "held back": ([AT_CANARIES, STABLE], {}, [], "run lost"),
        "held back, rotated secret": ([AT_CANARIES, ROTATED], {}, [], "give up lost"),
        "new revision has started": ([UPDATING], {}, [stand_in("starting")], "give up lost"),
        "same revision has started": (
            [PAUSED],
            {},
            [stand_in("starting", **OLD_REVISION)],
            "run lost, remove stand-in",
        ),
    },
)
def test_an_outdated_task_returns_only_while_its_update_has_not_reached_its_slot(
    settings, fields, others, expected
):
    assert decide(SlotState(settings, [lost(**OLD_REVISION, **fields), *others])) == expected


@cases(
    ("claim", "expected"),
    {
        "here": (claim("data", "a", has_data=True), "run lost"),
        "elsewhere": (claim("data", "b", has_data=True), "give up lost"),
        "moving": (
            claim("data", "a", has_data=True, move={"state": pb.VOLUME_MOVE_STATE_STOPPING}),
            "give up lost",
        ),
    },
)
def test_a_task_returns_only_to_a_volume_that_is_still_claimed_on_its_node(claim, expected):
    state = SlotState([VOLUME], [lost()])
    state.view.volume_claims.put(claim)

    assert decide(state) == expected


@cases(
    ("other", "expected"),
    {
        "lower slot": (task("other", slot=1), "give up lost"),
        "higher slot": (task("other", slot=3), "give up lost"),
        "its own stand-in": (task("other", "ready", "ready", slot=2), "run lost, remove other"),
        "stopping": (task("other", desired="shutdown", slot=1), "run lost"),
        "prepared": (task("other", "ready", "ready", slot=1), "give up lost"),
        "waits for a place": (task("other", "ready", "ready", slot=1, takes_place_of="old"), "run lost"),
        "has taken a place": (task("other", slot=1, takes_place_of="old"), "give up lost"),
        "younger, may return too": (lost(name="other", slot=1), "run lost, give up other"),
    },
)
def test_a_task_returns_only_if_its_node_still_has_the_resources_for_it(other, expected):
    assert decide(SlotState([template(placement={"max_replicas": 1})], [lost(slot=2), other])) == expected


@cases(
    ("status", "expected"),
    {
        "report on this return": ({"returned_at": at(-2)}, "run lost"),
        "report on an earlier return": ({"returned_at": at(-1)}, ""),
        "the clock was set back": ({"returned_at": at(-3)}, ""),
    },
)
def test_a_task_returns_only_once_its_node_has_reported_on_it(status, expected):
    state = SlotState([], [lost()])
    state.change(state.view.nodes, "a", status=status)

    assert decide(state) == expected


def test_a_reinstated_task_loses_its_error_and_its_lost_node_marks():
    state = SlotState([], [lost()])

    decide(state)

    assert not (
        state["lost"].may_return or state["lost"].HasField("node_lost_at") or state["lost"].status.err
    )


def delete_lost(state):
    state.view.tasks.remove("lost")


def remove_task(state):
    state.add(task("lost", desired="remove"))


def scale(state):
    state.change(state.view.services, "web", **replicas(2))


def start_stand_in(state):
    state.add(stand_in("starting"))


@pytest.mark.parametrize(
    ("node", "meanwhile"),
    [
        ("a", delete_lost),
        ("a", remove_task),
        ("a", scale),
        ("a", start_stand_in),
        ("drained", delete_lost),
        ("drained", remove_task),
    ],
)
def test_a_verdict_is_dropped_if_its_inputs_have_changed_since_the_plan(node, meanwhile):
    assert decide(SlotState([VOLUME], [lost(on=node)]), meanwhile) == ""


@cases(
    ("task_state", "status", "error"),
    {
        "silent node": ("running", {"silent_since": at(-13)}, "node was silent for over 13s"),
        "no known silence": ("running", {}, "node down"),
        "ended by itself": ("failed", {"silent_since": at(-13)}, "node down"),
    },
)
def test_an_abandoned_task_records_how_long_its_node_missed_heartbeats(task_state, status, error):
    state = SlotState([], [lost(task_state, on="drained")])
    state.change(state.view.nodes, "drained", status=status)

    assert decide(state) == "give up lost"
    assert state["lost"].status.err == error


def test_the_absent_tasks_of_a_stand_in_are_those_of_its_slot_that_may_return():
    state = SlotState([], [earlier(), lost(), lost(name="other", slot=2), stand_in()])

    assert absent_tasks(state.view, state["stand-in"]) == [state["lost"]]


def unpinned(**placement):
    return template(placement={"pin_volumes": False, **placement})


IMAGE_VOLUME = {"status": {"container_status": {"unnamed_volumes": [{"name": "f00d", "target": "/data"}]}}}


@cases(
    ("settings", "fields", "expected"),
    {
        "stateless": ([], {}, True),
        "job": ([JOB], THIS_RUN, False),
        "name": ([SLOT_HOSTNAME], {}, False),
        "volume": ([VOLUME], {}, False),
        "directory": ([DIRECTORY], {}, False),
        "volume of the image": ([], IMAGE_VOLUME, False),
        "pinning off": ([VOLUME, unpinned()], {}, True),
        "pinning off, single writer": ([VOLUME, unpinned(single_writer=True)], {}, False),
        "pinning off, sticky": ([VOLUME, unpinned(sticky_volumes=True)], {}, False),
    },
)
def test_a_task_may_run_twice_unless_it_belongs_to_a_job_or_has_an_identity_or_data(
    settings, fields, expected
):
    state = SlotState(settings, [task("one", **fields)])

    assert (not why_no_stand_in(state.view, state["one"])) is expected


AWAITED, NOT_AWAITED, NO_FILE = {"key": "web", "must_complete": True}, {"key": "web"}, {}


@cases(
    ("settings", "deployments", "expected"),
    {
        "awaited": ([ON_FAILURE], [AWAITED], False),
        "awaited, not restarted": ([NO_RESTART], [AWAITED], False),
        "always restarted": ([], [AWAITED], True),
        "never deployed": ([ON_FAILURE], [], True),
        "no longer awaited": ([ON_FAILURE], [AWAITED, NOT_AWAITED], True),
        "updated by hand since": ([ON_FAILURE], [AWAITED, NO_FILE], False),
    },
)
def test_a_task_may_not_run_twice_if_the_last_deployment_awaits_its_completion(
    settings, deployments, expected
):
    state = SlotState(settings, [task("one")])
    for deployment in deployments:
        state.view.history.add_revision(pb.ServiceRevision(service_id="web", deployment=deployment))

    assert (not why_no_stand_in(state.view, state["one"])) is expected
