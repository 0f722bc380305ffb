"""Scaling and one-off tasks protect the same data as updates and failover, wherever it is stored."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from tests.builders import a_service, a_task
from tests.unit.control.fakes import created, scaled, updated
from tests.unit.control.one_off_tasks import run
from tests.unit.control.volumes import a_host, fixture_with

NFS = {"name": "local", "options": {"type": "nfs", "o": "addr=192.0.2.1", "device": ":/db"}}
VOLUME = {"type": pb.MOUNT_TYPE_VOLUME, "source": "data"}
MOUNTS = {
    "local volume": VOLUME,
    "local path": {"type": pb.MOUNT_TYPE_BIND, "source": "/srv/db"},
    "nfs volume": {**VOLUME, "volume_options": {"driver_config": NFS}},
    "plugin volume": {**VOLUME, "volume_options": {"driver_config": {"name": "ceph"}}},
    "shared path": {"type": pb.MOUNT_TYPE_BIND, "source": "/mnt/nfs/db"},
}


@pytest.fixture(params=MOUNTS)
def storage(request):
    return request.param


@pytest.fixture(params=["declared", "recognized"])
def database(request, storage):
    service = a_service("db")
    service.spec.mode.replicated.replicas = 1
    task = service.spec.task_template
    is_declared = request.param == "declared"
    task.container_spec.mounts.add(target="/d" if is_declared else "/var/lib/mysql", **MOUNTS[storage])
    task.placement.MergeFrom(pb.Placement(single_writer=is_declared or None))
    return service


def a_fixture(*objects):
    node = a_host("c")
    node.description.volumes.shared_mounts.append("/mnt/nfs")
    return fixture_with(node, *objects, level=FEATURE_LEVEL)


async def test_a_second_replica_is_refused_unless_single_writer_is_false(database):
    fixture = a_fixture()
    service = await created(fixture, database.spec)
    spec = scaled(service, 2)

    with pytest.raises(FailedPrecondition, match=r"cannot have 2 replicas.*--single-writer=false"):
        await updated(fixture, service, spec)

    spec.task_template.placement.single_writer = False
    await updated(fixture, service, spec)


async def test_one_replica_per_node_avoids_a_shared_writer_only_for_local_data(database, storage):
    database.spec.task_template.placement.max_replicas = 1
    scaling = updated(a_fixture(database), database, scaled(database, 2))

    if storage.startswith("local"):
        await scaling
    else:
        with pytest.raises(FailedPrecondition, match="cannot have 2 replicas"):
            await scaling


async def test_scaling_is_allowed_if_each_replica_has_its_own_directory(database):
    (mount,) = database.spec.task_template.container_spec.mounts
    mount.source += "-{{.Task.Slot}}"
    if options := mount.volume_options.driver_config.options:
        options["device"] += "/{{.Task.Slot}}"

    await updated(a_fixture(database), database, scaled(database, 2))


async def test_a_stored_service_with_two_writers_remains_changeable(database):
    database.spec.mode.replicated.replicas = 2
    fixture, release = a_fixture(database), deepcopy(database.spec)
    release.task_template.container_spec.image = "db:2"

    service = await updated(fixture, database, release)
    service = await updated(fixture, service, service.spec, rollback="previous")
    stopped = scaled(service, 0)
    stopped.mode.replicated.stopped_replicas = 2
    service = await updated(fixture, service, stopped)
    for replicas in (2, 3, 1):
        service = await updated(fixture, service, scaled(service, replicas))

    with pytest.raises(FailedPrecondition, match="cannot have 2 replicas"):
        await updated(fixture, service, scaled(service, 2))


@pytest.mark.parametrize("database", ["recognized"], indirect=True)
@pytest.mark.parametrize("storage", ["nfs volume", "shared path"])
async def test_a_new_database_with_two_replicas_on_a_file_server_is_left_to_the_scheduler(database):
    response = await a_fixture().control.create_service(pb.CreateServiceRequest(spec=scaled(database, 2)))

    assert not any("can destroy a database" in warning for warning in response.warnings)


@pytest.mark.parametrize("command", [[], ["sh", "-c", "exec mysqld"]], ids=str)
async def test_a_one_off_task_may_not_start_a_second_server_on_the_same_data(database, command):
    fixture = a_fixture(database, a_task(database, node_id="a"))

    with pytest.raises(FailedPrecondition, match=r"a second (time|server)"):
        await run(fixture, reference="db", spec=pb.ExecSpec(command=command))


@pytest.mark.parametrize(
    ("program", "own", "shared"),
    [
        ("redis-server", "/data", "/run/redis"),
        ("postgres", "/var/lib/postgresql/data", "/var/lib/postgresql/archive"),
    ],
)
async def test_replicas_with_their_own_data_may_share_another_mount(program, own, shared):
    service = a_service("db")
    service.spec.mode.replicated.replicas = 1
    container = service.spec.task_template.container_spec
    container.args[:] = [program]
    container.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="own-{{.Task.Slot}}", target=own)
    container.mounts.add(target=shared, **VOLUME)

    changed = await updated(a_fixture(service), service, scaled(service, 2))

    assert changed.spec.mode.replicated.replicas == 2
