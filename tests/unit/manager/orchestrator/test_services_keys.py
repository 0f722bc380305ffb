"""Which changes make the controllers of services plan, and which services they plan then."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.jobs import JOBS
from swarmlet.manager.orchestrator.services import GLOBAL, REPLICATED
from tests.builders import (
    a_global_job,
    a_global_service,
    a_job,
    a_network,
    a_service,
    a_task,
    make_store,
)
from tests.unit.manager.plans.controllers import effects_of, effects_of_edits, keys_after_change, planned
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.task_states import (
    ASSIGNED,
    COMPLETE,
    FAILED,
    NEW,
    PENDING,
    PREPARING,
    READY,
    REJECTED,
    RUNNING,
    SHUTDOWN,
    STARTING,
)
from tests.unit.manager.plans.variants import OUTDATED, WITH_VOLUME, held_back, merged

WEB = a_service("web", id="web")
AGENT = a_global_service("agent", id="agent")
JOB = a_job("job", id="job")
CONTROLLERS = (REPLICATED, GLOBAL, JOBS)
UPDATING = {"update_status": {"state": pb.UPDATE_STATE_UPDATING}}


@pytest.mark.parametrize(
    ("task", "keys"),
    [
        (a_task(WEB, 1), [["web"], [], []]),
        (a_task(WEB, 2), [["web"], [], []]),
        (a_task(AGENT, 0), [[], ["agent"], []]),
        (a_task(JOB, 1, job_iteration={}), [[], [], ["job"]]),
        (a_task(JOB, 0, job_iteration={}), [[], [], ["job"]]),
        (pb.Task(id="standalone"), [[], [], []]),
    ],
)
def test_a_task_wakes_only_the_controller_of_its_mode(task, keys):
    assert [keys_after_change(controller, None, task) for controller in CONTROLLERS] == keys


@pytest.mark.parametrize(
    ("desired", "old", "new", "wakes"),
    [
        (READY, NEW, PENDING, False),
        (READY, PENDING, ASSIGNED, True),
        (READY, PENDING, READY, True),
        (READY, ASSIGNED, PREPARING, False),
        (READY, PREPARING, READY, True),
        (READY, READY, STARTING, True),
        (READY, READY, REJECTED, True),
        (RUNNING, PENDING, STARTING, False),
        (RUNNING, STARTING, RUNNING, True),
        (RUNNING, RUNNING, FAILED, True),
    ],
)
def test_state_changes_before_the_start_wake_the_controller_only_for_a_waiting_task(desired, old, new, wakes):
    keys = keys_after_change(REPLICATED, a_task(WEB, 1, old, desired), a_task(WEB, 1, new, desired))

    assert keys == (["web"] if wakes else [])


@pytest.mark.parametrize(
    ("change", "keys"),
    [
        ({"desired_state": SHUTDOWN}, ["web"]),
        ({"may_return": True}, ["web"]),
        ({"node_id": "a"}, ["web"]),
        ({"status": {"err": "no suitable node"}}, ["web"]),
        ({"status": {"message": "started"}}, []),
    ],
)
def test_a_task_change_wakes_its_controller_only_if_plans_depend_on_it(change, keys):
    task = a_task(WEB)

    assert keys_after_change(REPLICATED, task, merged(task, **change)) == keys


@pytest.mark.parametrize(
    ("old", "new", "wakes"),
    [
        (RUNNING, SHUTDOWN, True),
        (RUNNING, None, True),
        (STARTING, RUNNING, False),
        (PENDING, SHUTDOWN, False),
        (SHUTDOWN, None, False),
        (None, PENDING, False),
    ],
)
def test_a_task_of_any_mode_that_frees_a_volume_wakes_the_tasks_waiting_for_it(old, new, wakes):
    tasks = [state and a_task(WEB, 1, state, node_id="a", spec=WITH_VOLUME) for state in (old, new)]

    assert keys_after_change(GLOBAL, *tasks) == ([("volume", "data")] if wakes else [])


def test_a_volume_key_plans_only_the_controllers_services_with_a_waiting_task():
    store = make_store(
        a_task(WEB, 1, READY, READY, spec=WITH_VOLUME),
        a_task(a_service("db"), spec=WITH_VOLUME),
        a_task(AGENT, 0, READY, READY, spec=WITH_VOLUME),
    )

    assert planned(REPLICATED, store, ("volume", "data")).others == ["web"]


@pytest.mark.parametrize(
    ("change", "wakes"),
    [
        ({"status": {"state": pb.NODE_STATE_DOWN}}, True),
        ({"status": {"addr": "127.0.0.2"}}, True),
        ({"spec": {"labels": {"gpu": "yes"}}}, True),
        ({"description": {"hostname": "other"}}, True),
        ({"status": {"message": "hello"}}, False),
    ],
)
def test_a_node_change_wakes_controllers_only_if_placement_depends_on_it(change, wakes):
    assert keys_after_change(GLOBAL, NODES["a"], merged(NODES["a"], **change)) == (
        [("node", "a")] if wakes else []
    )


def test_among_other_object_types_only_services_wake_the_controllers():
    assert keys_after_change(REPLICATED, None, WEB) == ["web"]
    assert keys_after_change(REPLICATED, None, a_network()) == []


def test_each_controller_plans_only_the_services_of_its_modes():
    store = make_store(NODES["a"], WEB, AGENT, JOB)
    keys = ("web", "agent", "job", "removed")

    with_edits = [[key for key in keys if planned(each, store, key).edits] for each in CONTROLLERS]

    assert with_edits == [list(each.all_keys(store.view)) for each in CONTROLLERS]
    assert with_edits == [["web"], ["agent"], ["job"]]


@pytest.mark.parametrize(
    ("service", "task", "others"),
    [
        (WEB, {}, []),
        (WEB, OUTDATED, ["web"]),
        (held_back(WEB), {}, ["web"]),
        (merged(WEB, spec={"canary": {"tasks": 1}}), {}, ["web"]),
        (merged(WEB, spec={"disruption_budget": {"max_unavailable": 1}}), {}, ["web"]),
        (merged(WEB, **UPDATING), {}, ["web"]),
        (merged(WEB, **UPDATING), {"state": FAILED}, ["web"]),
        (merged(WEB, **UPDATING), {"desired": SHUTDOWN}, ["web"]),
        (merged(WEB, **UPDATING), {"state": FAILED, "desired": SHUTDOWN}, []),
        (merged(WEB, **UPDATING), {"one_off": pb.ONE_OFF_RUN}, []),
        (held_back(WEB), {"one_off": pb.ONE_OFF_PRE_START}, ["web"]),
    ],
)
def test_a_node_key_plans_a_whole_replicated_service_only_if_its_slots_depend_on_each_other(
    service, task, others
):
    store = make_store(NODES["a"], service, a_task(service, node_id="a", **task))

    assert planned(REPLICATED, store, ("node", "a")).others == others


def test_the_replicated_controller_replaces_only_the_replicas_of_a_lost_node():
    store = with_nodes(
        WEB,
        AGENT,
        JOB,
        a_task(a_service("removed"), node_id="down"),
        a_task(AGENT, 0, node_id="down"),
        a_task(JOB, node_id="down", job_iteration={}),
        a_task(WEB, 0, node_id="down", one_off=pb.ONE_OFF_RUN),
        a_task(WEB, 1, node_id="down"),
    )

    assert effects_of(REPLICATED, store, ("node", "down")) == ["create web.1", "shutdown web.1"]


@pytest.mark.parametrize(
    ("service", "task", "others", "effects"),
    [
        (AGENT, {}, [], []),
        (AGENT, {"state": FAILED}, [], ["create agent.a", "shutdown agent.a"]),
        (AGENT, {"desired": SHUTDOWN, **OUTDATED}, [], ["create agent.a"]),
        (AGENT, OUTDATED, ["agent"], []),
        (held_back(AGENT), {}, ["agent"], []),
    ],
)
def test_a_node_key_plans_a_whole_global_service_only_for_an_update(service, task, others, effects):
    store = with_nodes(WEB, a_global_job(), service, a_task(service, 0, node_id="a", **task))

    plan = planned(GLOBAL, store, ("node", "a"))

    assert (plan.others, effects_of_edits(store, plan.edits)) == (others, effects)


@pytest.mark.parametrize(("state", "others"), [(RUNNING, ["everywhere", "job"]), (COMPLETE, ["everywhere"])])
def test_a_node_key_plans_global_jobs_and_jobs_with_an_active_task_on_the_node(state, others):
    tasks = (a_task(JOB, 1, state, node_id="a"), a_task(WEB, node_id="a"))
    store = make_store(a_global_job("everywhere", id="everywhere"), JOB, WEB, *tasks)

    assert planned(JOBS, store, ("node", "a")).others == others
