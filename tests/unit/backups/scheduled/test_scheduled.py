"""Backup jobs on the leader: their schedules, the stop of a service, and what the runner stores."""

import asyncio
import json
from contextlib import asynccontextmanager
from datetime import UTC, timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.backups.jobs import service_job
from swarmlet.backups.repository import INCOMPLETE, LOCKED, NO_REPOSITORY, ResticError
from swarmlet.backups.restore.dump_loader import Loaded
from swarmlet.backups.restore.volume_restores import NoRoom
from swarmlet.backups.scheduled.copies import check_readable, copies_of, dump_task
from swarmlet.backups.scheduled.runner import REHEARSAL_PERIOD, RETRY_DELAY, BackupRunner
from swarmlet.backups.state import editing_status
from swarmlet.control.agents import TransientError
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.replacement import replace
from swarmlet.monitoring.view_model import ViewModel
from swarmlet.rules.data.backup_coverage import unsaved_volumes
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.store.tables import wrap
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_cluster, a_node, a_secret, a_service, a_task, make_store
from tests.unit.manager.harness import Cluster

CONFIG = pb.BackupConfig(repository="s3:https://s3.test/bucket", secret="backups")
SUMMARY = json.dumps({"snapshot_id": "abc", "total_bytes_processed": 7}).encode()


def a_database(replicas=1, **policy):
    service = a_service("db", replicas, backup=pb.BackupPolicy(cron="0 * * * *", **policy))
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    return service


def a_host(name, *volumes, **fields):
    node = a_node(name, id=name, **fields)
    node.description.engine.runtime = "docker"
    node.description.feature_level = FEATURE_LEVEL
    node.description.volumes.names.extend(volumes)
    return node


def change_cluster(cluster, **fields):
    def change(tx):
        with tx.edit(cluster.view.cluster()) as changed:
            changed.ClearField("recovery")
            changed.MergeFrom(pb.Cluster(**fields))

    cluster.commit(change)


# ---- schedules and stops, with all controllers


@pytest.fixture
def cluster():
    with Cluster(a_node("one"), a_node("two")) as cluster:
        change_cluster(cluster, spec=pb.ClusterSpec(backup=CONFIG))
        cluster.add(a_database(stop=True))
        cluster.run(10)
        yield cluster


def status_of(cluster):
    return cluster.service("db").backup_status


def test_a_backup_run_is_queued_on_schedule_and_is_overdue_an_hour_later(cluster):
    due = status_of(cluster).next_run.ToDatetime(UTC)

    cluster.run(7200, until=lambda: status_of(cluster).HasField("queued_at"))

    job = service_job(cluster.service("db"))
    assert due <= cluster.now < due + timedelta(seconds=1)
    assert [job.state(due + timedelta(minutes=m)) for m in (59, 61)] == ["queued", "overdue"]


def test_a_restored_swarm_queues_no_backup_until_it_is_resumed(cluster):
    change_cluster(cluster, recovery=pb.Recovery())
    cluster.run(7200)
    assert not status_of(cluster).HasField("queued_at")

    change_cluster(cluster)
    cluster.settle()

    assert status_of(cluster).HasField("queued_at")


def test_a_successful_backup_in_another_repository_does_not_count(cluster):
    def succeed(tx):
        with editing_status(tx, cluster.service("db").id) as status:
            status.runs, status.repository = 1, CONFIG.repository
            status.last_success.FromDatetime(cluster.now)

    cluster.commit(succeed)
    cluster.settle()
    assert service_job(cluster.service("db")).state(cluster.now) == "ok"

    change_cluster(cluster, spec=pb.ClusterSpec(backup=pb.BackupConfig(repository="s3:s3.test/other")))
    cluster.settle()

    assert not status_of(cluster).HasField("last_success")
    assert service_job(cluster.service("db")).state(cluster.now) == "scheduled"


