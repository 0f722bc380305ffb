"""What a restore fills, which backups a service has, and what the leader does about leftovers."""

import asyncio
import json
import random
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.backups.databases.databases import DATABASES
from swarmlet.backups.restore import task_commands, volume_restores
from swarmlet.backups.restore.restore_plans import plan_load
from swarmlet.backups.restore.scratch_volumes import ScratchVolumes
from swarmlet.backups.scheduled.history import recall_backups
from swarmlet.backups.snapshots import choose_snapshot, choose_source, snapshots_of
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.util.task_set import cancel
from tests.builders import a_cluster, a_task, make_store
from tests.unit.backups.builders import DUMP, FILES, a_host, a_user
from tests.unit.control.fakes import FakeAgents


def planned(snapshot, name, *objects, **request):
    production = a_user("db", "data", database="postgres"), a_user("web", "uploads", stop=True)
    view = make_store(a_cluster(), a_host("a", "data"), a_host("b"), *production, *objects).view
    return plan_load(view, pb.LoadVolumeRequest(name=name, **request), snapshot, None)


def test_another_service_loads_a_dump_the_same_way_as_the_original_service():
    plan = planned(DUMP, "staging", a_user("staging", "copy"))

    assert (plan.service.spec.name, plan.keys, plan.policy.database) == (
        "staging",
        [VolumeKey("copy")],
        "postgres",
    )
    assert plan.is_copy


def test_a_new_volume_is_filled_by_the_original_services_program_on_its_node():
    plan = planned(DUMP, "scratch")

    assert (plan.service.spec.name, plan.stands_for, plan.node.id) == ("db", "data", "a")
    assert plan.keys == [VolumeKey("scratch")]


def test_a_volume_that_the_copy_shares_with_production_is_not_replaced():
    assert planned(DUMP, "copy", a_user("staging", "copy", "data", "log")).keys == [
        VolumeKey("copy"),
        VolumeKey("log"),
    ]


@pytest.mark.parametrize(
    ("snapshot", "name", "given", "error"),
    [
        (DUMP, "data", {}, "is the one that was backed up"),
        (DUMP, "db", {}, "is the one that was backed up"),
        (FILES, "web", {}, "is the one that was backed up"),
        (DUMP, "two", {}, "name one of first, second"),
        (DUMP, "data.swarmlet-restore", {}, "scratch volumes"),
        (DUMP, "first", {"database": "oracle"}, "one of postgres"),
        (FILES, "first", {"database": "postgres"}, "are for dumps"),
        (pb.BackupSnapshot(kind="dump"), "first", {}, "add --database"),
        (pb.BackupSnapshot(kind="dump"), "new", {}, "first create a service"),
    ],
)
def test_an_ambiguous_copy_or_one_that_would_replace_the_original_is_refused(snapshot, name, given, error):
    with pytest.raises(SwarmletError, match=error):
        planned(snapshot, name, a_user("two", "first", "second"), **given)


@pytest.mark.parametrize(
    ("name", "found"), [("db", DUMP), ("data", DUMP), ("web", FILES), ("uploads", FILES)]
)
def test_the_backup_of_a_removed_service_is_found_by_either_name(name, found):
    assert choose_source(make_store().view, [DUMP, FILES], pb.RestoreVolumeRequest(name=name)) == found


def test_a_restore_by_the_name_of_a_service_names_its_volumes():
    view = make_store(a_user("web", "uploads", "cache", stop=True)).view

    with pytest.raises(
        NotFound, match=r"name of a service: name its volume, (uploads or cache|cache or uploads)$"
    ):
        choose_snapshot(view, VolumeKey("web"), [FILES], pb.RestoreVolumeRequest(name="web"), None)


def test_a_service_inherits_no_snapshots_from_one_that_still_has_the_volume():
    renamed = a_user("pg", "data", database="postgres"), a_user("site", "uploads", stop=True)
    originals = a_user("db", "data", database="postgres"), a_user("web", "uploads", stop=True)
    alone, beside = make_store(*renamed).view, make_store(*renamed, *originals).view

    assert [snapshots_of(alone, [DUMP, FILES], name) for name in ("pg", "site")] == [[DUMP], [FILES]]
    assert [snapshots_of(beside, [DUMP, FILES], name) for name in ("pg", "site")] == [[], []]


@asynccontextmanager
async def running(job):
    task = asyncio.create_task(job)
    try:
        async with asyncio.timeout(20):
            yield
    finally:
        await cancel(task)


async def test_a_new_service_inherits_the_last_backup_time_of_its_volume():
    cluster = a_cluster()
    cluster.backups.state.last_success.FromSeconds(30)
    other, again = a_user("db", "other", database="postgres"), a_user("web", "uploads", "new", stop=True)
    store, restic = make_store(cluster, other, again), Mock(snapshots=AsyncMock(return_value=[DUMP, FILES]))

    async with running(recall_backups(store, restic)):
        await store.until(lambda: store.view.services.get(again.id).backup_status.volumes)

    status = store.view.services.get(again.id).backup_status
    assert (status.last_success.seconds, status.volumes) == (20, ["uploads"])
    assert not store.view.services.get(other.id).backup_status.HasField("last_success")
    assert restic.snapshots.await_count == 1


def agents_that_remove(removed):
    """They have every volume, and put the names of those that they remove into the queue."""

    async def call(node_id, request, *_, **__):
        if request.volume.remove:
            removed.put_nowait(request.volume.name)
        yield pb.AgentAnswer(volume=pb.VolumeAnswer(is_done=True, facts={"exists": True}))

    return Mock(call=call)


