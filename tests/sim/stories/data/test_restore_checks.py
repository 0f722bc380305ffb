"""Every restore is checked before it stops a service, and replaces its volumes together."""

import asyncio
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.restore.volume_restores import Restores
from swarmlet.backups.scheduled import runner
from tests.sim.harness.data_histories import repository
from tests.sim.harness.data_histories.swarm import (
    CREATE,
    DATA,
    DUMPS,
    UPDATE,
    UPLOADS,
    YEARLY,
    advice_in,
    other_node,
    with_backups,
)
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import VolumeEngine


def running_ids(swarm):
    return {task.id for task in swarm.operator.running()}


@story(with_backups, {"mode": "global"}, {"mode": "replicas"}, {"mode": "replicas-since-the-dump"})
async def test_a_dump_is_restored_into_one_node_s_copy_after_the_advised_stop(swarm):
    mode = {"global": "--mode global", "replicas": "--replicas 3"}.get(swarm.case["mode"], "")
    await swarm.run(f"{CREATE} --name db {mode} {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db", *([] if mode else ["service scale db=3"]))
    swarm.write("db", "data", b"present")
    restore = "volume restore --node w0 data"
    await swarm.run(advice_in((await swarm.operator.run(restore)).stderr))
    await asyncio.sleep(10)

    await swarm.run(restore)

    assert [swarm.volumes(node)["data"].data for node in ("w0", "w1")] == [b"saved", b"present"]
    assert (set(swarm.nodes("db")), list(swarm.view.volume_claims)) == ({"w1", "w2"}, [])