def stop_for(cluster, seconds):
    def hold(tx):
        with editing_status(tx, cluster.service("db").id) as status:
            status.stopped_until.FromDatetime(cluster.now + timedelta(seconds=seconds))

    cluster.commit(hold)
    (task,) = cluster.running("db")
    context = PlanContext(cluster.view, cluster.service("db"), cluster.now)
    cluster.commit(replace(context, task, pb.REPLACEMENT_CAUSE_BACKUP))
    return task.node_id


def test_stopped_service_starts_on_its_node_by_the_deadline_without_the_runner(cluster):
    node_id = stop_for(cluster, 600)
    cluster.change_leader()

    cluster.run(599)
    assert cluster.serving("db") == []
    cluster.run(2)

    assert [task.node_id for task in cluster.running("db")] == [node_id]


@pytest.mark.parametrize("change", [{"replicas": 2}, {"image": "image:2"}])
def test_an_update_starts_no_task_while_the_volume_is_being_backed_up(cluster, change):
    stop_for(cluster, 600)
    cluster.run(5)

    cluster.update_service("db", **change)
    cluster.run(590)

    assert [task for task in cluster.wanted("db") if task.desired_state != pb.TASK_STATE_READY] == []
    assert sum(task.HasField("running_since") for task in cluster.tasks("db")) == 1
    cluster.run(30)
    assert cluster.images("db") == [change.get("image", "image:1")] * change.get("replicas", 1)


# ---- which copies are read


def test_the_claimed_copy_is_backed_up_even_without_a_task():
    service, key = a_database(0), VolumeKey("data")
    claim = pb.VolumeClaim(id=key.claim_id, spec=pb.VolumeClaimSpec(name="data", replica=1, node_id="two"))
    view = make_store(service, claim, a_host("one", "data"), a_host("two", "data")).view

    assert [(copy.key, copy.node_id) for copy in copies_of(view, service, NOW)] == [(key, "two")]


def test_volumes_of_the_same_name_on_several_nodes_are_distinguished():
    service = a_database(2)
    tasks = a_task(service, 1, node_id="one"), a_task(service, 2, node_id="two")
    view = make_store(service, a_host("one"), a_host("two"), *tasks).view

    assert [copy.node_tag for copy in copies_of(view, service, NOW)] == ["one", "two"]


@pytest.mark.parametrize(
    ("nodes", "error"),
    [
        ([a_host("one")], "not clear which node"),
        ([a_host("one", "data"), a_host("two", "data")], "not clear which node"),
        ([a_host("one", "data", state=pb.NODE_STATE_DOWN)], "one, which has the volume data, is down"),
    ],
)
def test_a_volume_that_may_be_the_wrong_copy_is_not_backed_up(nodes, error):
    service = a_database(0)
    view = make_store(service, *nodes).view
    (copy,) = copies_of(view, service, NOW)

    with pytest.raises(FailedPrecondition, match=error):
        check_readable(view, copy)


# ---- the runner


class ScriptedRestic:
    """Fails its first calls with the given exit codes; 0 succeeds, and None never ends.

    An error in their place is raised.
    """

    def __init__(self, *exit_codes):
        self.exit_codes, self.calls = list(exit_codes), []

    async def run(self, args, **_):
        self.calls.append(args[0])
        exit_code = self.exit_codes.pop(0) if self.exit_codes else 0
        if exit_code is None:
            await asyncio.Future()
        if isinstance(exit_code, Exception):
            raise exit_code
        if exit_code:
            error = ResticError(f"status {exit_code}", exit_code)
            error.output = SUMMARY
            raise error
        return SUMMARY


@asynccontextmanager
async def running(restic, service, *others, restores=None):
    secret = a_secret("backups", b"RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two")
    cluster = a_cluster(spec=pb.ClusterSpec(backup=CONFIG))
    store = make_store(cluster, service, secret, a_host("one", "data"), *others)

    async def state(passphrase):
        return b"state"

    runner = asyncio.create_task(
        BackupRunner(store, restic, restores or ScriptedRestores(), state, lambda: NOW).run()
    )
    try:
        yield store
    finally:
        await cancel(runner)


