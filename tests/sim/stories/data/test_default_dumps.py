"""An official database whose backup names no method is dumped."""

from unittest import mock

from swarmlet.backups.repository import ResticError
from tests.sim.harness.data_histories.swarm import CREATE, UPDATE, UPLOADS, YEARLY, with_backups
from tests.sim.harness.story import story

DATABASE = f"{CREATE} --name db {YEARLY} --mount source=data,target=/var/lib/postgresql/data"


async def kinds(swarm):
    return sorted((await swarm.run("backup ls --format {{.Kind}} db")).stdout.split())


@story(with_backups, {"image": "postgres:17"}, {"image": "mirror.invalid/docker/library/postgres:17"})
async def test_a_running_database_is_dumped_and_restored_from_its_dump(swarm):
    await swarm.run(f"{DATABASE} {swarm.case['image']}")
    swarm.write("db", "data", b"rows")
    await swarm.run("backup now db")
    swarm.write("db", "data", b"damaged")

    await swarm.run("volume restore data")

    assert (await kinds(swarm), swarm.read("db", "data")) == (["dump"], [b"rows"])


@story(
    with_backups,
    {"rest": "--backup-stop postgres:17"},
    {"rest": "bitnami/postgres:17"},
    {"rest": "postgres:17 sleep 1000"},
    {"rest": "redis:7"},
)
async def test_other_programs_and_a_chosen_method_save_files(swarm):
    await swarm.run(f"{DATABASE} {swarm.case['rest']}", "backup now db")

    assert await kinds(swarm) == ["volume"]


@story(with_backups)
async def test_a_stopped_database_and_a_read_only_volume_are_saved_as_files(swarm):
    await swarm.run(f"{DATABASE} {UPLOADS},readonly postgres:17", "backup now db")
    assert await kinds(swarm) == ["dump", "volume"]

    await swarm.run("service scale db=0", "backup now db")

    assert await kinds(swarm) == ["dump", "volume", "volume", "volume"]


@story(with_backups)
async def test_a_database_that_no_dump_covers_keeps_its_files_and_fails_with_advice_that_works(swarm):
    await swarm.run(f"{DATABASE} {UPLOADS} postgres:17")

    result = await swarm.operator.run("backup now db")

    assert result.status and "--backup-stop" in result.stderr
    assert await kinds(swarm) == ["volume", "volume"]
    await swarm.run(f"{UPDATE} --backup-stop db", "backup now db")


@story(with_backups)
async def test_earlier_backups_of_files_are_restored_until_the_retention_drops_them(swarm):
    await swarm.run("swarm update --backup-keep last=2", f"{DATABASE} --backup-stop postgres:17")
    swarm.write("db", "data", b"files")
    await swarm.run("backup now db", f"{UPDATE} --backup-stop=false db")
    swarm.write("db", "data", b"damaged")

    await swarm.run("volume restore data")

    assert swarm.read("db", "data") == [b"files"]
    await swarm.run("backup now")
    await swarm.until_idle()
    assert await kinds(swarm) == ["dump", "volume"]
    await swarm.run("backup now")
    await swarm.until_idle()
    assert await kinds(swarm) == ["dump", "dump"]


@story(with_backups)
async def test_the_files_are_saved_if_the_dump_fails(swarm):
    await swarm.run(f"{DATABASE} postgres:17")

    with mock.patch.object(swarm.repository, "_dumped", side_effect=ResticError("access denied")):
        result = await swarm.operator.run("backup now db")

    assert result.status and "--backup-stop" in result.stderr
    assert await kinds(swarm) == ["volume"]


@story(with_backups)
async def test_the_files_are_kept_too_if_a_dump_can_read_only_one_database(swarm):
    flags = "--env MYSQL_RANDOM_ROOT_PASSWORD=yes --mount source=data,target=/var/lib/mysql"
    await swarm.run("swarm update --backup-keep last=1", f"{CREATE} --name db {YEARLY} {flags} mysql:8")

    await swarm.run("backup now")
    await swarm.until_idle()

    assert await kinds(swarm) == ["dump", "volume"]
