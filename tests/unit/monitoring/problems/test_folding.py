"""One cause makes one entry, and nothing is blamed on a node that is not its fault."""

from copy import deepcopy
from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING
from swarmlet.monitoring.problems.grouping import grouped
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task
from tests.unit.monitoring.builders import ended, pending, titles, with_status

LATER = NOW + timedelta(seconds=60)
DOWN, UP = a_node("down", state=pb.NODE_STATE_DOWN), a_node("up")


def listed(*objects, lost_managers=()):
    managers = [{"id": each, "reachable": each not in lost_managers} for each in (DOWN.id, UP.id, "third")]
    view_model = ViewModel({**NO_STANDING, "leader": UP.id, "managers": managers})
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in (DOWN, UP, *objects))
    view_model.changes(LATER.timestamp())
    return view_model.problems


def a_pinned_database():
    service = a_service("db")
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    claim = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="data", node_id=DOWN.id))
    return service, claim, pending(service, error="waits for down, which has its volume", waits_for="volume")


def paused(service):
    service.update_status.state = pb.UPDATE_STATE_PAUSED
    service.previous_spec.task_template.container_spec.image = "before"
    return service


def test_a_dead_manager_with_a_database_and_a_replica_is_folded_into_one_problem():
    web = a_service("web")

    (found,) = listed(*a_pinned_database(), web, ended(web, DOWN), pending(web), lost_managers=[DOWN.id])

    assert titles([found]) == {
        "Node down is down": ["db does not run", "web does not run", "The swarm cannot lose another manager"]
    }
    assert '"swarmlet node rm --uninstall down"' in found.advice


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_pinned_service_waits_for_its_node_and_is_offered_only_a_backup_that_exists(has_backup):
    service, claim, waiting = a_pinned_database()
    if has_backup:
        service.backup_status.last_success.FromDatetime(NOW)

    (found,) = listed(service, claim, ended(service, DOWN), waiting)

    (database,) = found.consequences
    assert database.reason == "waits for down, which has its volume"
    assert ("volume restore" in database.advice) == has_backup


def test_a_drained_node_that_is_down_is_critical_only_if_a_service_or_the_quorum_suffers():
    drained = deepcopy(DOWN)
    drained.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    web = a_service("web", replicas=2)
    serving = a_task(web, 2, pb.TASK_STATE_RUNNING, node_id=UP.id)

    (alone,) = listed(drained)
    (with_service,) = listed(drained, web, serving, ended(web, DOWN), pending(web))
    (with_quorum,) = listed(drained, lost_managers=[DOWN.id])

    assert (alone.severity, with_service.severity, with_quorum.severity) == (WARNING, CRITICAL, CRITICAL)


def test_a_service_that_would_lack_a_task_anyway_keeps_its_own_problem_entry():
    web = a_service("web", replicas=2)

    found = listed(web, ended(web, DOWN), pending(web), pending(web, slot=2))

    assert titles(found) == {"Node down is down": [], "web does not run": []}


def test_an_update_failure_on_a_node_is_not_attributed_to_that_nodes_later_outage():
    web = paused(a_service("web"))

    found = listed(web, ended(web, DOWN, pb.TASK_STATE_FAILED, error="exit 1"), pending(web))

    assert titles(found) == {"Node down is down": [], "The update of web is paused, 0 of 1 running": []}


def test_a_running_but_partitioned_manager_is_not_attributed_to_another_nodes_problem():
    assert len(listed(lost_managers=[UP.id])) == 2


@pytest.fixture
def broken_disk():
    UP.description.disk.CopyFrom(pb.Disk(fault="read-only", write_error="/data: Read-only file system"))
    yield
    UP.description.ClearField("disk")


def test_a_disk_that_cannot_be_written_is_listed_under_its_nodes_name(broken_disk):
    (disk,) = (each for each in listed() if each.kind == "disk")

    assert disk.title == "The disk of up is read-only"
    assert "/data: Read-only file system" in disk.reason


def test_an_overdue_task_is_listed_with_its_wait_reason():
    web = a_service("web")
    task = with_status(web, a_task(web, 1, pb.TASK_STATE_STARTING, node_id=UP.id), seconds=1)
    task.status.wait_reason = "waits for its health check to pass"

    (late,) = (each for each in listed(web, task) if each.kind == "service")

    assert late.reason == "web.1 on up waits for its health check to pass."


def test_task_failures_make_a_broken_disk_critical_and_no_rollback_is_advised(broken_disk):
    web = paused(a_service("web"))

    found = listed(web, ended(web, UP, pb.TASK_STATE_REJECTED, error="read-only file system"))

    (disk,) = (each for each in found if each.kind != "node")
    (update,) = disk.consequences
    assert (disk.severity, update.advice, update.facts["undo"]) == (CRITICAL, "", False)


def test_tasks_that_also_fail_on_other_nodes_are_not_attributed_to_a_disk(broken_disk):
    web = paused(a_service("web", replicas=2))
    failed = [ended(web, node, pb.TASK_STATE_FAILED, slot=slot) for slot, node in enumerate((UP, DOWN), 1)]

    assert not any(each.consequences for each in listed(web, *failed))


def test_only_services_with_the_same_error_and_nodes_with_the_same_fault_share_an_entry():
    objects = [a_node(name, state=pb.NODE_STATE_DOWN) for name in ("x", "y")]
    for name in "abcde":
        service = a_service(name)
        error = "no such user" if name == "c" else "registry is down"
        objects += [service, ended(service, UP, pb.TASK_STATE_REJECTED, error=error)]

    assert titles(grouped(listed(*objects, *a_pinned_database()))) == {
        "3 nodes are down: down, x, y": ["db does not run"],
        "4 services lack tasks: a, b, d and 1 more": [],
        "c does not run": [],
    }