async def until(store, condition):
    with store.watching() as watcher:
        async with asyncio.timeout(20):
            while not condition():
                await watcher.next()


async def status_after_a_run(restic, service):
    async with running(restic, service) as store:
        await until(store, lambda: store.view.services.get(service.id).backup_status.runs)
        return store.view.services.get(service.id).backup_status


def queued(**policy):
    service = a_database(0, **policy)
    service.backup_status.queued_at.FromDatetime(NOW)
    return service


async def test_the_first_backup_creates_the_repository_and_is_followed_by_a_state_backup_and_prune():
    restic = ScriptedRestic(NO_REPOSITORY)

    async with running(restic, queued()) as store:
        await until(store, lambda: store.view.cluster().backups.prune.runs)

    status = store.view.services.by_name("db").backup_status
    assert restic.calls == ["backup", "init", "backup", "backup", "forget"]
    assert (status.error, status.size_bytes, list(status.volumes)) == ("", 7, ["data"])


async def test_locked_repository_is_reported_and_tried_again_later():
    restic = ScriptedRestic(LOCKED, 0, LOCKED)

    status = await status_after_a_run(restic, queued())

    assert restic.calls == ["backup", "unlock", "backup"]
    assert (status.error, status.queued_at.ToDatetime(UTC)) == ("status 11", NOW + RETRY_DELAY)


async def test_run_that_loses_its_node_is_reported_and_tried_again_later():
    status = await status_after_a_run(ScriptedRestic(TransientError("disconnected")), queued())

    assert (status.error, status.queued_at.ToDatetime(UTC)) == ("disconnected", NOW + RETRY_DELAY)


async def edit(store, stored, **fields):
    def change(tx):
        with tx.edit(tx.get(type(stored), stored.id)) as changed:
            changed.MergeFrom(type(stored)(**fields))

    await store.update(change)


async def status_after(store, service, change):
    """The status after a run that has begun before the change."""
    await until(store, lambda: not store.view.services.get(service.id).backup_status.HasField("queued_at"))
    for _ in range(20):
        await asyncio.sleep(0)
    await change
    await until(store, lambda: store.view.services.get(service.id).backup_status.runs)
    return store.view.services.get(service.id).backup_status


async def test_backup_waits_for_the_move_of_its_volume():
    service, spec = queued(), pb.VolumeClaimSpec(name="data", replica=1, node_id="one")
    claim = pb.VolumeClaim(id=VolumeKey("data").claim_id, spec=spec)
    claim.move.state = pb.VOLUME_MOVE_STATE_COPYING

    async with running(ScriptedRestic(), service, claim) as store:
        done = pb.VolumeMove(state=pb.VOLUME_MOVE_STATE_DONE)
        status = await status_after(store, service, edit(store, claim, move=done))

    assert (status.error, status.repository) == ("", CONFIG.repository)


async def test_dump_waits_for_a_task_that_starts():
    service = queued(command="dump")
    task = a_task(service, 1, pb.TASK_STATE_STARTING, node_id="one")

    async with running(ScriptedRestic(), service, task) as store:
        started = pb.TaskStatus(state=pb.TASK_STATE_RUNNING)
        status = await status_after(store, service, edit(store, task, status=started))

    assert status.error == ""


async def test_dump_is_repeated_in_another_task_if_its_task_is_stopped():
    service = queued(command="dump")
    old, new = (a_task(service, slot, pb.TASK_STATE_RUNNING, node_id="one") for slot in (1, 2))

    class Interrupted(ScriptedRestic):
        async def run(self, args, **how):
            await edit(store, old, desired_state=pb.TASK_STATE_SHUTDOWN)
            return await super().run(args, **how)

    async with running(Interrupted(1), service, old, new) as store:
        status = await status_after(store, service, asyncio.sleep(0))

    assert status.error == ""


def test_a_replica_with_another_volume_does_not_make_the_first_replicas_dump():
    service = queued(command="dump")
    service.spec.task_template.container_spec.mounts[0].source = "data-{{.Task.Slot}}"
    tasks = (
        a_task(service, 1, pb.TASK_STATE_PENDING),
        a_task(service, 2, pb.TASK_STATE_RUNNING, node_id="one"),
    )

    assert dump_task(make_store(service, a_host("one"), *tasks).view, service) is None


