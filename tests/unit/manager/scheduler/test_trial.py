"""What the scheduler does on a scratch copy of the state, and which tasks find no node there."""

from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.manager.scheduler.trial import Trial, run_in_slices, try_placement
from tests.builders import GIB, NOW, a_cluster, a_global_service, a_job, a_node, a_service, a_task, make_store

NODE = a_node("a", memory=4 * GIB, id="a")
NO_ROOM = "insufficient resources"
NIGHTLY = pb.Schedule(cron="0 0 * * *")
STOP_FIRST, START_FIRST = pb.UPDATE_ORDER_STOP_FIRST, pb.UPDATE_ORDER_START_FIRST


def needs(gib):
    return {"resources": {"reservations": {"memory_bytes": gib * GIB}}}


def sized(name, replicas, gib, **spec):
    return a_service(name, replicas, id=name, task_template=needs(gib), **spec)


def with_tasks(service, count):
    return [service, *(a_task(service, slot + 1, node_id="a") for slot in range(count))]


async def without_node(services, *objects, node=NODE, **request):
    """Returns how many tasks of each service get no node and why, and checks that nothing was stored."""
    view = make_store(node, *objects).view
    before = [str(value) for value in (*view.services, *view.tasks)]
    request = pb.PreviewServicesRequest(specs=[each.spec for each in services], **request)
    found = await try_placement(view, request, NOW)
    assert [str(value) for value in (*view.services, *view.tasks)] == before
    return {name: [(each.tasks, cause(each.reason)) for each in groups] for name, groups in found.items()}


def cause(reason):
    return reason.removeprefix("no suitable node (").partition(" on 1 node")[0]


def a_trial(*objects):
    trial = Trial(NOW)
    for value in objects:
        trial.view.table_for(value).put(value)
    return trial


async def test_tasks_that_do_not_fit_beside_the_running_tasks_are_counted():
    found = await without_node([sized("web", 5, 1), sized("api", 2, 0)], *with_tasks(sized("db", 1, 1), 1))

    assert found == {"web": [(2, NO_ROOM)], "api": []}


async def test_a_removed_service_frees_its_resources_in_the_trial():
    db = with_tasks(sized("db", 1, 4), 1)

    assert await without_node([sized("web", 1, 4)], *db, removed_service_ids=["db"]) == {"web": []}


@pytest.mark.parametrize(
    "db",
    [sized("db", 1, 2), sized("db", 2, 1), sized("db", 2, 1, update_config={"order": START_FIRST})],
    ids=["fewer", "smaller", "smaller, started first"],
)
async def test_a_scaled_down_service_frees_resources_in_the_trial(db):
    found = await without_node([sized("web", 3, 1), db], *with_tasks(sized("db", 2, 2), 2))

    assert found == {"web": [(1, NO_ROOM)], "db": []}


@pytest.mark.parametrize(("gib", "expected"), [(4, []), (5, [(1, NO_ROOM)])])
async def test_an_updated_task_may_reuse_its_predecessors_reservation(gib, expected):
    assert await without_node([sized("db", 1, gib)], *with_tasks(sized("db", 1, 3), 1)) == {"db": expected}


async def test_a_task_keeps_its_reservation_if_its_successor_cannot_be_placed():
    found = await without_node([sized("db", 1, 5), sized("web", 2, 1)], *with_tasks(sized("db", 1, 3), 1))

    assert found == {"db": [(1, NO_ROOM)], "web": [(1, NO_ROOM)]}


async def test_an_abandoned_slot_needs_no_resources():
    web = sized("web", 1, 5)
    web.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE
    ended = a_task(web, 1, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN, "a")

    assert await without_node([web], web, ended) == {"web": []}


@pytest.mark.parametrize("state", [pb.TASK_STATE_NEW, pb.TASK_STATE_RUNNING])
async def test_only_scheduling_errors_are_reported_by_the_trial(state):
    web = sized("web", 1, 1)

    assert await without_node([web], web, a_task(web, 1, state, status={"err": "other"})) == {"web": []}


async def test_a_scheduled_job_gets_the_resources_that_the_services_leave_free():
    job = a_job("job", 2, schedule=NIGHTLY, task_template=needs(2))

    assert await without_node([job, sized("web", 1, 2)]) == {"job": [(1, NO_ROOM)], "web": []}


async def test_the_next_run_of_a_scheduled_job_reuses_the_resources_of_the_current_run():
    job = a_job(schedule=NIGHTLY, task_template=needs(4))

    assert await without_node([job], *with_tasks(job, 1)) == {"job": []}


async def test_a_job_that_has_not_changed_does_not_run_again():
    job = a_job(task_template=needs(5))

    assert await without_node([job], job) == {"job": []}
    assert await without_node([job]) == {"job": [(1, NO_ROOM)]}


async def test_a_new_pinned_volume_does_not_delay_the_trial_result():
    db = sized("db", 1, 5)
    db.spec.task_template.placement.pin_volumes = True
    db.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d")

    assert await without_node([db], a_cluster(feature_level=FEATURE_LEVEL)) == {"db": [(1, NO_ROOM)]}


