"""Tasks of a node that is down: when they get stand-ins, and whether they get their place back."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.orchestrator.reaper import ORPHANED_AFTER
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.rules.nodes.departure import HEARTBEAT_FAILURE, REPORT_DELAY
from swarmlet.store.volumes import write_claim
from tests.builders import a_global_service, a_job, a_service
from tests.unit.manager.harness import Cluster
from tests.unit.manager.volumes.pinned_services import a_host, a_user, change


@pytest.fixture(params=[None, 1, 2])
def cluster(request):
    """Controllers take turns in another order for each seed."""
    with Cluster(a_host("a"), a_host("b"), seed=request.param) as cluster:
        change(cluster, cluster.view.cluster(), lambda c: setattr(c, "feature_level", FEATURE_LEVEL))
        yield cluster


def start(cluster, service):
    """Returns the service's first task, once it runs."""
    cluster.add(service)
    cluster.run(5)
    return cluster.running(service.spec.name)[0]


def go_down(cluster, task):
    def mark(node):
        node.status.state, node.status.message = pb.NODE_STATE_DOWN, HEARTBEAT_FAILURE
        node.status.down_since.FromDatetime(cluster.now)
        node.status.silent_since.FromDatetime(cluster.now - timedelta(seconds=3))

    cluster.unreachable.add(task.node_id)
    change(cluster, cluster.view.nodes.get(task.node_id), mark)
    cluster.settle()


def come_back(cluster, task, *, has_restarted=False):
    def mark(node):
        node.status.CopyFrom(pb.NodeStatus(state=pb.NODE_STATE_READY))
        if has_restarted:
            node.status.reports_due_at.FromDatetime(cluster.now + REPORT_DELAY)
            node.status.returned_at.FromDatetime(cluster.now)

    cluster.unreachable.discard(task.node_id)
    change(cluster, cluster.view.nodes.get(task.node_id), mark)
    cluster.settle()


def gap(cluster, task, seconds):
    go_down(cluster, task)
    cluster.run(seconds)
    come_back(cluster, task)
    cluster.run(15)


def ids(tasks):
    return [task.id for task in tasks]


def stored(cluster, task):
    return cluster.view.tasks.get(task.id)


def unpinned(name="db"):
    service = a_user(name)
    service.spec.task_template.placement.ClearField("pin_volumes")
    return service


def on_a_path():
    service = a_service("db")
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_BIND, source="/srv/db", target="/d"
    )
    return service


def with_policy(service, condition):
    service.spec.task_template.restart_policy.condition = condition
    return service


def member():
    service = a_service()
    service.spec.task_template.container_spec.hostname = "web-{{.Task.Slot}}"
    return service


def sticky_job():
    service = a_job()
    service.spec.task_template.placement.sticky_volumes = True
    return service


def constrained():
    service = a_service()
    service.spec.task_template.placement.constraints.append("node.hostname==a")
    return service


@pytest.mark.parametrize("make", [a_service, lambda: a_user(pin=False)], ids=["no data", "pinning off"])
def test_a_replica_gets_a_stand_in_at_once_that_is_removed_when_the_node_returns(cluster, make):
    task = start(cluster, make())
    name = task.service_name

    go_down(cluster, task)
    cluster.run(1)
    (stand_in,) = cluster.running(name)
    assert stand_in.node_id != task.node_id
    assert stored(cluster, task).status.err == "node down: heartbeat failure"
    cluster.run(50)
    come_back(cluster, task)
    cluster.run(5)

    assert ids(cluster.tasks(name)) == ids(cluster.running(name)) == [task.id]
    assert not stored(cluster, task).status.err


def test_after_a_minute_the_stand_in_is_kept_and_the_old_task_records_why_it_ended(cluster):
    task = start(cluster, a_service())

    gap(cluster, task, 70)

    assert [each.node_id != task.node_id for each in cluster.serving()] == [True]
    assert stored(cluster, task).status.err == "node was silent for over 1m3s"