async def test_incomplete_snapshot_is_a_failure_and_loses_its_tags():
    restic = ScriptedRestic(INCOMPLETE)

    status = await status_after_a_run(restic, queued())

    assert restic.calls == ["backup", "tag"]
    assert (status.error, status.HasField("last_success")) == ("status 3", False)


@pytest.mark.parametrize("exit_code", [0, 1, None])
async def test_the_backup_stop_is_lifted_after_success_failure_or_timeout(exit_code):
    status = await status_after_a_run(ScriptedRestic(0, exit_code), queued(stop=True, timeout_ns=10**8))

    assert not status.HasField("stopped_until")
    assert bool(status.error) == (exit_code != 0)


async def test_new_leader_repeats_an_interrupted_run():
    service = a_database(0)
    service.backup_status.started_at.FromDatetime(NOW)

    status = await status_after_a_run(ScriptedRestic(), service)

    assert status.HasField("last_success")


# ---- rehearsals


class WithDump(ScriptedRestic):
    async def snapshots(self, *_):
        return [pb.BackupSnapshot(kind="dump", service="db")]


class ScriptedRestores:
    def __init__(self, outcome=None):
        self.outcome = outcome

    async def misplaced_data(self, _):
        return []

    async def rehearse(self, *_):
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


async def service_after_its_jobs(service, outcome):
    task = a_task(service, 1, pb.TASK_STATE_RUNNING, node_id="one")
    async with running(WithDump(), service, task, restores=ScriptedRestores(outcome)) as store:

        def is_idle():
            status = store.view.services.get(service.id).rehearsal_status
            is_due = status.HasField("queued_at") or status.HasField("started_at")
            return store.view.cluster().backups.prune.runs and not is_due

        await until(store, is_idle)
        return store.view.services.get(service.id)


@pytest.mark.parametrize(
    ("policy", "due_in", "runs"),
    [
        ({"database": "postgres"}, None, 1),
        ({"database": "postgres"}, REHEARSAL_PERIOD, 0),
        ({"database": "postgres"}, timedelta(0), 1),
        ({"database": "postgres"}, timedelta(days=400), 1),
        ({"command": "dump"}, None, 0),
    ],
)
async def test_database_is_rehearsed_after_its_first_backup_and_then_weekly(policy, due_in, runs):
    service = queued(**policy)
    if due_in is not None:
        service.rehearsal_status.next_run.FromDatetime(NOW + due_in)

    status = (await service_after_its_jobs(service, Loaded(tables=2, rows=5))).rehearsal_status

    assert (status.runs, status.summary) == (runs, "tables: 2, rows: 5" if runs else "")
    assert not runs or status.next_run.ToDatetime(UTC) == NOW + REHEARSAL_PERIOD


@pytest.mark.parametrize(
    ("outcome", "is_problem"),
    [(FailedPrecondition("truncated"), True), (Loaded(tables=2), True), (NoRoom("full"), False)],
)
async def test_failed_rehearsal_is_a_problem_unless_no_node_had_room(outcome, is_problem):
    service = await service_after_its_jobs(queued(database="mysql"), outcome)

    assert service.rehearsal_status.error and not service.backup_status.error
    expected = [("critical", "The restore test of db has failed")] if is_problem else []
    assert problems(a_cluster(spec=pb.ClusterSpec(backup=CONFIG)), service) == expected


async def test_error_of_a_job_is_stored_without_the_command_that_it_quotes():
    service = queued(database="mysql", restore_command="mysql -phunter2 (")

    service = await service_after_its_jobs(service, FailedPrecondition("line 1: `mysql -phunter2 ('"))

    assert service.rehearsal_status.error == "line 1: `mysql ********'"


# ---- the dashboard