async def test_a_network_that_is_yet_to_be_made_needs_its_driver_on_the_node():
    web = a_service(task_template={"networks": [{"target": "front"}]})
    front = pb.NetworkSpec(name="front", driver_configuration={"name": "weave"})
    node = a_node(description={"engine": {"plugins": [{"type": "Network", "name": "overlay"}]}})

    found = await without_node([web], node=node, networks=[front])

    assert found == {"web": [(1, "missing plugin")]}


async def test_a_global_service_without_an_eligible_node_reports_the_reason():
    nowhere = a_global_service("nowhere", task_template={"placement": {"constraints": ["node.hostname==b"]}})

    assert await without_node([nowhere, a_global_service(), a_service("off", 0)]) == {
        "nowhere": [(0, "scheduling constraints not satisfied")],
        "agent": [],
        "off": [],
    }


async def test_a_global_task_that_stays_on_a_paused_node_is_not_reported_as_unplaced():
    agent = a_global_service()
    paused = a_node(id="a", availability=pb.NODE_AVAILABILITY_PAUSE)

    assert await without_node([agent], agent, a_task(agent, 0, node_id="a"), node=paused) == {"agent": []}


async def test_a_service_with_more_than_ten_thousand_new_tasks_is_left_out_of_the_trial():
    assert await without_node([sized("huge", 10_001, 0), sized("web", 1, 0)]) == {"web": []}


@pytest.mark.parametrize(("replicas", "answered"), [(4, ["web", "api"]), (5, ["web"]), (6, ["api"])])
async def test_new_and_replaced_tasks_of_all_services_count_towards_the_limit(
    monkeypatch, replicas, answered
):
    monkeypatch.setattr("swarmlet.manager.scheduler.trial.TASKS_MAX", 5)

    found = await without_node(
        [sized("web", replicas, 0), sized("api", 1, 0)], *with_tasks(sized("web", 3, 1), 3)
    )

    assert list(found) == answered


def test_a_spec_becomes_the_next_revision_of_its_service_or_the_first_of_a_new_one():
    web = sized("web", 1, 1)
    web.spec_version.index = 5
    trial = a_trial(web)

    updated, new = trial.put_service(sized("web", 2, 1).spec), trial.put_service(sized("api", 1, 1).spec)

    assert (updated.id, updated.spec_version.index, new.spec_version.index) == ("web", 6, 1)
    assert list(trial.view.services) == [updated, new]


@pytest.mark.parametrize(
    ("state", "order", "desired", "takes_place_of", "old_state"),
    [
        (pb.TASK_STATE_RUNNING, STOP_FIRST, pb.TASK_STATE_READY, "old", pb.TASK_STATE_RUNNING),
        (pb.TASK_STATE_RUNNING, START_FIRST, pb.TASK_STATE_READY, "", pb.TASK_STATE_RUNNING),
        (pb.TASK_STATE_PENDING, STOP_FIRST, pb.TASK_STATE_RUNNING, "", pb.TASK_STATE_SHUTDOWN),
    ],
)
def test_a_successor_waits_only_for_a_task_that_has_a_node(state, order, desired, takes_place_of, old_state):
    web = a_service()
    old = a_task(web, 3, state, node_id="a", id="old")
    trial = a_trial(NODE, web, old)

    new = trial.view.tasks.get(trial.replace_task(web, old, order))

    assert (new.slot, new.desired_state, new.takes_place_of) == (3, desired, takes_place_of)
    assert trial.view.tasks.get("old").status.state == old_state


def test_a_task_ends_once_its_successor_has_a_node():
    web, old = with_tasks(a_service(), 1)
    trial = a_trial(NODE, web, old)
    new_id = trial.replace_task(web, old, START_FIRST)

    list(trial.schedule())

    ended = trial.view.tasks.get(old.id)
    assert trial.view.tasks.get(new_id).node_id == "a"
    assert (ended.node_id, ended.desired_state) == ("a", pb.TASK_STATE_SHUTDOWN)
    assert ended.status.state == pb.TASK_STATE_SHUTDOWN


def test_reconcile_applies_the_plan_of_each_given_or_follow_up_key_once():
    plans = {
        "first": ReconcilePlan(
            [lambda tx: tx.create(a_node(id="new"))], others=["first", "second", "second"]
        ),
        "second": ReconcilePlan(
            gradual=[None, lambda tx: tx.delete(pb.Node, "a")], others=["second", "third"]
        ),
        "third": ReconcilePlan(),
    }
    trial = a_trial(NODE)

    list(trial.reconcile(SimpleNamespace(plan=lambda view, key, now: plans.pop(key)), ["first"]))

    assert [node.id for node in trial.view.nodes] == ["new"]
    assert plans == {}


def test_a_trial_yields_to_the_event_loop_after_two_milliseconds(monkeypatch):
    times = [0.0]
    monkeypatch.setattr("asyncio.get_running_loop", lambda: SimpleNamespace(time=lambda: times[-1]))
    steps = map(times.append, [0.001, 0.002, 0.0021, 0.004, 0.0042, 5.0, 5.001])

    pauses = [times[-1] for _ in run_in_slices(steps).__await__()]

    assert pauses == [0.0021, 0.0042, 5.0]
    assert times[-1] == 5.001