async def test_only_unused_scratch_volumes_are_removed():
    moved, filling, mounted, abandoned = (f"{name}.swarmlet-restore" for name in "abcd")
    claim = pb.VolumeClaim(id=VolumeKey("a").claim_id, spec=pb.VolumeClaimSpec(name="a", node_id="one"))
    claim.move.state, claim.move.filled_volume = pb.VOLUME_MOVE_STATE_STOPPING, moved
    user = a_user("user", mounted)
    waiting = a_task(user, 1, pb.TASK_STATE_PENDING)
    store = make_store(a_host("one", "data", moved, filling, mounted, abandoned), claim, user, waiting)
    removed = asyncio.Queue()

    scratch = ScratchVolumes(store, agents_that_remove(removed))
    async with scratch.reserved([filling]), running(scratch.remove_abandoned()):
        first = await removed.get()

    assert first == abandoned and removed.empty()


async def test_a_claimed_volume_with_the_name_of_a_scratch_volume_is_kept():
    claimed, abandoned = "a.swarmlet-restore", "b.swarmlet-restore"
    spec = pb.VolumeClaimSpec(name=claimed, node_id="one")
    claim = pb.VolumeClaim(id=VolumeKey(claimed).claim_id, spec=spec)
    store = make_store(a_host("one", claimed, abandoned), claim)
    removed = asyncio.Queue()

    async with running(ScratchVolumes(store, agents_that_remove(removed)).remove_abandoned()):
        first = await removed.get()

    assert first == abandoned and removed.empty()


@pytest.mark.parametrize(("statuses", "reason"), [([2, 2, 0], ""), ([2] * 1000, "starting up")])
async def test_a_restored_database_is_probed_until_it_responds(monkeypatch, statuses, reason):
    monkeypatch.setattr(task_commands, "PROBE_SECONDS", 0.001)
    monkeypatch.setattr(task_commands, "ANSWER_TIMEOUT_SECONDS", 0.2 if reason else 20)
    service, remaining = a_user("db", "data"), iter(statuses)
    view = make_store(service, a_host("one"), a_task(service, node_id="one")).view

    async def call(*_):
        yield pb.AgentAnswer(exec=pb.ExecOutput(stderr=b"starting up"))
        yield pb.AgentAnswer(exec=pb.ExecOutput(exit_code=next(remaining)))

    assert (
        await task_commands.until_database_answers(view, Mock(call=call), service.id, DATABASES["postgres"])
        == reason
    )


def a_server(*targets, **policy):
    service = a_user("staging", *(f"copy{number or ''}" for number in range(len(targets))), **policy)
    for mount, target in zip(service.spec.task_template.container_spec.mounts, targets, strict=True):
        mount.target = target
    return service


@pytest.mark.parametrize(
    ("server", "files", "error"),
    [
        (a_server("/data", database="postgres"), [], "files of PostgreSQL .* has no files of a database"),
        (a_server("/var/lib/mysql/", "/import"), [], "files of MariaDB or MySQL .* has no files of a"),
        (a_server("/var/lib/mysql"), ["18/docker/PG_VERSION"], "of MariaDB or MySQL .* those of PostgreSQL"),
        (a_server("/data", database="postgres"), ["18/docker/PG_VERSION"], "has no room"),
        (a_server("/import", "/var/lib/mysql", database="mysql"), [], "has no room"),
        (a_server("/srv/uploads"), [], "has no room"),
    ],
)
async def test_a_databases_files_are_replaced_only_by_files_of_the_same_database_type(
    monkeypatch, server, files, error
):
    """The node is full, which ends a restore that has passed the check."""
    found = [{"matches": [{"path": f"/volumes/uploads/{file}"}]} for file in files]
    restic = Mock(snapshots=AsyncMock(return_value=[FILES]), run=AsyncMock(return_value=json.dumps(found)))
    store = make_store(a_cluster(), a_host("a"), server, a_user("web", "uploads", stop=True))
    restores = volume_restores.Restores(store, Mock(), Mock(), restic, Mock(), random.Random(0))
    monkeypatch.setattr(volume_restores, "check_replacement", Mock())
    monkeypatch.setattr(volume_restores, "inspect_volume", AsyncMock(return_value=pb.VolumeFacts()))
    monkeypatch.setattr(restores.scratch, "remove", AsyncMock())

    async def requests():
        yield pb.LoadVolumeRequest(name="copy", backup={"name": "uploads"})

    with pytest.raises(SwarmletError, match=error):
        await anext(restores.load(requests(), own_id=""))


async def test_a_scripts_input_arrives_complete_in_bounded_chunks(monkeypatch):
    monkeypatch.setattr(task_commands, "CHUNK_BYTES", 4)
    received = []

    async def call(_node_id, _request, messages):
        while not (message := await anext(messages)).stdin_closed:
            received.append(message.stdin)
        yield pb.AgentAnswer(exec=pb.ExecOutput(exit_code=0))

    await task_commands.TaskCommands(make_store().view, Mock(call=call), pb.Task()).query(
        "psql", b"SELECT 1;"
    )

    assert received == [b"SELE", b"CT 1", b";"]


async def test_a_lost_node_makes_query_raise_but_run_return_a_failure_status():
    commands = task_commands.TaskCommands(
        make_store(a_host("one")).view, FakeAgents(), pb.Task(node_id="one")
    )

    assert (await commands.run(["true"])).status
    with pytest.raises(SwarmletError, match="node one: it is not available"):
        await commands.query("psql")