@pytest.mark.parametrize(
    "make",
    [a_user, a_global_service, constrained, lambda: with_policy(a_service(), pb.RESTART_CONDITION_NONE)],
    ids=["pinned", "global", "constrained", "not restarted"],
)
def test_a_task_that_cannot_be_replaced_survives_a_partition_of_any_length(cluster, make):
    task = start(cluster, make())
    before = ids(cluster.running(task.service_name))

    gap(cluster, task, 2 * ORPHANED_AFTER.total_seconds())

    assert ids(cluster.running(task.service_name)) == ids(cluster.tasks(task.service_name)) == before


@pytest.mark.parametrize("make", [a_job, unpinned, on_a_path, member, sticky_job])
def test_jobs_and_stateful_tasks_wait_half_a_minute_for_their_node(cluster, make):
    task = start(cluster, make())
    name = task.service_name

    go_down(cluster, task)
    cluster.run(29)
    (waiting,) = cluster.wanted(name)
    assert "which is down and may still run the task before it" in waiting.status.err
    come_back(cluster, task)
    cluster.run(5)

    assert ids(cluster.running(name)) == ids(cluster.tasks(name)) == [task.id]


@pytest.mark.parametrize("make", [a_job, unpinned, on_a_path, member])
def test_jobs_and_stateful_tasks_do_not_return_once_a_stand_in_has_started(cluster, make):
    task = start(cluster, make())

    gap(cluster, task, 31)

    assert [each.node_id != task.node_id for each in cluster.serving(task.service_name)] == [True]
    assert stored(cluster, task).status.state == pb.TASK_STATE_SHUTDOWN


@pytest.mark.parametrize("must_complete", [True, False])
def test_a_service_whose_completion_others_await_gets_no_stand_in_at_once(cluster, must_complete):
    task = start(cluster, with_policy(a_service(), pb.RESTART_CONDITION_ON_FAILURE))
    deployment = pb.Deployment(key="web", must_complete=must_complete)
    cluster.view.history.add_revision(pb.ServiceRevision(service_id=task.service_id, deployment=deployment))

    go_down(cluster, task)
    cluster.run(29)

    assert bool(cluster.running()) is not must_complete


def test_an_awaited_service_gets_no_stand_in_after_its_deployment_has_left_the_history(cluster):
    service = with_policy(a_service(), pb.RESTART_CONDITION_ON_FAILURE)
    service.dependencies.must_complete = True
    task = start(cluster, service)

    go_down(cluster, task)
    cluster.run(29)

    assert not cluster.running()


@pytest.mark.parametrize("make", [a_job, on_a_path, member])
def test_a_stopping_task_on_a_lost_node_also_delays_its_successor_by_half_a_minute(cluster, make):
    task = start(cluster, make())
    cluster.unreachable.add(task.node_id)
    drain(cluster, task)
    cluster.run(3)

    go_down(cluster, task)
    cluster.run(29)
    assert not cluster.running(task.service_name)
    cluster.run(3)

    assert cluster.running(task.service_name)


def test_a_waiting_replica_does_not_take_the_place_of_one_that_may_return(cluster):
    service = a_service(replicas=3)
    service.spec.task_template.placement.max_replicas = 1
    task = start(cluster, service)
    before = sorted(ids(cluster.running()))

    gap(cluster, task, 6)

    assert sorted(ids(cluster.running())) == before


def test_returning_tasks_respect_max_replicas_that_was_lowered_during_the_partition(cluster):
    service = constrained()
    service.spec.mode.replicated.replicas = 2
    task = start(cluster, service)
    before = ids(cluster.running())
    go_down(cluster, task)

    change(cluster, cluster.service(), lambda s: setattr(s.spec.task_template.placement, "max_replicas", 1))
    cluster.settle()
    come_back(cluster, task)
    cluster.run(15)

    (left,) = cluster.serving()
    assert left.id in before


def test_a_new_leader_continues_the_wait_and_reinstates_the_task(cluster):
    task = start(cluster, unpinned())
    go_down(cluster, task)
    cluster.run(20)

    cluster.change_leader()
    cluster.run(5)
    assert not cluster.running("db")
    come_back(cluster, task)

    assert ids(cluster.running("db")) == [task.id]


