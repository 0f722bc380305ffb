"""Which backup a volume gets when it has both files and dumps, and which volumes a dump replaces."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.backups.restore.restore_plans import plan_restore
from swarmlet.backups.snapshots import choose_snapshot, choose_source
from swarmlet.rules.data.volumes import VolumeKey
from tests.builders import a_cluster, make_store
from tests.unit.backups.builders import a_host, a_user

DUMP = pb.BackupSnapshot(id="dump", kind="dump", service="db", time={"seconds": 20})


def files_of(volume, seconds=10, service="web"):
    return pb.BackupSnapshot(
        id="files", kind="volume", service=service, volume=volume, time={"seconds": seconds}
    )


def a_reader(*volumes, **policy):
    service = a_user("web", *volumes, **policy)
    for mount in service.spec.task_template.container_spec.mounts:
        mount.read_only = True
    return service


def planned(name, snapshots, *services):
    view = make_store(a_cluster(), a_host("a"), *services).view
    request = pb.RestoreVolumeRequest(name=name)
    snapshot = choose_snapshot(view, VolumeKey(name), snapshots, request, None)
    assert choose_source(view, snapshots, request) == snapshot
    return plan_restore(view, VolumeKey(name), snapshot, None, "", snapshots)


@pytest.mark.parametrize(
    "reader", [a_reader("data", stop=True), a_reader("data"), a_reader()], ids=["saves", "off", "unmounted"]
)
def test_a_databases_only_volume_gets_its_newest_dump_or_file_backup(reader):
    services = a_user("db", "data", database="postgres"), reader

    assert planned("data", [files_of("data"), DUMP], *services).snapshot.id == "dump"
    assert planned("data", [DUMP, files_of("data", 30)], *services).snapshot.id == "files"


@pytest.mark.parametrize("policy", [{"stop": True}, {}], ids=["saves", "off"])
def test_a_dump_does_not_substitute_for_files_that_another_service_backs_up(policy):
    services = a_user("db", "data", "uploads", database="postgres"), a_reader("uploads", **policy)

    data, uploads = (planned(name, [files_of("uploads"), DUMP], *services) for name in ("data", "uploads"))

    assert (data.snapshot.id, data.keys, uploads.snapshot.id) == ("dump", [VolumeKey("data")], "files")
    assert ("has a newer dump" in "".join(uploads.warnings)) == (not policy)


def test_a_dump_that_replaces_the_files_of_a_removed_service_says_how_to_get_them():
    plan = planned("data", [files_of("uploads"), DUMP], a_user("db", "data", "uploads", database="postgres"))

    (warning,) = plan.warnings
    assert warning.endswith('"swarmlet volume restore --at 1970-01-01T00:00:10Z uploads"')


@pytest.mark.parametrize(("seconds", "expected"), [(25, "dump"), (35, "files")])
def test_a_service_name_resolves_to_the_backup_method_that_it_had_at_that_time(seconds, expected):
    request = pb.RestoreVolumeRequest(name="db", at={"seconds": seconds})

    assert choose_source(make_store().view, [DUMP, files_of("data", 30, "db")], request).id == expected


@pytest.mark.parametrize("policy", [{"command": "dump", "restore_command": "load"}, {"database": "postgres"}])
def test_an_unknown_programs_dump_warns_of_the_other_files_in_its_only_volume(policy):
    services = a_user("db", "data", **policy), a_reader("data", stop=True)

    plan = planned("data", [files_of("data"), DUMP], *services)

    assert ("only what the dump has put there" in "".join(plan.warnings)) == ("command" in policy)


def test_a_dump_covers_a_known_databases_directory_even_if_another_service_saves_its_files():
    database = a_user("db", "data", "logs", database="postgres")
    database.spec.task_template.container_spec.mounts[0].target = "/var/lib/postgresql/data"

    data, logs = (
        planned(name, [files_of("data"), DUMP], database, a_reader("data", stop=True))
        for name in ("data", "logs")
    )

    assert (data.snapshot.id, logs.keys) == ("dump", [VolumeKey("logs"), VolumeKey("data")])


def test_the_error_for_a_time_before_a_nodes_backups_names_its_oldest_backup():
    untagged, tagged = files_of("data", 10), files_of("data", 30)
    tagged.node = "a"
    request = pb.RestoreVolumeRequest(name="data", origin="a", at={"seconds": 20})

    with pytest.raises(NotFound, match="its oldest is of 1970-01-01 00:00:30"):
        choose_source(make_store().view, [untagged, tagged], request)
