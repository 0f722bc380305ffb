"""One pass of the scheduler: what starts it, what it decides, and what its edits check again."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler.scheduler import KEY, Scheduler
from swarmlet.store.watch import ObjectChange
from tests.builders import GIB, NOW, a_cluster, a_network, a_task
from tests.unit.manager.harness import now_or_never
from tests.unit.manager.plans.nodes import DOWN, DRAINED, host
from tests.unit.manager.plans.parameters import in_both_orders
from tests.unit.manager.plans.placement import PREPARED, STOPPED, cluster_store, ended, pinned, running, using
from tests.unit.manager.plans.volumes import claim, folder, moving_claim, path, volume
from tests.unit.manager.scheduling import a_waiting_task, placement_edits

PLAIN, DB, APART = using(), pinned(volume()), pinned(volume(), max_replicas=1, replicas=2)
# These need all the memory of a node.
LARGE, OTHER = using(memory=8 * GIB), using(name="other", memory=8 * GIB)
STICKY = using(volume(), memory=8 * GIB, sticky_volumes=True)
UNNAMED = [pb.UnnamedVolume(name="f" * 64, target="/db")]
UNSHARED = "has not mounted the shared file system with /nfs/db"
ALL_TAKEN = "no suitable node (each has the volume of another replica)"


def after_pass(*objects, seconds=1, level=7):
    """The tasks that waited, after a pass that runs `seconds` after they were made."""
    store = cluster_store(*objects, level=level)
    waiting = store.view.tasks.find("state", pb.TASK_STATE_PENDING)
    edits = placement_edits(Scheduler(), store, NOW + timedelta(seconds=seconds))
    now_or_never(store.batch(edits))
    tasks = [store.view.tasks.get(task.id) for task in waiting]
    # A second edit for a task would have booked room that no task gets.
    assert len(edits) == sum(task not in waiting for task in tasks)
    return tasks


def outcomes(*objects, **when):
    """For each waiting task its node, or else what it is told."""
    tasks = after_pass(*objects, **when)
    return [
        task.node_id if task.status.state == pb.TASK_STATE_ASSIGNED else task.status.err for task in tasks
    ]


def busy(name, *volumes, **fields):
    """A node that the scheduler would choose last by itself."""
    node = host(name, *volumes, **fields)
    node.description.disk.nearly_full = True
    return node


def on_n1(task_state=pb.TASK_STATE_RUNNING, **fields):
    return a_task(PLAIN, state=task_state, node_id="n1", **fields)


def restoring():
    cluster = a_cluster(feature_level=7)
    cluster.recovery.holds_tasks = True
    return cluster


def wakes(old, new):
    return list(Scheduler().keys(ObjectChange(pb.CHANGE_KIND_UPDATE, 2, old, new)))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (None, host("n1")),
        (claim("data", "n1"), None),
        (restoring(), a_cluster()),
        (a_cluster(), a_cluster(spec={"orchestration": {"pin_volumes": True}})),
        (pinned(), PLAIN),
        (using(volume()), using(volume(), pin_volumes=False)),
        (a_task(PLAIN, state=pb.TASK_STATE_NEW), a_waiting_task(PLAIN)),
        (on_n1(pb.TASK_STATE_FAILED), on_n1(pb.TASK_STATE_FAILED, unnamed_volumes=UNNAMED)),
        (on_n1(may_return=True), on_n1()),
        (on_n1(), None),
        (on_n1(), on_n1(pb.TASK_STATE_FAILED)),
        (on_n1(), on_n1(**STOPPED)),
        (on_n1(**PREPARED), on_n1()),
    ],
)
def test_a_change_that_may_let_a_task_be_placed_starts_a_pass(old, new):
    assert wakes(old, new) == [KEY]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (None, a_network()),
        (a_cluster(), a_cluster(feature_level=7)),
        (PLAIN, using(replicas=2)),
        (None, a_task(PLAIN, state=pb.TASK_STATE_NEW)),
        (a_waiting_task(PLAIN), None),
        (a_waiting_task(PLAIN), on_n1(pb.TASK_STATE_ASSIGNED)),
        (on_n1(pb.TASK_STATE_STARTING), on_n1()),
        (on_n1(unnamed_volumes=UNNAMED), on_n1(unnamed_volumes=UNNAMED)),
        (on_n1(), on_n1(may_return=True)),
        (on_n1(may_return=True), on_n1(may_return=True)),
        (on_n1(pb.TASK_STATE_FAILED), None),
    ],
)
def test_other_changes_start_no_pass(old, new):
    assert wakes(old, new) == []


def test_only_one_off_tasks_are_placed_during_a_restore():
    tasks = a_waiting_task(PLAIN), a_waiting_task(PLAIN, one_off=pb.ONE_OFF_RUN)

    held, one_off = after_pass(restoring(), host("n1"), *tasks)

    assert held.status.err.startswith('waits until "swarmlet swarm restore" has finished')
    assert (held.node_id, held.status.cause.kind) == ("", pb.TASK_CAUSE_KIND_AWAITS_RESTORE)
    assert one_off.node_id == "n1"


def test_the_last_free_resources_go_to_a_task_with_no_other_node_then_to_the_lowest_slot():
    tasks = a_waiting_task(LARGE, 2), a_waiting_task(LARGE, 1), a_waiting_task(OTHER, 0, node_id="n1")

    second, first, own = after_pass(host("n1"), busy("n2"), *tasks)

    assert (first.node_id, second.node_id) == ("n2", "")
    assert own.status.message == "scheduler confirmed task can run on preassigned node"


@pytest.mark.parametrize(("revision", "one_off"), [(2, pb.ONE_OFF_NONE), (1, pb.ONE_OFF_RUN)])
def test_each_revision_and_each_one_off_task_is_placed_by_its_own_spec(revision, one_off):
    specs = using(constraints=["node.id==n1"]), using(constraints=["node.id==n2"], revision=revision)
    tasks = [a_waiting_task(spec, one_off=one_off) for spec in specs]

    assert outcomes(host("n1"), host("n2"), *tasks) == ["n1", "n2"]


def test_each_slot_avoids_the_superseded_copy_of_its_own_templated_volume():
    service = using(volume("data-{{.Task.Slot}}", "/data"), replicas=2, pin_volumes=False)
    nodes = host("n1", superseded=["data-2"]), host("n2", superseded=["data-1"])
    tasks = a_waiting_task(service, 1), a_waiting_task(service, 2)

    assert outcomes(*nodes, service, *tasks) == ["n1", "n2"]


def test_a_slot_waits_until_the_unnamed_volume_of_its_last_task_was_considered_for_a_claim():
    service = pinned(replicas=2)
    old = ended(service, "n1", status={"container_status": {"unnamed_volumes": UNNAMED}})
    tasks = a_waiting_task(service, 1), a_waiting_task(service, 2)

    assert outcomes(host("n1"), service, old, *tasks) == ["", "n1"]


def absent(service, node_id):
    return running(service, node_id, may_return=True, node_lost_at=NOW, **STOPPED)


IS_DOWN = "waits for n1, which is down and may still run the task before it; after 30s it starts elsewhere"
IS_BACK = "waits for n1, which is back, to report on the task before it"


@pytest.mark.parametrize(
    ("node_state", "objects", "seconds", "expected"),
    [
        (pb.NODE_STATE_DOWN, [], 29.999, IS_DOWN),
        (pb.NODE_STATE_DOWN, [], 30, "n2"),
        (pb.NODE_STATE_READY, [], 60, IS_BACK),
        (pb.NODE_STATE_UNKNOWN, [], 60, IS_BACK),
        (pb.NODE_STATE_DOWN, [absent(DB, "removed")], 1, IS_DOWN),
        (pb.NODE_STATE_DOWN, [absent(PLAIN, "n1")], 1, IS_DOWN),
        (pb.NODE_STATE_DOWN, [claim("data", "n2")], 1, "n2"),
        (
            pb.NODE_STATE_DOWN,
            [moving_claim("data", "n1", "n2")],
            1,
            "waits while its volume data is moved to n2",
        ),
    ],
)
def test_a_stand_in_waits_for_a_task_with_data_that_may_still_run(node_state, objects, seconds, expected):
    service = using(volume())
    objects = [host("n1", state=node_state), host("n2"), *objects, absent(service, "n1")]

    assert outcomes(*objects, a_waiting_task(service), seconds=seconds) == [expected]


@pytest.mark.parametrize(
    ("service", "target", "objects", "expected"),
    [
        (PLAIN, busy("n2"), [], "n2"),
        (PLAIN, busy("n2", **DRAINED), [], "n1"),
        (PLAIN, busy("n3"), [], "n1"),
        (DB, busy("n2"), [], "n1"),
        (using(folder()), busy("n2"), [host("n3", "app")], "n3"),
        (DB, busy("n2"), [moving_claim("data", "n1", "n2")], "waits while its volume data is moved to n2"),
        (pinned(path("/nfs/db")), busy("n2"), [], "n1"),
    ],
)
def test_a_task_goes_to_its_rebalance_target_unless_it_does_not_fit_or_is_bound_to_data(
    service, target, objects, expected
):
    task = a_waiting_task(service, moves_to="n2")

    assert outcomes(host("n1", shares=["/nfs"]), target, service, *objects, task) == [expected]


def test_one_pass_places_all_moved_tasks_of_a_service():
    tasks = [a_waiting_task(PLAIN, slot, moves_to="n2") for slot in (1, 2)]

    assert outcomes(host("n1"), busy("n2"), *tasks) == ["n2", "n2"]


@pytest.mark.parametrize(
    ("claims", "seconds", "expected"), [([], 0.999, ""), ([], 1, "n1"), ([claim("data", "n1")], 0, "n1")]
)
def test_a_task_waits_a_second_before_it_claims_a_volume(claims, seconds, expected):
    assert outcomes(host("n1"), *claims, a_waiting_task(DB), seconds=seconds) == [expected]


def test_the_next_pass_is_due_when_a_wait_ends():
    plan = Scheduler().plan(cluster_store(a_waiting_task(DB)).view, KEY, NOW + timedelta(seconds=0.25))

    list(plan.gradual)

    assert plan.requeue == NOW + timedelta(seconds=1)


@pytest.mark.parametrize(
    ("service", "objects", "left_on"),
    [
        (using(volume()), [busy("n1"), ended(DB, "n2")], "n2"),
        (using(volume()), [busy("n1"), host("n3"), ended(DB, "n1")], ""),
        (DB, [busy("n1"), host("n3"), claim("data", "n1", released=True), ended(DB, "n2")], ""),
        (DB, [busy("n1"), host("n3"), claim("data", "n1"), ended(DB, "n2")], ""),
        (using(volume(), folder()), [busy("n1", unwritten=["app"]), host("n3"), ended(DB, "n1")], ""),
    ],
)
def test_a_task_goes_to_its_data_or_records_where_it_left_unclaimed_data(service, objects, left_on):
    (task,) = after_pass(host("n2", **DOWN), service, *objects, a_waiting_task(service))

    assert (task.node_id, task.left_volumes_on) == ("n1", left_on)


@pytest.mark.parametrize(
    ("wait_ns", "seconds", "text"),
    [(None, 299.999, "5m0s"), (None, 300, ""), (10**10, 9.999, "10s"), (10**10, 10, ""), (0, 0, "")],
)
def test_a_sticky_task_waits_for_its_node_for_its_services_current_timeout(wait_ns, seconds, text):
    service = using(volume(), sticky_volumes=True, sticky_wait_ns=wait_ns)
    objects = host("n1", **DOWN), host("n2"), service, ended(STICKY, "n1"), a_waiting_task(STICKY)
    waiting = "waits for n1, which has its volume data (the node is down); after {} it starts elsewhere"

    assert outcomes(*objects, seconds=seconds) == [
        f"{waiting.format(text)} without its data" if text else "n2"
    ]


@pytest.mark.parametrize(
    ("service", "objects"),
    [
        (STICKY, []),
        (STICKY, [host("n1"), running(OTHER, "n1")]),
        (pinned(volume(), sticky_volumes=True), [host("n1", **DOWN), claim("data", "n1", released=True)]),
    ],
    ids=["removed", "full", "released"],
)
def test_a_sticky_task_waits_only_for_a_node_that_is_unavailable(service, objects):
    assert outcomes(host("n2"), *objects, ended(service, "n1"), a_waiting_task(service)) == ["n2"]


@pytest.mark.parametrize("task_id", ["aaa", "zzz"])
@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        ([running(STICKY, "n2", **STOPPED)], ""),
        ([running(STICKY, "n2")], "n4"),
        ([running(STICKY, "n2", **STOPPED), running(OTHER, "n2")], "n4"),
        ([ended(STICKY, "n2"), running(OTHER, "n2")], "n4"),
        ([running(STICKY, "n1", **STOPPED), ended(STICKY, "n2"), running(OTHER, "n2")], "n4"),
        ([running(STICKY, "n3", **STOPPED), ended(STICKY, "n2"), running(OTHER, "n2")], "n4"),
    ],
)
def test_a_task_waits_for_room_on_its_data_node_only_if_its_own_slot_is_freeing_some(
    task_id, tasks, expected
):
    assert outcomes(host("n2"), host("n4"), *tasks, a_waiting_task(STICKY, id=task_id)) == [expected]


@pytest.mark.parametrize(
    ("service", "fields", "objects", "expected"),
    [
        (LARGE, {}, [host("n1")], ("n1", "old")),
        (LARGE, {}, [host("n1"), host("n2")], ("n2", "")),
        (LARGE, {}, [host("n1", **DRAINED)], ("", "")),
        (LARGE, {}, [], ("", "")),
        (LARGE, {"moves_from": "n1"}, [host("n1")], ("", "")),
        (LARGE, {"node_id": "n1"}, [host("n1")], ("n1", "old")),
        (STICKY, {}, [host("n1"), host("n2")], ("n1", "old")),
        (using(volume()), {}, [host("n1")], ("n1", "old")),
    ],
)
def test_a_prepared_task_takes_its_predecessors_place_if_it_fits_nowhere_else(
    service, fields, objects, expected
):
    (task,) = after_pass(
        *objects, running(service, "n1", id="old"), a_waiting_task(service, **PREPARED, **fields)
    )

    assert (task.node_id, task.takes_place_of) == expected


@in_both_orders
def test_a_task_does_not_take_its_predecessors_place_away_from_its_claim(here, there):
    objects = host(here), host(there, **DOWN), claim("data", there), running(DB, here)

    assert outcomes(*objects, a_waiting_task(DB, **PREPARED)) == [
        f"waits for {there}, which has its volume data (the node is down)"
    ]


@pytest.mark.parametrize(
    ("service", "objects", "obstacle", "inactive"),
    [
        (DB, [host("n1", **DRAINED), claim("data", "n1")], "the node is drained", "n1"),
        (DB, [host("n1", **DOWN), claim("data", "n1")], "the node is down", ""),
        (DB, [claim("data", "n1")], "the node was removed", ""),
        (STICKY, [host("n1", **DRAINED), ended(STICKY, "n1")], "the node is drained", "n1"),
        (
            pinned(volume(), path("/nfs/db")),
            [host("n1", **DRAINED), host("n2", shares=["/nfs"]), claim("data", "n1")],
            f"the node {UNSHARED}",
            "",
        ),
    ],
)
def test_a_waiting_task_names_its_data_and_a_node_that_only_has_to_be_activated(
    service, objects, obstacle, inactive
):
    (task,) = after_pass(*objects, a_waiting_task(service))

    cause = pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_DATA, data="data", inactive_node=inactive)
    assert task.status.err.startswith(f"waits for n1, which has its volume data ({obstacle}")
    assert (task.status.pending_reason, task.status.cause) == ("volume", cause)


@pytest.mark.parametrize(
    ("objects", "expected"),
    [
        ([host("n1"), busy("n2"), claim("data", "n1")], "n2"),
        ([host("n1", **DOWN), claim("data", "n1")], ALL_TAKEN),
        ([host("n1"), moving_claim("data", "n1", "n2")], ALL_TAKEN),
        (
            [host("n1"), host("n2", **DOWN), claim("data", "n1")],
            "no suitable node (1 node not available for new tasks: down)",
        ),
    ],
)
def test_a_replica_avoids_the_node_that_has_another_replicas_volume(objects, expected):
    assert outcomes(*objects, a_waiting_task(APART, 1), a_waiting_task(APART, 2))[1] == expected


def test_replicas_of_a_new_volume_wait_for_the_claim_that_the_first_one_makes():
    assert outcomes(host("n1"), host("n2"), a_waiting_task(DB, 1), a_waiting_task(DB, 2))[1] == ""


@pytest.mark.parametrize(("others", "who"), [(["n2"], "n2"), (["n2", "n3"], "every other node")])
def test_a_task_names_the_nodes_that_lack_its_shared_file_system(others, who):
    nodes = host("n1", shares=["/nfs"], **DOWN), *map(host, others)

    assert outcomes(*nodes, a_waiting_task(pinned(path("/nfs/db")))) == [
        f"no suitable node (1 node not available for new tasks: down); {who} {UNSHARED}"
    ]


def test_a_task_takes_no_room_on_its_predecessors_node_if_that_has_lost_the_shared_file_system():
    service = pinned(path("/nfs/db"), memory=4 * GIB)
    old = running(service, "n1", shared_paths=["/nfs/db"])
    tasks = a_waiting_task(service, **PREPARED), a_waiting_task(using(name="other", memory=4 * GIB))

    assert outcomes(host("n1"), old, *tasks) == [f"no suitable node; n1 {UNSHARED}", "n1"]


def test_an_assigned_task_records_its_shared_paths_and_clears_its_pending_reason():
    status = {"err": "waits", "pending_reason": "volume", "cause": {"data": "data"}}
    waiting = a_waiting_task(using(path("/nfs/db"), path()), status=status)

    (task,) = after_pass(host("n1", shares=["/nfs"]), waiting, seconds=7)

    assert task.shared_paths == ["/nfs/db"]
    assert task.status == pb.TaskStatus(
        state=pb.TASK_STATE_ASSIGNED,
        message="scheduler assigned task to node",
        timestamp=NOW + timedelta(seconds=7),
    )


@pytest.mark.parametrize(
    "status",
    [
        {"err": "insufficient resources"},
        {"err": "waits for n1"},
        {"err": "no suitable node", "pending_reason": "volume"},
        {"err": "no suitable node", "pending_reason": "no_nodes", "cause": {"data": "data"}},
    ],
)
def test_an_outdated_pending_reason_is_replaced(status):
    (task,) = after_pass(a_waiting_task(PLAIN, status=status), seconds=7)

    assert task.status == pb.TaskStatus(
        state=pb.TASK_STATE_PENDING,
        err="no suitable node",
        pending_reason="no_nodes",
        timestamp=NOW + timedelta(seconds=7),
    )


@pytest.mark.parametrize("level", [6, 7])
def test_a_pending_reason_with_a_cause_is_written_once(level):
    store = cluster_store(claim("data", "n1"), a_waiting_task(DB), level=level)
    edits = placement_edits(Scheduler(), store)

    assert [now_or_never(store.batch(edits)) for _ in range(2)] == [1, 0]
    assert placement_edits(Scheduler(), store) == []


def changes_despite(change, *objects):
    """How many changes a pass commits if `change` comes between its plan and its edits."""
    store = cluster_store(*objects)
    edits = placement_edits(Scheduler(), store, NOW + timedelta(seconds=1))
    assert edits
    now_or_never(store.update(change))
    return now_or_never(store.batch(edits))


def replace_task(**fields):
    return lambda tx: tx.update(a_task(PLAIN, id="new", **fields))


@pytest.mark.parametrize("nodes", [[], [host("n1")]], ids=["reason", "assignment"])
@pytest.mark.parametrize(
    "change",
    [
        lambda tx: tx.delete(pb.Task, "new"),
        replace_task(state=pb.TASK_STATE_NEW),
        replace_task(state=pb.TASK_STATE_ASSIGNED, node_id="n2"),
    ],
)
def test_a_task_that_is_no_longer_pending_at_commit_time_is_not_changed(nodes, change):
    assert changes_despite(change, *nodes, host("n2", **DOWN), a_waiting_task(PLAIN, id="new")) == 0


@pytest.mark.parametrize(
    "change",
    [
        replace_task(state=pb.TASK_STATE_PENDING, **STOPPED),
        lambda tx: tx.delete(pb.Node, "n1"),
        lambda tx: tx.update(host("n1", **DRAINED)),
    ],
)
def test_a_task_is_not_assigned_if_it_was_stopped_or_its_node_has_changed_since_the_plan(change):
    assert changes_despite(change, host("n1"), a_waiting_task(PLAIN, id="new")) == 0


@pytest.mark.parametrize("pin", [True, None])
@pytest.mark.parametrize("late", [claim("logs", "n1"), claim("logs", "n3"), moving_claim("logs", "n2", "n3")])
def test_a_task_is_not_assigned_against_a_claim_that_was_made_since_the_plan(pin, late):
    task = a_waiting_task(using(volume(), volume("logs"), pin_volumes=pin))

    assert changes_despite(lambda tx: tx.create(late), host("n2"), task) == 0


@pytest.mark.parametrize("claims", [[], [claim("logs", "n2", released=True)], [claim("logs", "n1")]])
def test_an_assignment_claims_each_volume_for_the_node_and_the_service(claims):
    store = cluster_store(host("n1", "data"), *claims, a_waiting_task(pinned(volume(), volume("logs"))))

    now_or_never(store.batch(placement_edits(Scheduler(), store, NOW + timedelta(seconds=1))))

    assert {
        each.spec.name: (each.spec.node_id, each.has_data, [use.service for use in each.uses])
        for each in store.view.volume_claims
    } == {"data": ("n1", True, ["db"]), "logs": ("n1", False, ["db"])}