def test_the_stand_in_is_kept_if_the_original_task_died_with_its_host(cluster):
    task = start(cluster, a_service())
    go_down(cluster, task)
    cluster.run(10)
    stand_ins = ids(cluster.running())

    come_back(cluster, task, has_restarted=True)
    cluster.run(1)
    cluster.report(task, pb.TASK_STATE_SHUTDOWN)
    cluster.run(10)

    assert ids(cluster.running()) == stand_ins


def test_a_task_that_is_still_starting_does_not_displace_a_stand_in_that_runs(cluster):
    cluster.add(a_service())
    cluster.run(5, until=lambda: any(t.status.state == pb.TASK_STATE_STARTING for t in cluster.tasks()))
    (task,) = cluster.tasks()
    go_down(cluster, task)
    cluster.run(5)
    (stand_in,) = cluster.running()
    assert stored(cluster, task).may_return

    come_back(cluster, task)
    cluster.run(15)

    assert ids(cluster.serving()) == [stand_in.id]


def test_a_task_is_reinstated_only_by_a_report_for_its_nodes_latest_return(cluster):
    task = start(cluster, a_user())
    earlier = cluster.now

    def report_check(returned_at):
        change(cluster, stored(cluster, task), lambda t: t.status.checked_after.FromDatetime(returned_at))
        cluster.settle()

    def mark(node):
        node.status.CopyFrom(pb.NodeStatus(state=pb.NODE_STATE_READY))
        node.status.returned_at.FromDatetime(returned_at)

    go_down(cluster, task)
    cluster.run(5)
    returned_at = cluster.now
    change(cluster, cluster.view.nodes.get(task.node_id), mark)
    report_check(earlier)
    cluster.run(20)
    assert not cluster.running("db")

    report_check(returned_at)
    assert ids(cluster.running("db")) == [task.id]


def test_a_migration_that_has_succeeded_during_a_partition_does_not_run_again(cluster):
    task = start(cluster, with_policy(a_user(), pb.RESTART_CONDITION_ON_FAILURE))
    go_down(cluster, task)

    come_back(cluster, task, has_restarted=True)
    cluster.report(task, pb.TASK_STATE_COMPLETE)
    cluster.run(60)

    assert ids(cluster.tasks("db")) == [task.id]


def claim_elsewhere(cluster, task):
    (other,) = (node for node in cluster.view.nodes if node.id != task.node_id)
    # Its node has no room for the successor, so only the claim speaks against the old task.
    cluster.set_node(other, availability=pb.NODE_AVAILABILITY_PAUSE)
    cluster.commit(lambda tx: write_claim(tx, VolumeKey("data"), other, has_data=True))


def begin_move(cluster, task):
    (claim,) = cluster.view.volume_claims
    change(cluster, claim, lambda c: setattr(c.move, "state", pb.VOLUME_MOVE_STATE_STOPPING))


