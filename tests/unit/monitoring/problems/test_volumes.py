"""The overview does not say that all is well while a service may be on the wrong copy of its data."""

import json

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task

CLAIM = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="data", node_id="a"))


def problems(*more, holders="ab", left_on="", unnamed=(), written=None, superseded="", slot=1, writes=None):
    nodes = [a_node(name, id=name) for name in "ab"]
    for node in nodes:
        node.description.volumes.is_complete = True
        node.description.volumes.names.extend(["data"] if node.id in holders else [])
        if node.id in superseded:
            node.description.volumes.superseded.add(name="data")
        if written is not None and node.id in holders:
            node.description.volumes.folders.add(name="data", is_written=node.id in written, writes=writes)
    nodes[0].description.volumes.unnamed.extend(unnamed)
    service = a_service("db", replicas=1)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    task = a_task(service, slot, node_id="b", state=pb.TASK_STATE_RUNNING)
    task.left_volumes_on = left_on
    view_model = ViewModel({**NO_STANDING, "leader": "a"})
    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in (*nodes, service, task, *more))
    view_model.changes(NOW.timestamp())
    return json.loads(f"{{{view_model.snapshot()}}}")["problems"]


def titles(*more, **settings):
    return [problem["title"] for problem in problems(*more, **settings)]


def test_volume_of_one_replica_on_two_nodes_is_a_problem_until_one_is_claimed():
    assert titles(holders="b") == []
    assert titles() == ["Volume data of db is on 2 nodes"]
    assert titles(CLAIM) == []


def test_task_that_runs_on_a_superseded_copy_is_a_problem():
    assert titles(CLAIM, superseded="a") == []
    assert titles(CLAIM, superseded="b") == ["db runs on a superseded copy of its data"]


def test_advice_for_a_superseded_copy_names_the_replica():
    claim = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="data", replica=2, node_id="a"))

    (problem,) = problems(claim, superseded="b", slot=2)

    assert "volume claim --force --replica 2 data b" in problem["advice"]


def test_folder_of_a_project_is_a_problem_only_if_tasks_do_not_see_its_data():
    assert titles(written="") == titles(written="b") == []
    assert (
        titles(written="a")
        == titles(written="ab")
        == ["db has written to a folder that its nodes do not share"]
    )


def test_a_split_folder_is_critical_until_a_claim_supersedes_the_other_copy():
    claim = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="data", node_id="b"), has_data=True)
    claim.pending_marks.add(node_id="a")

    (problem,) = problems(written="ab", writes=pb.FOLDER_WRITES_DATA)

    assert problem["severity"] == "critical"
    assert "swarmlet volume claim data b" in problem["advice"]
    assert titles(claim, written="ab", writes=pb.FOLDER_WRITES_DATA) == []


def test_caches_on_several_nodes_are_no_problem():
    assert titles(written="ab", writes=pb.FOLDER_WRITES_SCRATCH) == []


def test_task_that_sees_its_path_empty_is_a_problem_if_another_node_has_files_there():
    service = a_service("site", id="site", replicas=1)
    service.spec.task_template.placement.pin_volumes = True
    mount = service.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_BIND, source="/srv/www")
    mount.bind_options.create_mountpoint = True
    task = a_task(service, 1, node_id="c", state=pb.TASK_STATE_RUNNING)
    empty, filled = a_node("c", id="c"), a_node("d", id="d")
    empty.description.volumes.empty_paths.append("/srv/www")
    filled.description.volumes.filled_paths.append("/srv/www")

    assert titles(service, task, empty, holders="b") == []
    assert titles(service, task, empty, filled, holders="b") == ["site runs where its path /srv/www is empty"]


def test_task_that_left_its_sticky_volume_is_a_problem_while_the_old_data_is_there():
    assert titles(left_on="a") == ["db has left its data behind"]
    assert titles(left_on="a", holders="b") == []


def test_data_in_an_unnamed_volume_is_a_problem_unless_it_is_claimed():
    unnamed = [pb.UnnamedVolume(name="f" * 64, service="db", target="/db", has_data=True)]
    claim = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="f" * 64, node_id="a"))

    assert titles(holders="b", unnamed=unnamed) == ["db has left data in an anonymous volume"]
    assert titles(claim, holders="b", unnamed=unnamed) == []


def test_node_that_has_reported_only_some_of_its_volumes_is_a_problem():
    crowded = a_node("c", id="c")
    crowded.description.volumes.names.append("leftover")

    assert titles(crowded, holders="b") == ["Not all volumes of c are known"]
