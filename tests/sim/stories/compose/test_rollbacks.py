"""Rollbacks, which combine an earlier revision with the present budget, backups and dependencies."""

from __future__ import annotations

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import AFTER_MIGRATION, behave, compose, images, run, service, up
from tests.simulated import Behaviour
from tests.unit.control.backups import CREDENTIALS

CREATE = "service create --no-resolve-image"
UPDATE = "service update --no-resolve-image"
NO_GAP = "--update-order start-first --max-unavailable 0"
ROLLBACKS = ({"command": "compose -p shop rollback"}, {"command": "service rollback shop_web"})


def stored(operator, name):
    return operator._view.services.by_name(name)


@story(on_workers, {"first": NO_GAP, "later": ""}, {"first": "", "later": NO_GAP})
async def test_a_rollback_starts_first_if_no_replica_may_be_missing(operator):
    await run(operator, f"{CREATE} --name web --replicas 3 {operator.case['first']} ok:1")
    await run(operator, f"{UPDATE} {operator.case['later']} --image ok:2 web")
    operator.count_from_now()

    output = await run(operator, "service rollback web")

    assert (images(operator, "web"), operator.fewest) == (["ok:1"] * 3, 3)
    assert "stop-first" not in output
    assert stored(operator, "web").spec.update_config.parallelism == 1
    await run(operator, f"{UPDATE} --image ok:3 web")


@story(on_workers)
async def test_an_automatic_rollback_starts_first_if_no_replica_may_be_missing(operator):
    await run(operator, f"{CREATE} --name web --replicas 3 {NO_GAP} --update-failure-action rollback ok:1")
    crash = Behaviour(start_seconds=1.0, run_seconds=1.0, exit_code=1)
    behave(
        operator, lambda task: crash if (task.slot, task.spec.container_spec.image) == (3, "ok:2") else None
    )

    await run(operator, f"{UPDATE} --image ok:2 web", status=1)
    await operator.until_at_rest()

    assert images(operator, "web") == ["ok:1"] * 3


@story(on_workers)
async def test_a_rollback_keeps_its_own_order_if_a_replica_may_be_missing(operator):
    await run(
        operator, f"{CREATE} --name web --replicas 3 --update-order start-first --max-unavailable 1 ok:1"
    )
    await run(operator, f"{UPDATE} --image ok:2 web")
    operator.count_from_now()

    await run(operator, "service rollback web")

    assert operator.most_of_one == 1


@story(
    on_workers,
    {"backup": "--backup-database postgres", "is_kept": False},
    {"backup": "--backup-command dump --backup-restore-command load", "is_kept": False},
    {"backup": "--backup-command dump", "is_kept": True},
)
async def test_a_rollback_drops_only_backups_that_need_the_volume_of_the_undone_release(operator):
    (credentials := operator._directory / "backup.env").write_bytes(CREDENTIALS)
    await run(operator, f"secret create backups {credentials}")
    await run(operator, "swarm update --backup-to s3:s3.invalid/shop --backup-secret backups")
    await run(operator, f"{CREATE} --name db ok:1")
    backup = f"--backup-cron '0 3 * * *' {operator.case['backup']}"
    await run(operator, f"{UPDATE} --mount-add source=data,target=/data {backup} db")

    output = await run(operator, "service rollback db")

    assert stored(operator, "db").spec.HasField("backup") is operator.case["is_kept"]
    assert ("loses its present backup settings" in output) is not operator.case["is_kept"]


@story(on_workers, *ROLLBACKS)
async def test_a_rollback_restores_the_dependencies_of_its_revision(operator):
    others = {"db": service("ok:1"), "search": service("ok:1")}
    await up(operator, web=service("ok:1", depends_on=["db"]), **others)
    await run(operator, "service restart shop_web")
    await up(operator, web=service("ok:2", depends_on=["search"]), **others)

    await run(operator, operator.case["command"])
    assert stored(operator, "shop_web").dependencies.needs == ["db"]

    await run(operator, "service rollback shop_web")
    assert stored(operator, "shop_web").dependencies.needs == ["search"]