@story(with_backups, {"source": "backup"}, {"source": "kept"})
async def test_a_global_reader_blocks_a_restore_before_anything_stops_and_the_advice_works(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {UPLOADS} {YEARLY} ok:1")
    swarm.write("web", "uploads", b"saved")
    await swarm.run("backup now web")
    swarm.write("web", "uploads", b"newer")
    restore, expected = "volume restore uploads", b"saved"
    if swarm.case["source"] == "kept":
        restore, expected = undo_in(await swarm.run(restore)), b"newer"
    await swarm.run(f"{CREATE} --name proxy --mode global {UPLOADS},readonly ok:1")
    task_ids = running_ids(swarm)

    refusal = await swarm.operator.run(restore)

    assert (refusal.status, running_ids(swarm)) == (1, task_ids)
    await swarm.run(advice_in(refusal.stderr), restore)
    assert swarm.read("web", "uploads") == [expected]


@story(with_backups)
async def test_a_reader_that_starts_during_a_restore_does_not_cause_the_service_to_be_stopped(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {UPLOADS} {YEARLY} ok:1", "backup now web")
    labelled = "--constraint node.labels.proxy==yes"
    await swarm.run(f"{CREATE} --detach --name proxy --mode global {labelled} {UPLOADS},readonly ok:1")
    task_ids, leader = running_ids(swarm), swarm.world.leader()

    def add_label(tx):
        with tx.edit(tx.get(pb.Node, swarm.nodes("web")[0])) as node:
            node.spec.labels["proxy"] = "yes"

    with mock.patch.object(repository, "TRANSFER_SECONDS", 20):
        restore = asyncio.ensure_future(swarm.operator.run("volume restore uploads"))
        await asyncio.sleep(5)
        await swarm.world.in_process(leader.address, lambda: leader.store.update(add_label))
        assert "service proxy uses volume uploads" in (await restore).stderr

    assert task_ids <= running_ids(swarm)


def undo_in(result):
    return result.stdout.partition("To return to it: swarmlet ")[2].splitlines()[0]


@story(with_backups)
async def test_undoing_a_restore_is_refused_if_it_would_separate_volumes_that_have_moved_since(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {DATA} {UPLOADS} {YEARLY} ok:1")
    swarm.write("web", "data", b"rows")
    undo = undo_in(await swarm.run("backup now web", "volume restore data"))
    await swarm.run(f"volume move data {other_node(swarm, 'web')}")
    task_ids = running_ids(swarm)

    refusal = await swarm.operator.run(undo)

    assert "also need the volume uploads" in refusal.stderr
    assert running_ids(swarm) == task_ids


@contextmanager
def refusing_to_install(refused_name):
    install = VolumeEngine._install

    def install_others(engine, name, request):
        if name == refused_name:
            raise FailedPrecondition("it is in use by a container")
        install(engine, name, request)

    with mock.patch.object(VolumeEngine, "_install", install_others):
        yield


async def database_with_two_volumes(swarm):
    await swarm.run(f"{CREATE} --name db --pin-volumes {DATA} --mount source=wal,target=/wal {DUMPS} ok:1")
    for volume in ("data", "wal"):
        swarm.write("db", volume, b"saved")
    await swarm.run("backup now db")
    for volume in ("data", "wal"):
        swarm.write("db", volume, b"present")


def contents(swarm):
    return [*swarm.read("db", "data"), *swarm.read("db", "wal")]


@story(with_backups, {"then": "fixed"}, {"then": "new-leader"}, {"then": "cancelled"})
async def test_a_database_waits_while_only_one_of_its_volumes_is_replaced(swarm):
    await database_with_two_volumes(swarm)

    with refusing_to_install("wal"):
        result = await swarm.operator.run("volume restore data")
        assert (result.status, "in use by a container" in result.stderr) == (1, True)
        if swarm.case["then"] == "new-leader":
            swarm.world.crash("m0", power=False)
            swarm.world.start("m0")
        await asyncio.sleep(30)
        assert contents(swarm) == []
        if swarm.case["then"] == "cancelled":
            await swarm.run(advice_in(result.stderr))
    await asyncio.sleep(30)

    assert contents(swarm) == [b"saved", b"present" if swarm.case["then"] == "cancelled" else b"saved"]


@story(with_backups, {"node": "same"}, {"node": "other"})
async def test_a_database_starts_again_if_a_failed_restore_has_changed_none_of_its_volumes(swarm):
    await database_with_two_volumes(swarm)
    is_in_place = swarm.case["node"] == "same"
    node = swarm.nodes("db")[0] if is_in_place else other_node(swarm, "db")

    with refusing_to_install("data" if is_in_place else "wal"):
        assert (await swarm.operator.run(f"volume restore --node {node} data")).status
        await asyncio.sleep(15)

    assert contents(swarm) == [b"present", b"present"]


@story(with_backups, {"command": "export"}, {"command": "into"})
async def test_a_dump_from_another_node_than_the_origin_flag_gets_a_warning(swarm):
    await swarm.run(f"{CREATE} --name db --mode global {DATA} {DUMPS} ok:1", "backup now db")
    export = f"backup export --output {swarm.directory / 'dump'}"
    command = export if swarm.case["command"] == "export" else "volume restore --into copy --node w0"

    result = await swarm.run(f"{command} --origin w2 db")

    assert "the dump has the data of w0, not of w2" in result.stderr


@story(with_backups)
async def test_a_service_inherits_the_last_backup_success_of_a_removed_service_on_its_volume(swarm):
    await swarm.run(f"{CREATE} --name old --pin-volumes {DATA} {YEARLY} ok:1", "backup now old")
    await swarm.run(f"{CREATE} --name new --pin-volumes {DATA} {YEARLY} ok:1", "service rm old")
    await asyncio.sleep(5)

    assert swarm.view.services.by_name("new").backup_status.HasField("last_success")


@story(with_backups)
async def test_a_backup_is_retried_until_its_volume_exists(swarm):
    await swarm.run(f"{CREATE} --name db --replicas 0 {DATA} {YEARLY} ok:1")

    with mock.patch.object(runner, "RETRY_DELAY", timedelta(seconds=10)):
        assert (await swarm.operator.run("backup now db")).status
        await swarm.run(f"{UPDATE} --replicas 1 db")
        await asyncio.sleep(15)

    assert len(swarm.repository.saved) == 1


@story(with_backups)
async def test_a_dump_taken_when_there_were_several_copies_is_restored_for_the_only_replica(swarm):
    await swarm.run(f"{CREATE} --name db --replicas 3 {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db", "service scale db=1")
    swarm.write("db", "data", b"present")

    await swarm.run("volume restore data")

    assert swarm.read("db", "data") == [b"saved"]


@story(with_backups)
async def test_a_per_replica_volume_is_restored_although_each_node_has_a_copy_of_another_volume(swarm):
    mounts = "--mount 'source=data-{{.Task.Slot}},target=/data' --mount source=certs,target=/certs,readonly"
    await swarm.run(f"{CREATE} --name db --replicas 2 {mounts} {DUMPS} ok:1")
    (node,) = (task.node_id for task in swarm.operator.running() if task.slot == 1)
    swarm.volumes(node)["data-1"].data = b"saved"
    await swarm.run("backup now db")
    swarm.volumes(node)["data-1"].data = b"present"

    await swarm.run("volume restore data-1")

    assert (swarm.volumes(node)["data-1"].data, node in swarm.nodes("db")) == (b"saved", True)


@story(with_backups)
async def test_a_restore_on_one_node_does_not_pull_all_stopped_replicas_to_that_node(swarm):
    await swarm.run(f"{CREATE} --name db --replicas 3 {DATA} {DUMPS} ok:1", "backup now db")

    await swarm.run("service scale db=0", "volume restore --node w0 data", "service scale db=3")

    assert sorted(swarm.nodes("db")) == ["w0", "w1", "w2"]


@story(with_backups)
async def test_a_restore_test_loads_no_dump_on_a_node_that_the_service_must_avoid(swarm):
    await swarm.run(f"{CREATE} --name db --mode global --constraint node.hostname==w1 {DATA} {DUMPS} ok:1")
    await swarm.run("backup now db")
    inspect = Restores._inspect

    async def inspect_with_full_disk(restores, node_id, name):
        return pb.VolumeFacts() if node_id == "w1" else await inspect(restores, node_id, name)

    with mock.patch.object(Restores, "_inspect", inspect_with_full_disk):
        await swarm.operator.run("backup verify db")

    assert not swarm.repository.read
    await swarm.run("backup verify db")
