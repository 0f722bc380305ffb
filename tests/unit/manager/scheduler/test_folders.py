"""Where a task goes whose project folder has no claim."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler.folders import preferred_node, required_node, takes_over_data
from swarmlet.rules.data.project_files import FILE_LABEL
from tests.builders import a_task
from tests.unit.manager.plans.nodes import DOWN, DRAINED, host
from tests.unit.manager.plans.parameters import in_both_orders
from tests.unit.manager.plans.placement import cluster_store, ended, running, using
from tests.unit.manager.plans.volumes import folder, volume
from tests.unit.manager.scheduling import a_waiting_task

WEB, REPLICAS, OTHER = using(folder()), using(folder(), replicas=4), using(folder(), name="other")
RUN = {"one_off": pb.ONE_OFF_RUN}
OWN_DIRECTORY = pb.FileTarget(name="/app", writable=True, archive_part=1)
OWN_FILE = pb.FileTarget(name="/app", writable=True)
SAVED_FILE = folder(labels={FILE_LABEL: "app"})


@pytest.mark.parametrize(
    ("service", "fields", "objects", "expected"),
    [
        (WEB, {}, [], "n2"),
        (WEB, RUN, [], ""),
        (REPLICAS, {}, [], ""),
        (WEB, {}, [host("n3", unwritten=["app"])], "n2"),
        (WEB, {}, [host("n3", "app")], ""),
        (using(folder(), constraints=["node.hostname!=n2"]), {}, [host("n3", "app")], "n3"),
        (using(folder(), constraints=["node.hostname!=n2"]), {}, [], ""),
        (WEB, {}, [host("n3", "app"), ended(WEB, "n2"), ended(WEB, "n3")], "n3"),
        (WEB, {}, [ended(WEB, "n1")], ""),
        (WEB, {}, [ended(WEB, "n3")], ""),
        (WEB, {}, [a_task(WEB, state=pb.TASK_STATE_REJECTED, node_id="n3")], "n2"),
    ],
)
def test_a_single_replica_needs_the_node_with_its_slots_data_or_the_only_data(
    service, fields, objects, expected
):
    task = a_waiting_task(service, **fields)

    assert (
        required_node(cluster_store(host("n2", "app"), service, *objects, task).view, task, "app") == expected
    )


@pytest.mark.parametrize(
    ("service", "fields", "objects", "expected"),
    [
        (WEB, {}, [], "n2"),
        (WEB, {"node_id": "n1"}, [], ""),
        (WEB, {"moves_from": "n2"}, [], ""),
        (WEB, {}, [running(OTHER, "n1", 2)], "n1"),
        (WEB, {}, [ended(OTHER, "n1", 2)], "n2"),
        (WEB, {}, [ended(WEB, "n3")], "n3"),
        (WEB, {}, [ended(WEB, "n3"), host("n4", "app")], "n4"),
        (WEB, {}, [host("n4", "app", **DRAINED)], "n2"),
        (WEB, {}, [host("n4", "app"), host("n5", "app", **DOWN), ended(WEB, "n5")], "n5"),
        (REPLICAS, {}, [], ""),
        (REPLICAS, RUN, [], "n2"),
        (using(volume()), {}, [ended(WEB, "n3")], ""),
        (using(volume("app")), {}, [ended(using(configs=[OWN_DIRECTORY]), "n3")], "n3"),
    ],
)
def test_a_task_prefers_the_node_with_data_then_its_slots_node_then_other_folder_users(
    service, fields, objects, expected
):
    task = a_waiting_task(service, **fields)
    view = cluster_store(
        host("n1"), host("n2"), host("n3"), service, running(OTHER, "n2"), *objects, task
    ).view

    assert preferred_node(view, task) == expected


@pytest.mark.parametrize(
    ("slot", "tasks", "expected"),
    [
        (1, [], "n1"),
        (2, [], "n2"),
        (3, [], "n3"),
        (4, [], ""),
        (1, [running(REPLICAS, "n1", 2)], "n2"),
        (1, [ended(REPLICAS, "n1", 2)], "n1"),
        (1, [ended(REPLICAS, "n4")], "n4"),
    ],
)
def test_new_replicas_each_prefer_another_unused_node_with_data(slot, tasks, expected):
    task = a_waiting_task(REPLICAS, slot)
    nodes = [host(name, "app") for name in ("n3", "n1", "n2")]

    assert preferred_node(cluster_store(*nodes, REPLICAS, *tasks, task).view, task) == expected


@pytest.mark.parametrize(
    ("service", "expected"),
    [(WEB, True), (REPLICAS, False), (using(folder(read_only=True)), False), (using(volume("app")), False)],
)
def test_only_a_single_replica_that_writes_to_a_folder_takes_over_its_data(service, expected):
    view = cluster_store(host("n1", "app"), service).view

    assert takes_over_data(view, a_waiting_task(service), running(service, "n1"), "n1") is expected


@in_both_orders
@pytest.mark.parametrize("has_data_here", [True, False])
def test_data_is_taken_over_only_if_the_predecessor_and_the_data_are_both_on_the_node(
    here, there, has_data_here
):
    data_on, old_on = (here, there) if has_data_here else (there, here)
    view = cluster_store(host(data_on, "app"), WEB).view

    assert not takes_over_data(view, a_waiting_task(WEB), running(WEB, old_on), here)


@pytest.mark.parametrize(
    ("old", "mounts", "expected"),
    [
        (using(configs=[OWN_DIRECTORY]), [folder()], True),
        (using(configs=[OWN_DIRECTORY]), [volume(target="/app/uploads")], True),
        (using(configs=[OWN_DIRECTORY]), [volume(target="/apple")], False),
        (using(volume(target="/app/db"), configs=[OWN_DIRECTORY]), [volume(target="/app/db")], False),
        (using(volume(target="/app/db"), configs=[OWN_DIRECTORY]), [], False),
        (using(configs=[OWN_FILE]), [SAVED_FILE], True),
        (using(configs=[OWN_FILE]), [], False),
        (using(), [SAVED_FILE], False),
    ],
)
def test_a_new_volume_takes_over_the_old_tasks_private_files(old, mounts, expected):
    task = a_waiting_task(using(*mounts))

    assert takes_over_data(cluster_store().view, task, running(old, "n1"), "n1") is expected