@story(on_workers)
async def test_an_automatic_rollback_restores_the_dependencies_too(operator):
    deploy = {"update_config": {"failure_action": "rollback"}}
    await up(operator, web={"image": "ok:1", "deploy": deploy})

    release = {"image": "early:2", "deploy": deploy, "depends_on": ["search"]}
    await up(operator, status=1, web=release, search=service("ok:1"))

    assert stored(operator, "shop_web").dependencies.needs == []


@story(on_workers)
async def test_undoing_a_change_by_hand_keeps_a_dependency_that_made_no_revision(operator):
    await up(operator, db=service("ok:1"), web=service("ok:1"))
    await up(operator, db=service("ok:1"), web=service("ok:1", depends_on=["db"]))
    await run(operator, f"{UPDATE} --image ok:2 shop_web")

    await run(operator, "service rollback shop_web")

    assert stored(operator, "shop_web").dependencies.needs == ["db"]


@story(on_workers)
async def test_a_rollback_never_goes_forward_and_says_how_to_go_further_back(operator):
    for tag in range(1, 5):
        await up(operator, web=service(f"ok:{tag}"))
    await compose(operator, "rollback --steps 2")

    output = await compose(operator, "rollback")
    assert images(operator, "shop_web") == ["ok:2"]
    assert "Already back" in output and "--steps 3 goes further back" in output

    await compose(operator, "rollback --steps 3")
    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers, *ROLLBACKS)
async def test_a_rollback_skips_a_release_that_crashed_after_a_stop(operator):
    await up(operator, web=service("ok:1", 2))
    await compose(operator, "stop")
    for image in ("crash:2", "crash:3"):
        await up(operator, "--wait-timeout 15s", status=1, web=service(image, 2))

    await run(operator, operator.case["command"])

    assert images(operator, "shop_web") == ["ok:1"] * 2


@story(on_workers, *ROLLBACKS)
async def test_a_rollback_does_not_skip_a_release_that_never_had_a_replica(operator):
    for tag in range(1, 4):
        await up(operator, web=service(f"ok:{tag}", 0))
        await asyncio.sleep(10)

    await run(operator, operator.case["command"])

    assert stored(operator, "shop_web").spec.task_template.container_spec.image.startswith("ok:2")


@story(
    on_workers,
    {"exit_code": 0, "keys": {}},
    {"exit_code": 1, "keys": {}},
    {"exit_code": 1, "keys": {"restart": "no"}},
    {"exit_code": 0, "keys": {"deploy": {"mode": "replicated-job"}}},
)
async def test_a_removed_smoke_test_does_not_prevent_the_rollback_of_the_release(operator):
    exit_code = operator.case["exit_code"]
    ending = Behaviour(run_seconds=1.0, exit_code=exit_code)
    behave(operator, lambda task: ending if task.service_name == "shop_smoke" else None)
    smoke = {"image": "ok:1", "profiles": ["test"], **operator.case["keys"]}
    for image in ("ok:1", "ok:2"):
        await up(operator, web=service(image), smoke=smoke)
    await compose(operator, "up --wait-timeout 15s smoke", status=exit_code)
    await compose(operator, "down smoke")

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers)
async def test_a_rollback_is_still_refused_after_the_removal_of_a_service_whose_release_crashed(operator):
    for db in ("ok:15", "ok:16"):
        await up(operator, db=service(db), worker=service("ok:1"))
    await up(operator, status=1, db=service("ok:16"), worker=service("early:2"))
    await run(operator, "service rm shop_worker")

    assert "a removed service" in await compose(operator, "rollback", status=1)


@story(on_workers)
async def test_a_removed_migration_does_not_hide_the_lost_release_of_a_removed_server(operator):
    behave(operator, lambda task: Behaviour(run_seconds=1.0) if task.service_name == "shop_migrate" else None)
    for db, release in (("ok:15", "ok:1"), ("ok:16", "ok:1"), ("ok:16", "ok:2")):
        web = service(release, depends_on=AFTER_MIGRATION)
        await up(operator, db=service(db), migrate=service(release), web=web)
    await compose(operator, "down migrate")

    await compose(operator, "rollback", status=1)

    assert images(operator, "shop_db") == ["ok:16"]
