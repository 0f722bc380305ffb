"""Which earlier task a task replaces, and where its slot has left data."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler.predecessors import (
    has_to_stop_first,
    predecessor_of,
    previous_node,
    seeks_another_node,
)
from tests.builders import a_task
from tests.unit.manager.plans.nodes import DRAINED, host
from tests.unit.manager.plans.placement import PREPARED, STOPPED, cluster_store, ended, running, using
from tests.unit.manager.plans.volumes import folder, path, volume
from tests.unit.manager.scheduling import a_waiting_task

PLAIN, DB, STICKY = using(), using(volume()), using(volume(), sticky_volumes=True)
WITH_DEVICE = using()
WITH_DEVICE.spec.task_template.container_spec.privileges.devices.add(path_on_host="/dev/ttyUSB0")
IN_PLACE = {"takes_place_of": "old"}
FAILED = {"state": pb.TASK_STATE_FAILED}

# Ids are random, so they say nothing about which task is the older one.
with_any_id = pytest.mark.parametrize("task_id", ["aaa", "zzz"])


@with_any_id
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({}, PREPARED, "old"),
        ({}, {}, None),
        ({}, {"desired": pb.TASK_STATE_NEW}, None),
        ({"slot": 2}, PREPARED, None),
        (STOPPED, PREPARED, None),
        (FAILED, PREPARED, None),
        (FAILED, PREPARED | {"node_id": "n1", "state": pb.TASK_STATE_READY}, None),
        (STOPPED, PREPARED | IN_PLACE, "old"),
        (FAILED, PREPARED | IN_PLACE, None),
        ({}, PREPARED | {"takes_place_of": "deleted"}, None),
    ],
)
def test_a_prepared_tasks_predecessor_is_the_task_of_its_slot_that_still_occupies_a_node(
    task_id, old, new, expected
):
    task = a_task(PLAIN, id=task_id, **{"state": pb.TASK_STATE_PENDING, **new})

    found = predecessor_of(cluster_store(running(PLAIN, "n1", id="old", **old), task).view, task)

    assert (found and found.id) == expected


@pytest.mark.parametrize(
    ("service", "new", "expected"),
    [(PLAIN, {}, False), (DB, IN_PLACE, False), (DB, {}, True), (PLAIN, {"moves_from": "n1"}, True)],
)
def test_a_task_seeks_another_node_if_it_is_moved_or_starts_first_with_a_volume(service, new, expected):
    assert seeks_another_node(a_waiting_task(service, **PREPARED, **new)) is expected


@pytest.mark.parametrize(
    ("service", "new", "node_id", "expected"),
    [
        (PLAIN, PREPARED, "n1", ""),
        (PLAIN, PREPARED | IN_PLACE, "n2", "old"),
        (DB, PREPARED | IN_PLACE, "n2", "old"),
        (DB, PREPARED, "n1", "old"),
        (DB, PREPARED, "n2", ""),
        (DB, {}, "n1", ""),
        (WITH_DEVICE, PREPARED, "n1", "old"),
        (using(folder()), PREPARED, "n1", "old"),
        (using(folder()), PREPARED, "n2", ""),
    ],
)
def test_a_predecessor_stops_first_if_both_would_use_the_same_data_or_device(service, new, node_id, expected):
    task = a_waiting_task(service, **new)
    view = cluster_store(host("n1", "app"), service, running(service, "n1", id="old"), task).view

    assert has_to_stop_first(view, task, node_id) == expected


@pytest.mark.parametrize(
    ("service", "fields", "expected"),
    [
        (DB, {}, "n1"),
        (using(path()), {}, "n1"),
        (using(volume(read_only=True)), {}, ""),
        (using(volume(), pin_volumes=False), {}, ""),
        (DB, {"job_iteration": pb.Version(index=1)}, ""),
        (using(volume(read_only=True), sticky_volumes=True), {}, "n1"),
        (using(path(), sticky_volumes=True), {}, "n1"),
        (using(folder(), sticky_volumes=True), {}, ""),
        (using(sticky_volumes=True), {}, ""),
        (STICKY, {"one_off": pb.ONE_OFF_PRE_START}, ""),
        (STICKY, {"slot": 0}, ""),
    ],
)
def test_only_a_replica_with_data_returns_to_the_node_of_its_slot(service, fields, expected):
    task = a_waiting_task(service, **fields)
    view = cluster_store(service, ended(service, "n1", **fields), task).view

    assert previous_node(view, task) == expected


@with_any_id
@pytest.mark.parametrize(
    ("service", "earlier", "expected"),
    [
        (DB, [ended(DB, "n1"), ended(DB, "n2"), a_task(DB, node_id="n3", **FAILED)], "n2"),
        (DB, [ended(DB, "n1"), ended(using(volume("logs")), "n2")], "n1"),
        (DB, [a_task(DB, node_id="n3", **FAILED)], ""),
        (STICKY, [ended(DB, "n1"), ended(DB, "n2"), a_task(DB, node_id="n3", **FAILED)], "n2"),
        (STICKY, [a_task(DB, node_id="n3", **FAILED), a_task(DB, **FAILED)], "n3"),
        (STICKY, [], ""),
    ],
)
def test_the_data_is_where_the_slot_last_ran_with_it(task_id, service, earlier, expected):
    task = a_waiting_task(service, id=task_id, node_id="own")

    assert previous_node(cluster_store(service, *earlier, task).view, task) == expected


@pytest.mark.parametrize(("fields", "expected"), [({}, ""), (IN_PLACE, "n1")])
def test_a_task_that_starts_first_does_not_follow_a_volume_that_is_still_written_to(fields, expected):
    task = a_waiting_task(DB, **PREPARED, **fields)

    assert previous_node(cluster_store(DB, running(DB, "n1", id="old"), task).view, task) == expected


@pytest.mark.parametrize(
    ("objects", "slot", "expected"),
    [
        ([DB], 1, "n1"),
        ([DB, host("n2", superseded=["data"])], 1, "n1"),
        ([DB, host("n2", "data")], 1, ""),
        ([DB], 2, ""),
        ([using(volume(), replicas=0)], 1, ""),
        ([using(volume(), replicas=2)], 1, ""),
        ([using(volume(), replicas=2)], 2, ""),
        ([], 1, ""),
    ],
)
def test_the_first_task_of_a_single_replica_goes_to_the_only_node_with_its_volume(objects, slot, expected):
    task = a_waiting_task(DB, slot)

    assert previous_node(cluster_store(host("n1", "data"), *objects, task).view, task) == expected


def test_one_of_several_replicas_goes_to_the_node_with_the_volume_that_is_named_after_its_slot():
    service = using(volume("data-{{.Task.Slot}}"), replicas=2)
    task = a_waiting_task(service, 2)

    assert (
        previous_node(cluster_store(host("n1", "data-1"), host("n2", "data-2"), service, task).view, task)
        == "n2"
    )


def step(node_id="n1", revision=5, **fields):
    usual = {"slot": 2, "state": pb.TASK_STATE_COMPLETE, "one_off": pb.ONE_OFF_PRE_START}
    return a_task(using(volume(), revision=revision), node_id=node_id, **usual | fields)


def ran(revision):
    return ended(using(volume(), revision=revision), "n2", 2)


@pytest.mark.parametrize(("task_id", "is_sticky"), [("aaa", False), ("zzz", False), ("aaa", True)])
@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([step()], "n1"),
        ([step(revision=4)], "n1"),
        ([step(revision=6)], ""),
        ([step("n2"), step(revision=4)], "n2"),
        ([step(one_off=pb.ONE_OFF_RUN)], ""),
        ([step(state=pb.TASK_STATE_RUNNING)], ""),
        ([step(**FAILED)], ""),
        ([step(slot=1)], ""),
        ([step(slot=3)], ""),
        ([step("drained")], ""),
        ([step("removed")], ""),
    ],
)
def test_a_task_goes_where_pre_start_has_completed_for_its_slot(task_id, is_sticky, earlier, expected):
    task = a_waiting_task(using(volume(), revision=5, sticky_volumes=is_sticky), 2, id=task_id)
    view = cluster_store(host("n1"), host("n2"), host("drained", **DRAINED), *earlier, task).view

    assert previous_node(view, task) == expected


@with_any_id
@pytest.mark.parametrize(("revision", "expected"), [(3, "n1"), (4, "n2"), (5, "n2")])
def test_only_the_first_task_after_pre_start_follows_it(task_id, revision, expected):
    task = a_waiting_task(using(volume(), revision=5), 2, id=task_id)
    view = cluster_store(host("n1"), host("n2"), step(revision=4), ran(revision), task).view

    assert previous_node(view, task) == expected


def test_a_single_replica_goes_to_the_node_that_may_not_have_reported_its_volume():
    task, crowded = a_waiting_task(DB, 1), host("n2", "leftover")
    crowded.description.volumes.is_complete = False

    assert previous_node(cluster_store(host("n1", "other"), crowded, DB, task).view, task) == "n2"


def test_a_sticky_service_without_earlier_tasks_goes_to_the_only_node_that_has_its_volume():
    task = a_waiting_task(STICKY, 1)
    holder = host("n2")
    holder.description.volumes.names.append(volume().source)

    assert previous_node(cluster_store(host("n1"), holder, STICKY, task).view, task) == "n2"


@pytest.mark.parametrize(("reported", "expected"), [(volume().source, "n2"), ("other", "")])
def test_a_sticky_replica_stays_on_a_node_that_rejects_it_only_if_its_volume_is_there(reported, expected):
    rejected = a_task(STICKY, 2, node_id="n2", state=pb.TASK_STATE_REJECTED)
    rejected.status.err = "port is already allocated"
    task, node = a_waiting_task(STICKY, 2), host("n2")
    node.description.volumes.names.append(reported)

    assert previous_node(cluster_store(host("n1"), node, STICKY, rejected, task).view, task) == expected


def test_an_empty_volume_keeps_no_replica_on_the_node_that_rejects_it():
    rejected = a_task(STICKY, 1, node_id="n2", state=pb.TASK_STATE_REJECTED)
    rejected.status.err = "port is already allocated"
    task, node = a_waiting_task(STICKY, 1), host("n2")
    node.description.volumes.names.append(volume().source)
    node.description.volumes.empty.append(volume().source)

    assert previous_node(cluster_store(host("n1"), node, STICKY, rejected, task).view, task) == ""
