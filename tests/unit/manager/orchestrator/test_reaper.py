"""The task reaper: history limits, orphaned tasks, and the deletion of removed tasks."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.taskstate import BACKUP_SERVICE
from swarmlet.manager.orchestrator.reaper import Reaper
from swarmlet.store.store import Transaction
from swarmlet.store.tables import slot_key
from tests.builders import (
    NOW,
    a_cluster,
    a_job,
    a_node,
    a_service,
    a_task,
    make_store,
)
from tests.unit.manager.harness import Cluster
from tests.unit.manager.plans.controllers import (
    concurrent_write,
    effects_of,
    effects_of_edits,
    keys_after_change,
    planned,
)
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.task_states import (
    ASSIGNED,
    COMPLETE,
    FAILED,
    NEW,
    ORPHANED,
    PENDING,
    REMOVE,
    RUNNING,
    SHUTDOWN,
    STARTING,
)
from tests.unit.manager.plans.variants import merged
from tests.unit.manager.rollouts import SECOND


def set_history(cluster: Cluster, limit: int) -> None:
    def change(tx: object) -> None:
        changed = pb.Cluster()
        changed.CopyFrom(cluster.view.cluster())
        changed.spec.orchestration.task_history_retention_limit = limit
        tx.update(changed)  # type: ignore[attr-defined]

    cluster.commit(change)


def a_crashing_service(**policy: int) -> pb.Service:
    service = a_service("web", task_template=pb.TaskSpec(restart_policy=pb.RestartPolicy(**policy)))  # type: ignore[arg-type]
    service.spec.task_template.container_spec.image = "flaky"
    return service


def test_the_five_newest_ended_tasks_of_a_slot_are_kept() -> None:
    with Cluster(a_node(), a_crashing_service()) as cluster:
        cluster.run(600)

        tasks = cluster.tasks()
        assert len(tasks) == 6
        made = [t.created_at.ToNanoseconds() for t in tasks]
        assert max(made) - min(made) < 200 * SECOND


@pytest.mark.integration
@pytest.mark.parametrize("limit", [1, 3])
def test_the_clusters_task_history_limit_is_enforced(limit: int) -> None:
    with Cluster(a_node(), a_crashing_service()) as cluster:
        cluster.run(600)

        set_history(cluster, limit)
        cluster.run(100)

        assert len(cluster.tasks()) == limit + 1


def test_planning_for_a_new_history_limit_yields_between_slots() -> None:
    service = a_service()
    store = make_store(service, *(a_task(service, slot) for slot in (1, 2, 3)))

    steps = Reaper().plan(store.view, ("service", ""), NOW).gradual

    assert list(steps) == [None] * 3


def test_a_negative_history_limit_keeps_all_tasks() -> None:
    with Cluster(a_node(), a_crashing_service()) as cluster:
        set_history(cluster, -1)
        cluster.run(600)

        assert len(cluster.tasks()) > 20


def test_tasks_that_count_as_restart_attempts_are_kept_beyond_the_history_limit() -> None:
    with Cluster(a_node(), a_crashing_service(max_attempts=9, delay_ns=0)) as cluster:
        set_history(cluster, 1)
        cluster.run(600)

        assert len(cluster.tasks()) == 10
        assert cluster.wanted() == []


def test_a_task_to_be_removed_stays_until_it_has_stopped() -> None:
    service = a_service("web", replicas=0)
    node = a_node()
    task = a_task(service, node_id=node.id, desired=pb.TASK_STATE_REMOVE)
    with Cluster(node, service, task) as cluster:
        cluster.settle()
        assert len(cluster.tasks()) == 1

        cluster.run(1)

        set_history(cluster, 0)
        cluster.settle()
        assert cluster.tasks() == []


def test_orphaned_tasks_of_a_removed_service_are_deleted() -> None:
    service = a_service("gone")
    tasks = [
        a_task(service, 1, pb.TASK_STATE_ORPHANED),
        a_task(service, 2, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN),
        a_task(service, 3, pb.TASK_STATE_NEW),
    ]
    with Cluster(*tasks) as cluster:
        cluster.run(1)

        assert len(cluster.view.tasks) == 0


def test_a_task_of_a_removed_service_on_a_removed_node_is_deleted() -> None:
    task = a_task(a_service("gone"), node_id="gone")
    with Cluster(task) as cluster:
        cluster.run(1)

        assert len(cluster.view.tasks) == 0


def test_task_history_shrinks_to_the_limit_when_an_update_ends() -> None:
    service = a_service("web", replicas=3)
    with Cluster(a_node(), service) as cluster:
        set_history(cluster, 0)
        cluster.run(10)

        cluster.update_service(image="image:2")
        cluster.run(60)

        assert cluster.service().update_status.state == pb.UPDATE_STATE_COMPLETED
        assert len(cluster.tasks()) == 3
        assert cluster.now > NOW


async def test_a_task_that_is_given_to_a_node_while_its_service_is_removed_is_removed_too() -> None:
    node, service = a_node(), a_service()
    task = a_task(service, state=pb.TASK_STATE_PENDING)
    store = make_store(node, task)
    plan = Reaper().plan(store.view, slot_key(task), NOW)

    def assign(tx: Transaction) -> None:
        assigned = pb.Task()
        assigned.CopyFrom(tx.get(pb.Task, task.id) or task)
        assigned.node_id = node.id
        assigned.status.state = pb.TASK_STATE_ASSIGNED
        tx.update(assigned)

    await store.update(assign)
    await store.batch(plan.edits)

    (left,) = store.view.tasks
    assert left.desired_state == pb.TASK_STATE_REMOVE


# ---- what wakes the reaper

WEB = a_service("web", id="web")
SLOT = ("web", 1, "")
TASK = a_task(WEB, node_id="a")
MAY_RETURN = merged(TASK, desired_state=SHUTDOWN, may_return=True)
NODE = NODES["a"]
DOWN = merged(NODE, status={"state": pb.NODE_STATE_DOWN})
UPDATING, HELD, UPDATED = (
    merged(WEB, update_status={"state": state})
    for state in (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_HELD, pb.UPDATE_STATE_COMPLETED)
)


def keeping(limit):
    return a_cluster(spec={"orchestration": {"task_history_retention_limit": limit}})


@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        (None, TASK, [SLOT]),
        (TASK, TASK, []),
        (TASK, merged(TASK, status={"state": FAILED}), [SLOT]),
        (TASK, merged(TASK, desired_state=REMOVE), [SLOT]),
        (merged(TASK, desired_state=REMOVE), None, []),
        (TASK, MAY_RETURN, []),
        (MAY_RETURN, MAY_RETURN, []),
        (MAY_RETURN, merged(TASK, desired_state=SHUTDOWN), [("node", "a")]),
        (None, WEB, []),
        (WEB, None, [("service", "web")]),
        (UPDATING, UPDATED, [("service", "web")]),
        (UPDATING, HELD, []),
        (UPDATED, UPDATED, []),
        (NODE, DOWN, [("node", "a")]),
        (DOWN, NODE, [("node", "a")]),
        (NODE, None, [("node", "a")]),
        (NODES["unknown"], NODES["disconnected"], []),
        (keeping(5), keeping(1), [("service", "")]),
        (keeping(5), keeping(5), []),
    ],
)
def test_the_reaper_wakes_when_retention_shrinks_or_a_node_goes_down_or_returns(old, new, keys):
    assert keys_after_change(Reaper(), old, new) == keys


def test_a_new_leader_checks_every_slot_and_every_lost_node_with_tasks():
    store = with_nodes(*(a_task(WEB, node_id=node_id) for node_id in ("a", "down", "removed")))

    assert list(Reaper().all_keys(store.view)) == [SLOT, ("node", "down"), ("node", "removed")]


@pytest.mark.parametrize(
    ("service_id", "effects"), [("web", ["delete web.1"]), ("", ["delete db.1", "delete web.1"])]
)
def test_the_slots_of_one_service_or_of_all_are_planned(service_id, effects):
    store = make_store(a_task(WEB, 1, FAILED), a_task(a_service("db"), 1, FAILED))

    assert effects_of(Reaper(), store, ("service", service_id)) == effects
    assert planned(Reaper(), store, SLOT).edits == []


# ---- lost nodes

DAY = timedelta(hours=24)
REPORTED = {"err": "unhealthy", "message": "started", "endpoint_addresses": [{}]}


@pytest.mark.parametrize(
    ("down_for", "state", "requeue"),
    [(DAY - timedelta(seconds=1), RUNNING, NOW + DAY), (DAY, ORPHANED, None), (2 * DAY, ORPHANED, None)],
)
def test_tasks_are_abandoned_once_their_node_has_been_down_for_a_day(down_for, state, requeue):
    reaper, store = Reaper(), make_store(DOWN, TASK)
    planned(reaper, store, ("node", "a"))

    plan = planned(reaper, store, ("node", "a"), NOW + down_for)
    effects_of_edits(store, plan.edits)

    assert (store.view.tasks.get(TASK.id).status.state, plan.requeue) == (state, requeue)


def test_a_node_that_reconnects_restarts_the_one_day_timeout_for_its_tasks():
    reaper = Reaper()
    planned(reaper, make_store(DOWN, TASK), ("node", "a"))

    back = planned(reaper, make_store(NODE, TASK), ("node", "a"))
    down_again = planned(reaper, make_store(DOWN, TASK), ("node", "a"), NOW + DAY)

    assert (back.edits, back.requeue) == ([], None)
    assert (down_again.edits, down_again.requeue) == ([], NOW + 2 * DAY)


def after_a_day(store):
    reaper = Reaper()
    planned(reaper, store, ("node", "a"))
    return planned(reaper, store, ("node", "a"), NOW + DAY).edits


@pytest.mark.parametrize(
    ("nodes", "err", "message"),
    [([DOWN], "unhealthy", "started"), ([], "", "Task belonged to a node that has been deleted")],
)
def test_an_orphan_loses_its_addresses_and_says_if_its_node_was_removed(nodes, err, message):
    store = make_store(*nodes, merged(TASK, status=REPORTED))

    effects_of_edits(store, after_a_day(store))

    status = pb.TaskStatus(state=ORPHANED, err=err, message=message, timestamp=NOW + DAY)
    assert store.view.tasks.get(TASK.id).status == status


@pytest.mark.parametrize(("nodes", "state"), [([DOWN], RUNNING), ([], ORPHANED)])
def test_a_database_on_a_file_server_is_abandoned_only_with_its_node(nodes, state):
    task = merged(TASK, shared_paths=["/mnt/db"])
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_BIND, source="/mnt/db", target="/data/db")
    store = make_store(*nodes, task)

    effects_of_edits(store, after_a_day(store))

    assert store.view.tasks.get(task.id).status.state == state


@pytest.mark.parametrize(("nodes", "state"), [([DOWN], RUNNING), ([], ORPHANED)])
def test_a_task_that_may_return_is_orphaned_only_when_its_node_is_removed(nodes, state):
    store = make_store(*nodes, MAY_RETURN)

    effects_of_edits(store, after_a_day(store))

    assert store.view.tasks.get(TASK.id).status.state == state


@pytest.mark.parametrize(
    ("value", "change"),
    [
        (TASK, None),
        (TASK, {"status": {"state": COMPLETE}}),
        (DOWN, {"status": {"state": pb.NODE_STATE_READY}}),
    ],
)
def test_a_task_is_not_abandoned_if_it_has_ended_or_its_node_is_back_since_the_plan(value, change):
    store = make_store(DOWN, TASK)
    edits = after_a_day(store)

    concurrent_write(store, value, change)

    assert edits
    assert effects_of_edits(store, edits) == []


# ---- removal and history


@pytest.mark.parametrize(
    ("state", "desired", "of_service", "of_removed_service"),
    [
        (NEW, REMOVE, ["delete"], ["delete"]),
        (PENDING, REMOVE, ["delete"], ["delete"]),
        (ASSIGNED, REMOVE, [], []),
        (RUNNING, REMOVE, [], []),
        (SHUTDOWN, REMOVE, ["delete"], ["delete"]),
        (PENDING, RUNNING, [], ["delete"]),
        (RUNNING, RUNNING, [], ["remove"]),
        (RUNNING, SHUTDOWN, [], ["remove"]),
        (FAILED, SHUTDOWN, [], ["delete"]),
    ],
)
def test_a_task_marked_for_removal_is_deleted_once_no_node_runs_it(
    state, desired, of_service, of_removed_service
):
    for service_id, verbs in (
        ("web", of_service),
        (BACKUP_SERVICE, of_service),
        ("gone", of_removed_service),
    ):
        task = a_task(WEB, 1, state, desired, service_id=service_id)
        store = make_store(WEB, task)

        edits = planned(Reaper(), store, slot_key(task)).edits

        assert len(edits) == len(verbs)
        assert effects_of_edits(store, edits) == [f"{verb} web.1" for verb in verbs]


@pytest.mark.parametrize(
    ("services", "state", "change"),
    [
        ([], PENDING, None),
        ([], PENDING, {"status": {"state": ASSIGNED}}),
        ([WEB], PENDING, None),
        ([WEB], PENDING, {"status": {"state": ASSIGNED}}),
        ([WEB], FAILED, {"desired_state": RUNNING}),
    ],
)
def test_a_task_is_not_deleted_if_it_was_removed_assigned_or_desired_since_the_plan(services, state, change):
    task = a_task(WEB, 1, state, REMOVE)
    store = make_store(*services, task)
    edits = planned(Reaper(), store, SLOT).edits

    concurrent_write(store, task, change)

    assert edits
    assert effects_of_edits(store, edits) == []


def history_left(service, clusters, ends, newest=None):
    """Which of a slot's tasks that ended so are kept, counted from 1, when a newest one has these fields."""
    ended = [a_task(service, 1, state, SHUTDOWN) for state in ends]
    store = make_store(service, *clusters, a_task(service, **newest or {}), *reversed(ended))
    effects_of(Reaper(), store, SLOT)
    return [number for number, task in enumerate(ended, 1) if store.view.tasks.get(task.id)]