def drain(cluster, task):
    cluster.set_node(cluster.view.nodes.get(task.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)


def stop_for_backup(cluster, task):
    until = cluster.now + timedelta(hours=1)

    def hold(service):
        service.spec.backup.cron = "0 3 * * *"
        service.backup_status.stopped_until.FromDatetime(until)

    change(cluster, cluster.view.cluster(), lambda c: setattr(c.spec.backup, "repository", "s3:backups"))
    change(cluster, cluster.service("db"), hold)


def scale_to_zero(cluster, task):
    cluster.update_service("db", replicas=0)


def remove(cluster, task):
    cluster.remove_service("db")


@pytest.mark.integration
@pytest.mark.parametrize("act", [claim_elsewhere, begin_move, drain, stop_for_backup, scale_to_zero, remove])
def test_a_task_that_is_no_longer_wanted_stops_without_having_served_again(cluster, act):
    task = start(cluster, a_user())
    go_down(cluster, task)
    act(cluster, task)
    cluster.run(1)

    def is_never_desired(cluster):
        assert stored(cluster, task) is None or stored(cluster, task).desired_state >= pb.TASK_STATE_SHUTDOWN

    cluster.checks.append(is_never_desired)
    come_back(cluster, task)
    cluster.run(5)

    assert stored(cluster, task) is None or stored(cluster, task).status.state == pb.TASK_STATE_SHUTDOWN


@pytest.mark.parametrize("make", [a_service, a_global_service])
def test_a_revision_that_was_replaced_during_a_partition_does_not_serve_again(cluster, make):
    task = start(cluster, make())
    name, old_image = task.service_name, task.spec.container_spec.image
    go_down(cluster, task)
    cluster.update_service(name, image="app:2")
    cluster.run(20)

    def serves_no_old_image(cluster):
        assert old_image not in cluster.images(name)

    cluster.checks.append(serves_no_old_image)
    come_back(cluster, task)
    cluster.run(20)

    assert {each.spec.container_spec.image for each in cluster.serving(name)} == {"app:2"}


def rotate_secret(service):
    """Does what control does when the secret of a service with canaries gets new data."""
    service.spec.task_template.container_spec.secrets[0].secret_id = "new"
    service.spec_version.index += 1
    service.gate.keeps_canaries = True
    service.gate.rotated_secrets["old"] = "new"


@pytest.mark.parametrize("is_rotated", [False, True], ids=["same secret", "rotated secret"])
def test_a_task_that_a_canary_holds_back_returns_unless_its_secret_was_rotated(cluster, is_rotated):
    for version in ("old", "new"):
        cluster.add(pb.Secret(id=version, spec=pb.SecretSpec(name=version)))
    # A global service has no stand-in, so only the secret speaks against the task.
    service = a_global_service()
    service.spec.task_template.container_spec.secrets.add(secret_id="old", secret_name="password")
    name = start(cluster, service).service_name
    cluster.update_service(name, image="app:2", canary=pb.Canary(tasks=1))
    cluster.run(30)
    (task,) = (each for each in cluster.running(name) if each.spec.container_spec.image != "app:2")
    go_down(cluster, task)
    if is_rotated:
        change(cluster, cluster.service(name), rotate_secret)
    cluster.run(30)
    served = set()
    cluster.checks.append(lambda cluster: served.update(ids(cluster.running(name))))

    come_back(cluster, task)
    cluster.run(30)

    assert (task.id in served) is not is_rotated
    secrets = [each.spec.container_spec.secrets[0].secret_id for each in cluster.serving(name)]
    assert secrets == ["new" if is_rotated else "old"] * 2


def test_a_database_that_was_updated_during_a_partition_serves_while_the_new_image_is_pulled(cluster):
    task = start(cluster, a_user())
    go_down(cluster, task)
    cluster.update_service("db", image="slow:2")
    cluster.run(10)

    come_back(cluster, task)
    cluster.run(7)
    assert ids(cluster.running("db")) == [task.id]
    cluster.run(20)

    assert cluster.images("db") == ["slow:2"]
    assert cluster.service("db").update_status.state == pb.UPDATE_STATE_COMPLETED


def test_a_deployment_that_is_reverted_during_a_partition_restarts_nothing(cluster):
    task = start(cluster, a_user())
    go_down(cluster, task)
    for image in ("app:2", task.spec.container_spec.image):
        cluster.update_service("db", image=image)
        cluster.run(5)

    come_back(cluster, task)
    cluster.run(30)

    assert ids(cluster.running("db")) == [task.id]
    assert cluster.service("db").update_status.state != pb.UPDATE_STATE_UPDATING


def test_the_original_task_is_kept_when_its_stand_in_also_loses_its_node(cluster):
    task = start(cluster, a_service())
    go_down(cluster, task)
    cluster.run(5)
    (stand_in,) = cluster.running()
    go_down(cluster, stand_in)

    come_back(cluster, stand_in)
    come_back(cluster, task)
    cluster.run(5)

    assert ids(cluster.serving()) == [task.id]
