"""A backup that stops a service and an update of that service wait for each other, but not for ever."""

import asyncio
from datetime import timedelta
from unittest import mock

import yaml

from swarmlet.api import pb
from swarmlet.backups.repository import Restic
from swarmlet.backups.scheduled import runner, stopping
from tests.sim.harness.data_histories import repository
from tests.sim.harness.data_histories.swarm import CREATE, DATA, UPDATE, UPLOADS, YEARLY, with_backups
from tests.sim.harness.story import story

APP = f"{CREATE} --name app --pin-volumes {DATA} {YEARLY} --backup-stop ok:1"
LATE_RELEASE = f"{UPDATE} -d --update-monitor 30s --update-failure-action rollback --image late:1 app"


def state(swarm):
    return swarm.view.services.by_name("app").update_status.state


@story(with_backups, {"update": "before-the-backup"}, {"update": "before-its-stop"})
async def test_a_backup_does_not_hide_the_late_crash_of_a_release(swarm):
    await swarm.run(APP)
    run_restic = Restic.run

    async def run_after_pull(restic, args, **options):
        await asyncio.sleep(15 if args[0] == "cat" else 0)
        return await run_restic(restic, args, **options)

    with mock.patch.object(Restic, "run", run_after_pull):
        if swarm.case["update"] == "before-its-stop":
            await swarm.run("backup now --detach app")
        await swarm.run(LATE_RELEASE, "backup now app")

    assert state(swarm) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(with_backups)
async def test_a_backup_waits_a_limited_time_for_an_update_and_does_not_block_other_backups(swarm):
    await swarm.run(APP, "service scale app=2", f"{CREATE} --name web --pin-volumes {UPLOADS} {YEARLY} ok:1")
    await swarm.run(f"{UPDATE} --detach --update-delay 1h --image ok:2 app")

    with mock.patch.object(stopping, "UPDATE_WAIT", timedelta(seconds=30)):
        await swarm.run("backup now --detach app", "backup now web")
        assert [backup.service for backup in swarm.repository.saved] == ["web"]
        await swarm.run("backup now app")

    assert state(swarm) == pb.UPDATE_STATE_UPDATING


@story(with_backups, {"update": "paused"}, {"update": "held"})
async def test_a_backup_does_not_wait_for_an_update_that_needs_user_action(swarm):
    is_held = swarm.case["update"] == "held"
    await swarm.run(APP, "service scale app=2")
    release = "--update-canary 1 --image ok:2" if is_held else "--image late:1"
    await swarm.run(f"{UPDATE} --detach --update-monitor 30s {release} app")
    await asyncio.sleep(45)
    assert state(swarm) == (pb.UPDATE_STATE_HELD if is_held else pb.UPDATE_STATE_PAUSED)

    await swarm.run("backup now --detach app")
    await asyncio.sleep(15)

    assert swarm.repository.saved


async def deploy(swarm, image, migration_seconds):
    app = {
        "image": image,
        "volumes": ["data:/data"],
        "pre_start": [{"command": [str(migration_seconds)]}],
        "x-swarmlet": {"backup": {"cron": "0 3 1 7 *", "stop": True}},
    }
    file = swarm.directory / "compose.yaml"
    file.write_text(yaml.safe_dump({"name": "shop", "services": {"app": app}, "volumes": {"data": {}}}))
    await swarm.run(f"compose -f {file} up --pull never --detach")


def migrations(swarm):
    return {task.id for task in swarm.view.tasks if task.one_off == pb.ONE_OFF_PRE_START}


@story(with_backups)
async def test_a_migration_waits_for_a_backup_that_has_stopped_its_service(swarm):
    await deploy(swarm, "ok:1", 1)
    await asyncio.sleep(20)
    earlier_migrations = migrations(swarm)

    with mock.patch.object(repository, "TRANSFER_SECONDS", 40):
        await swarm.run("backup now --detach shop_app")
        await asyncio.sleep(5)
        await deploy(swarm, "ok:2", 1)
        await asyncio.sleep(20)
        assert migrations(swarm) <= earlier_migrations
        await asyncio.sleep(40)

    assert [task.spec.container_spec.image for task in swarm.operator.running()] == ["ok:2"]


@story(with_backups)
async def test_a_migration_that_outlasts_the_backups_wait_fails_the_backup_which_is_retried(swarm):
    await deploy(swarm, "ok:1", 1)
    await asyncio.sleep(20)
    await deploy(swarm, "ok:2", 100)

    with (
        mock.patch.object(stopping, "UPDATE_WAIT", timedelta(seconds=5)),
        mock.patch.object(runner, "RETRY_DELAY", timedelta(seconds=70)),
    ):
        assert "a pre_start step" in (await swarm.operator.run("backup now shop_app")).stderr
        await asyncio.sleep(80)

    assert len(swarm.repository.saved) == 1


@story(with_backups)
async def test_a_backup_does_not_hide_the_late_crash_of_a_release_whose_task_has_started_late(swarm):
    await swarm.run(APP)
    with mock.patch.object(repository, "TRANSFER_SECONDS", 60):
        await swarm.run("backup now --detach app")
        await asyncio.sleep(5)
    await swarm.run(LATE_RELEASE)
    await asyncio.sleep(70)
    assert [task.spec.container_spec.image for task in swarm.operator.running()] == ["late:1"]

    with mock.patch.object(stopping, "UPDATE_WAIT", timedelta(seconds=5)):
        await swarm.run("backup now app")
    await asyncio.sleep(30)

    assert state(swarm) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(with_backups)
async def test_a_long_queued_backup_does_not_hide_the_late_crash_of_a_release(swarm):
    await swarm.run(APP, f"{CREATE} --name web --pin-volumes {UPLOADS} {YEARLY} ok:1")
    with mock.patch.object(repository, "TRANSFER_SECONDS", 90):
        await swarm.run("backup now --detach web", "backup now --detach app")
        await asyncio.sleep(75)

    with mock.patch.object(stopping, "UPDATE_WAIT", timedelta(seconds=5)):
        await swarm.run(LATE_RELEASE)
        await asyncio.sleep(75)

    assert state(swarm) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(with_backups)
async def test_a_service_that_is_updated_all_the_time_is_backed_up(swarm):
    await swarm.run(APP)

    with mock.patch.object(stopping, "UPDATE_WAIT", timedelta(seconds=5)):
        for release in range(2, 11):
            await swarm.run(f"{UPDATE} --detach --update-monitor 20s --image ok:{release} app")
            if release == 2:
                await swarm.run("backup now --detach app")
            await asyncio.sleep(10)

    assert len(swarm.repository.saved) == 1


@story(with_backups, {"label": False}, {"label": True})
async def test_a_backup_does_not_wait_for_an_update_that_never_starts(swarm):
    await swarm.run(f"{CREATE} --name web --mode global {DATA} {YEARLY} --backup-stop ok:1")
    await swarm.run("node update --availability pause w2", f"{UPDATE} --image ok:2 web")
    if swarm.case["label"]:
        await swarm.run(f"{UPDATE} --label-add a=b web")

    await swarm.run("backup now --detach web")
    await asyncio.sleep(90)

    assert not swarm.view.services.by_name("web").backup_status.HasField("queued_at")