@pytest.mark.parametrize(
    ("clusters", "ended", "left"),
    [
        ([], 6, [2, 3, 4, 5, 6]),
        ([a_cluster()], 6, [2, 3, 4, 5, 6]),
        ([keeping(2)], 7, [6, 7]),
        ([keeping(1)], 4, [4]),
        ([keeping(3)], 2, [1, 2]),
        ([keeping(0)], 1, []),
        ([keeping(-1)], 3, [1, 2, 3]),
    ],
)
def test_the_newest_tasks_that_ended_are_kept_up_to_the_limit(clusters, ended, left):
    assert history_left(WEB, clusters, [FAILED] * ended) == left


@pytest.mark.parametrize(("limit", "left"), [(0, [3]), (2, [2, 3]), (-1, [1, 2, 3])])
@pytest.mark.parametrize(
    ("service", "newest"),
    [(UPDATING, {}), (WEB, {"state": STARTING}), (WEB, {"state": FAILED}), (WEB, {"desired": SHUTDOWN})],
)
def test_at_least_one_ended_task_is_kept_until_another_runs_and_no_update_is_active(
    service, newest, limit, left
):
    assert history_left(service, [keeping(limit)], [FAILED] * 3, newest) == left


@pytest.mark.parametrize(("attempts", "left"), [(0, [7]), (1, [4, 5, 7]), (2, [3, 4, 5, 7])])
def test_tasks_that_were_stopped_do_not_push_counted_attempts_out_of_the_history(attempts, left):
    service = merged(WEB, spec={"task_template": {"restart_policy": {"max_attempts": attempts}}})

    assert history_left(service, [keeping(1)], [FAILED] * 5 + [SHUTDOWN] * 2) == left


@pytest.mark.parametrize(
    ("newest", "is_history"),
    [
        ({"state": FAILED, "desired": SHUTDOWN, "job_iteration": {"index": 1}}, True),
        ({"state": COMPLETE, "desired": COMPLETE, "job_iteration": {"index": 0}}, True),
        ({"state": COMPLETE, "desired": COMPLETE, "job_iteration": {"index": 1}}, False),
        ({"state": FAILED, "desired": COMPLETE}, False),
        ({"state": FAILED, "desired": REMOVE}, False),
        ({"state": FAILED, "desired": SHUTDOWN, "may_return": True}, False),
        ({"state": RUNNING, "desired": SHUTDOWN}, False),
    ],
)
def test_only_an_ended_task_that_is_no_longer_needed_counts_as_history(newest, is_history):
    job = merged(a_job(id="web"), job_status={"job_iteration": {"index": 1}})

    assert history_left(job, [keeping(1)], [SHUTDOWN], newest) == ([] if is_history else [1])


def test_a_job_keeps_its_first_failure_beyond_the_history_limit():
    assert history_left(a_job(id="web"), [keeping(2)], [FAILED] * 6) == [1, 5, 6]