def problems(*objects, hours=0, kind="backup"):
    model = ViewModel()
    model.apply(pb.WatchEvent(object=wrap(each)) for each in objects)
    model.changes(NOW.timestamp() + hours * 3600)
    return [(each.severity, each.title) for each in model.problems if each.kind == kind]


def test_failed_and_overdue_jobs_are_problems():
    service, cluster = a_database(), a_cluster(spec=pb.ClusterSpec(backup=CONFIG))
    service.backup_status.due_at.FromDatetime(NOW)
    assert problems(cluster, service) == []
    assert problems(cluster, service, hours=2) == [("critical", "The backup of db is overdue")]

    cluster.backups.prune.error = "locked"
    assert problems(cluster, service) == [("warning", "The removal of old backups has failed")]

    cluster.recovery.SetInParent()
    assert problems(cluster, service, hours=2) == []


def test_data_without_a_backup_is_a_problem_in_a_swarm_with_a_repository():
    service, cluster = a_database(), a_cluster(spec=pb.ClusterSpec(backup=CONFIG))
    service.spec.ClearField("backup")

    assert problems(cluster, service) == [("warning", "db has data without a backup")]
    assert problems(a_cluster(), service) == []


def test_a_path_of_the_node_without_a_backup_is_a_problem_unless_labelled_no_backup():
    service, cluster = a_database(), a_cluster(spec=pb.ClusterSpec(backup=CONFIG))
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_BIND, source="/srv/a", target="/a"
    )
    assert problems(cluster, service) == [("warning", "db has data without a backup")]

    service.spec.labels["swarmlet.no-backup"] = "/a"

    assert problems(cluster, service) == []


def test_a_project_folder_needs_a_backup_once_a_task_has_written_to_it():
    service, cluster, node = (
        a_database(),
        a_cluster(spec=pb.ClusterSpec(backup=CONFIG)),
        a_host("one", "data"),
    )
    service.spec.ClearField("backup")
    folder = node.description.volumes.folders.add(name="data")
    assert (problems(cluster, service, node), unsaved_volumes([service], [], [node])) == ([], {})

    folder.is_written = True

    assert problems(cluster, service, node) == [("warning", "db has data without a backup")]
    assert unsaved_volumes([service], [], [node]) == {"db": ["data"]}


def test_an_unwritten_folder_does_not_hide_a_volume_of_its_name_on_another_node():
    service = a_database()
    service.spec.ClearField("backup")
    cluster = a_cluster(spec=pb.ClusterSpec(backup=CONFIG))
    nodes = [a_host("one", "data"), a_host("two", "data")]
    # The second node reports only so many folders, and nothing about this one.
    nodes[0].description.volumes.folders.add(name="data")

    assert unsaved_volumes([service], [], nodes) == {"db": ["data"]}
    assert problems(cluster, service, *nodes) == [("warning", "db has data without a backup")]


def test_service_that_is_stopped_for_its_backup_is_no_problem_until_the_deadline():
    service = a_database(stop=True)
    service.backup_status.stopped_until.FromDatetime(NOW + timedelta(hours=2))
    task = a_task(service, 1, pb.TASK_STATE_READY, pb.TASK_STATE_READY, "one")

    assert problems(service, task, hours=1, kind="service") == []
    assert problems(service, task, hours=3, kind="service") == [("critical", "db does not run")]


@pytest.mark.parametrize(
    ("policy", "is_pinned", "unsaved"),
    [
        (None, True, {"app": ["a" * 64]}),
        ({}, False, {"app": ["a" * 64]}),
        ({}, True, {}),
        ({"command": "dump"}, False, {}),
    ],
)
def test_an_anonymous_volume_is_saved_by_a_dump_or_as_a_pinned_service_s_files(policy, is_pinned, unsaved):
    template = {"placement": {"pin_volumes": is_pinned}}
    service = pb.Service(spec=pb.ServiceSpec(name="app", backup=policy, task_template=template))
    volume = pb.Volume(name="a" * 64, unnamed={"service": "app", "target": "/data"}, claim={})

    assert unsaved_volumes([service], [volume], []) == unsaved
