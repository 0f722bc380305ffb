"""A project's folder binds its tasks only once one of them has written to it."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.store.volumes import is_unwritten
from tests.unit.manager.harness import Cluster
from tests.unit.manager.volumes.pinned_services import (
    a_host,
    a_user,
    change,
    claims,
    node,
    places,
    start,
    wait_error,
)

DRAIN = {"availability": pb.NODE_AVAILABILITY_DRAIN}
START_FIRST = pb.UpdateConfig(parallelism=1, order=pb.UPDATE_ORDER_START_FIRST)


@pytest.fixture(params=[None, 1])
def cluster(request):
    hosts = [a_host(name) for name in "abc"]
    for host in hosts:
        host.description.feature_level = FEATURE_LEVEL
        host.description.volumes.keeps_folders = True
    with Cluster(*hosts, seed=request.param) as cluster:
        change(cluster, cluster.view.cluster(), lambda c: setattr(c, "feature_level", FEATURE_LEVEL))
        yield cluster


def a_sharer(name="web", *, on="", read_only=False, **fields):
    service = a_user(name, "app", constraints=[f"node.hostname=={on}"] if on else [], **fields)
    service.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_ON_FAILURE
    (mount,) = service.spec.task_template.container_spec.mounts
    mount.read_only, mount.volume_options.labels[FOLDER_LABEL] = read_only, ""
    return service


def report(cluster, *hostnames, is_written=True, writes=None):
    def edit(changed):
        changed.description.volumes.names[:] = ["app"]
        del changed.description.volumes.folders[:]
        changed.description.volumes.folders.add(name="app", is_written=is_written, writes=writes)

    for hostname in hostnames:
        change(cluster, node(cluster, hostname), edit)
    cluster.run(30)


@pytest.mark.parametrize("away", [DRAIN, {"state": pb.NODE_STATE_DOWN}])
def test_services_that_never_wrote_to_their_folder_fail_over_together(cluster, away):
    start(cluster, a_sharer(), a_sharer("nginx", read_only=True))
    (home,) = places(cluster, "web")
    assert places(cluster, "nginx") == [home]
    report(cluster, home, is_written=False)

    cluster.set_node(node(cluster, home), **away)
    cluster.run(60)

    assert places(cluster, "web") == places(cluster, "nginx") not in ([], [home])
    assert claims(cluster) == {}
    assert is_unwritten(cluster.view, "app")


@pytest.mark.parametrize("pin", [True, None])
def test_a_service_that_wrote_to_its_folder_waits_for_its_node(cluster, pin):
    start(cluster, a_sharer(pin=pin))
    (home,) = places(cluster, "web")
    report(cluster, home, is_written=True)

    cluster.set_node(node(cluster, home), state=pb.NODE_STATE_DOWN)
    cluster.run(600)

    assert wait_error(cluster, "web") == f"waits for {home}, which has its volume app (the node is down)"
    assert not is_unwritten(cluster.view, "app")


def test_tasks_return_to_data_that_was_reported_after_they_left(cluster):
    start(cluster, a_sharer())
    (home,) = places(cluster, "web")
    cluster.set_node(node(cluster, home), state=pb.NODE_STATE_DOWN)
    cluster.run(60)
    report(cluster, *places(cluster, "web"), is_written=False)

    cluster.set_node(node(cluster, home), state=pb.NODE_STATE_READY)
    report(cluster, home, is_written=True)

    assert places(cluster, "web") == [home]


def test_task_that_runs_once_is_not_stopped_for_data_on_another_node(cluster):
    once = a_sharer("migrate")
    once.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE
    start(cluster, once)
    (home,) = places(cluster, "migrate")
    report(cluster, home, is_written=False)

    report(cluster, min(set("abc") - {home}), is_written=True)

    assert places(cluster, "migrate") == [home]


def test_data_is_found_again_after_the_service_was_removed(cluster):
    report(cluster, "a", "b", is_written=False)
    report(cluster, "c", is_written=True)

    start(cluster, a_sharer())

    assert places(cluster, "web") == ["c"]


@pytest.mark.parametrize("others", [{"is_written": False}, {"writes": pb.FOLDER_WRITES_SCRATCH}])
def test_replicas_join_the_first_one_that_writes_data(cluster, others):
    start(cluster, a_sharer(replicas=3))
    (writer,) = (task.id for task in cluster.running("web") if task.node_id == node(cluster, "c").id)
    report(cluster, "a", "b", **others)

    report(cluster, "c", writes=pb.FOLDER_WRITES_NEW_DATA)

    assert places(cluster, "web") == ["c"] * 3
    assert writer in {task.id for task in cluster.running("web")}
    assert claims(cluster) == {("app", 1): "c"}


@pytest.mark.parametrize("limit", ["global", "host port", "max_replicas"])
def test_replicas_that_need_a_node_each_do_not_join(cluster, limit):
    service = a_sharer(replicas=3, max_replicas=int(limit == "max_replicas"))
    if limit == "global":
        getattr(service.spec.mode, "global").SetInParent()
    if limit == "host port":
        service.spec.endpoint_spec.ports.add(
            target_port=80, published_port=80, publish_mode=pb.PUBLISH_MODE_HOST
        )
    start(cluster, service)
    report(cluster, "a", "b", is_written=False)

    report(cluster, "c", writes=pb.FOLDER_WRITES_NEW_DATA)

    assert sorted(places(cluster, "web")) == ["a", "b", "c"]
    assert claims(cluster) == {}


def test_replicas_keep_serving_until_the_node_with_the_data_takes_tasks(cluster):
    start(cluster, a_sharer(replicas=3))
    report(cluster, "a", "b", is_written=False)
    cluster.set_node(node(cluster, "c"), availability=pb.NODE_AVAILABILITY_PAUSE)

    report(cluster, "c", writes=pb.FOLDER_WRITES_NEW_DATA)
    assert sorted(places(cluster, "web")) == ["a", "b", "c"]
    cluster.set_node(node(cluster, "c"), availability=pb.NODE_AVAILABILITY_ACTIVE)
    cluster.run(30)

    assert places(cluster, "web") == ["c"] * 3


def test_a_replica_that_has_written_before_it_could_join_is_not_replaced(cluster):
    start(cluster, a_sharer(replicas=3))

    report(cluster, "b", "c", writes=pb.FOLDER_WRITES_NEW_DATA)

    assert sorted(places(cluster, "web")) == ["a", "b", "c"]


@pytest.mark.parametrize("others", [{"is_written": False}, {"writes": pb.FOLDER_WRITES_SCRATCH}])
def test_data_from_before_an_upgrade_moves_no_running_replica_but_holds_new_ones(cluster, others):
    start(cluster, a_sharer(replicas=3))
    report(cluster, "a", "b", **others)
    report(cluster, "c", writes=pb.FOLDER_WRITES_DATA)
    assert sorted(places(cluster, "web")) == ["a", "b", "c"]

    for replicas in (0, 3):
        cluster.update_service(replicas=replicas)
        cluster.run(60)

    assert places(cluster, "web") == ["c"] * 3


@pytest.mark.parametrize("writes", [None, pb.FOLDER_WRITES_SCRATCH])
def test_replicas_stay_spread_for_caches_and_on_nodes_that_cannot_tell(cluster, writes):
    start(cluster, a_sharer(replicas=3))
    before = places(cluster, "web")
    report(cluster, "a", "b", is_written=False)
    report(cluster, "c", writes=writes)

    cluster.update_service(image="web:2")
    cluster.run(120)

    assert places(cluster, "web") == before
    assert sorted(before) == ["a", "b", "c"]
    assert claims(cluster) == {}


def test_service_whose_constraints_keep_it_apart_gets_its_own_copy(cluster):
    start(cluster, a_sharer(on="a"))
    report(cluster, "a", is_written=True)

    start(cluster, a_sharer("worker", on="b"))

    assert places(cluster, "worker") == ["b"]


@pytest.mark.parametrize("is_written", [False, True])
def test_start_first_update_overlaps_only_while_the_folder_has_no_data(cluster, is_written):
    start(cluster, a_sharer(on="a"))
    report(cluster, "a", is_written=is_written)

    cluster.update_service(image="web:2", update_config=START_FIRST)
    cluster.run(60, until=lambda: "web:2" in cluster.images())

    assert len(cluster.images()) == (1 if is_written else 2)


def test_a_node_that_cannot_keep_folders_gets_no_task_with_one(cluster):
    change(cluster, node(cluster, "a"), lambda n: setattr(n.description.volumes, "keeps_folders", False))

    start(cluster, a_sharer(on="a"))

    assert "no writable folders on 1 node: they need a Docker Engine" in wait_error(cluster, "web")


@pytest.mark.parametrize("other", ["b", "c"])
def test_an_added_replica_gets_the_free_node_with_data(cluster, other):
    report(cluster, "a", other, is_written=True)
    start(cluster, a_sharer(replicas=1))

    cluster.update_service(replicas=2)
    cluster.run(30)

    assert sorted(places(cluster, "web")) == ["a", other]


def test_replicas_spread_after_a_single_one_has_written_only_caches_and_join_for_data(cluster):
    start(cluster, a_sharer())
    (first,) = places(cluster, "web")
    report(cluster, first, writes=pb.FOLDER_WRITES_SCRATCH)

    cluster.update_service(replicas=3)
    cluster.run(60)

    assert sorted(places(cluster, "web")) == ["a", "b", "c"]
    writer, other = {"a", "b", "c"} - {first}
    report(cluster, other, is_written=False)
    report(cluster, writer, writes=pb.FOLDER_WRITES_NEW_DATA)
    cluster.run(60)
    assert places(cluster, "web") == [writer] * 3


def split_under_release_0_11(cluster):
    """Leaves a claim on a, and a task on b that had written to its own copy before it could follow."""
    start(cluster, a_sharer(on="a"), a_sharer("worker"))
    (task,) = cluster.running("worker")
    change(cluster, task, lambda t: setattr(t, "node_id", node(cluster, "b").id))
    cluster.set_node(node(cluster, "a"), availability=pb.NODE_AVAILABILITY_PAUSE)
    report(cluster, "a")
    report(cluster, "b")
    cluster.set_node(node(cluster, "a"), availability=pb.NODE_AVAILABILITY_ACTIVE)
    cluster.run(30)
    assert claims(cluster) == {("app", 1): "a"} and places(cluster, "worker") == ["b"]


def test_an_upgrade_moves_no_task_to_a_claimed_copy_that_has_only_logs_too(cluster):
    split_under_release_0_11(cluster)

    for upgraded in "ba":
        report(cluster, upgraded, writes=pb.FOLDER_WRITES_SCRATCH)

    assert places(cluster, "worker") == ["b"]


def test_a_task_with_only_logs_joins_the_claimed_copy_once_that_is_known_to_have_data(cluster):
    split_under_release_0_11(cluster)

    report(cluster, "b", writes=pb.FOLDER_WRITES_SCRATCH)
    report(cluster, "a", writes=pb.FOLDER_WRITES_DATA)

    assert places(cluster, "worker") == ["a"]
