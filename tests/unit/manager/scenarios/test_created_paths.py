"""A project's task creates an absolute path only if no node is known to have files there."""

import pytest

from swarmlet.api import pb
from tests.builders import a_service
from tests.unit.manager.harness import Cluster
from tests.unit.manager.volumes.pinned_services import a_host, change, node, places, start, wait_error

PATH = "/srv/www"


@pytest.fixture(params=[None, 1])
def cluster(request):
    hosts = [a_host(name) for name in "abc"]
    for host in hosts:
        host.description.volumes.checks_mounts = True
    with Cluster(*hosts, seed=request.param) as cluster:
        yield cluster


def a_site(*, replicas=3, read_only=True, pin=True, **placement):
    service = a_service("web", replicas=replicas)
    template = service.spec.task_template
    template.placement.MergeFrom(pb.Placement(pin_volumes=pin, **placement))
    mount = template.container_spec.mounts.add(type=pb.MOUNT_TYPE_BIND, source=PATH, target="/www")
    mount.read_only, mount.bind_options.create_mountpoint = read_only, True
    return service


def report(cluster, filled, *, of="abc"):
    def edit(changed):
        is_filled = changed.description.hostname in filled
        changed.description.volumes.filled_paths[:] = [PATH] * is_filled
        changed.description.volumes.empty_paths[:] = [PATH] * (not is_filled)

    for hostname in of:
        change(cluster, node(cluster, hostname), edit)
    cluster.run(30)


@pytest.mark.parametrize(("filled", "expected"), [("c", "ccc"), ("abc", "abc"), ("", "abc")])
def test_tasks_wait_for_all_reports_and_go_where_the_files_are(cluster, filled, expected):
    start(cluster, a_site())
    report(cluster, filled, of="ab")
    assert wait_error(cluster, "web") == f"waits for c to report on its path {PATH}"

    report(cluster, filled)

    assert sorted(places(cluster, "web")) == list(expected)


@pytest.mark.parametrize("read_only", [True, False])
@pytest.mark.parametrize(
    "away", [{"availability": pb.NODE_AVAILABILITY_DRAIN}, {"state": pb.NODE_STATE_DOWN}]
)
def test_a_task_waits_for_the_node_with_the_files_until_another_has_some(cluster, away, read_only):
    report(cluster, "c")
    cluster.set_node(node(cluster, "c"), **away)

    start(cluster, a_site(replicas=1, read_only=read_only))
    cluster.run(600)
    assert f"its path {PATH} has files only on c" in wait_error(cluster, "web")
    report(cluster, "b", of="b")

    assert places(cluster, "web") == ["b"]


def test_files_on_a_node_that_constraints_exclude_do_not_count(cluster):
    report(cluster, "c")

    start(cluster, a_site(replicas=2, constraints=["node.hostname!=c"]))

    assert sorted(places(cluster, "web")) == ["a", "b"]


@pytest.mark.parametrize("kind", ["global", "unpinned", "stack"])
def test_other_services_create_the_path_anywhere(cluster, kind):
    report(cluster, "c")
    service = a_site(pin={"global": True, "unpinned": False, "stack": None}[kind])
    if kind == "global":
        getattr(service.spec.mode, "global").SetInParent()

    start(cluster, service)

    assert sorted(places(cluster, "web")) == ["a", "b", "c"]


@pytest.mark.parametrize(("filled", "count"), [("", 2), ("c", 1)])
def test_a_replica_gets_a_path_of_its_own_unless_the_files_were_there_first(cluster, filled, count):
    report(cluster, filled)
    start(cluster, a_site(replicas=1, read_only=False, max_replicas=1))
    report(cluster, places(cluster, "web"))

    cluster.update_service(replicas=2)
    cluster.run(30)

    assert len(places(cluster, "web")) == count


def test_a_node_that_reports_no_paths_may_have_the_files(cluster):
    change(cluster, node(cluster, "a"), lambda n: setattr(n.description.volumes, "checks_mounts", False))
    report(cluster, "c", of="bc")

    start(cluster, a_site(replicas=2))

    assert sorted(places(cluster, "web")) == ["a", "c"]


@pytest.mark.parametrize("has_run", [True, False])
def test_a_volume_holds_a_task_at_an_empty_path_only_if_it_has_run_there(cluster, has_run):
    service = a_site(replicas=1)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    change(cluster, node(cluster, "a"), lambda n: n.description.volumes.names.append("data"))
    report(cluster, "" if has_run else "c")
    start(cluster, service)
    report(cluster, "c")

    cluster.update_service(image="web:2")
    cluster.run(60)

    assert places(cluster, "web") == ["a"] * has_run
    assert has_run or f"its path {PATH} has files only on c" in wait_error(cluster, "web")
