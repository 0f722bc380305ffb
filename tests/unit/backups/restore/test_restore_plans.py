"""The node that a restore chooses can run the volume's services."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.backups.restore.restore_plans import plan_restore
from swarmlet.control.operations.volume_moves import check_replacement
from swarmlet.rules.data.volumes import VolumeKey
from tests.builders import a_cluster, a_node, a_service, a_task, make_store

DATA = VolumeKey("data")
FILES = pb.BackupSnapshot(id="1", service="db", volume="data")


def reserving(name, gib):
    service = a_service(name)
    service.spec.task_template.resources.reservations.memory_bytes = gib << 30
    return service


def a_swarm(*others, gib=4, has_task=True):
    """Of equal nodes, a restore takes the last by name."""
    db = reserving("db", gib)
    db.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d")
    nodes = [a_node(name, id=name, memory=size << 30) for name, size in (("a", 16), ("b", 16), ("small", 2))]
    cluster = a_cluster()
    cluster.feature_level = FEATURE_LEVEL
    for node in nodes:
        node.description.feature_level = FEATURE_LEVEL
    tasks = [a_task(db, 1, pb.TASK_STATE_PENDING)] if has_task else []
    return make_store(cluster, *nodes, db, *tasks, *others).view


@pytest.mark.parametrize("has_task", [True, False], ids=["waiting", "stopped"])
def test_a_restore_skips_a_node_that_is_too_small(has_task):
    assert plan_restore(a_swarm(has_task=has_task), DATA, FILES, None, "").node.id == "b"


def test_a_restore_prefers_a_node_that_has_free_resources_now():
    other = reserving("other", 14)
    task = a_task(other, 1, pb.TASK_STATE_RUNNING)
    task.node_id = "b"

    assert plan_restore(a_swarm(other, task), DATA, FILES, None, "").node.id == "a"


def test_a_restore_says_why_no_node_can_run_the_service():
    with pytest.raises(FailedPrecondition, match=r"service db cannot run on a \(.*32GiB of memory"):
        plan_restore(a_swarm(gib=32), DATA, FILES, None, "")


def test_a_node_that_the_user_names_must_be_large_enough_too():
    view = a_swarm()

    check_replacement(view, DATA, view.nodes.get("a"))
    with pytest.raises(FailedPrecondition, match="service db cannot run on small"):
        check_replacement(view, DATA, view.nodes.get("small"))
