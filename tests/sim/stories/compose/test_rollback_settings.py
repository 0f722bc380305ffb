"""Rollbacks, which combine an earlier revision with the present budget, backups and dependencies."""

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import ROLLBACKS, behave, images, run, service, stored, up
from tests.simulated import Behaviour
from tests.unit.control.backups import CREDENTIALS

CREATE = "service create --no-resolve-image"
UPDATE = "service update --no-resolve-image"
NO_GAP = "--update-order start-first --max-unavailable 0"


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
async def test_a_rollback_drops_only_backup_settings_that_need_a_volume_of_the_undone_release(operator):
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
async def test_undoing_a_manual_change_keeps_a_dependency_that_was_added_without_a_revision(operator):
    await up(operator, db=service("ok:1"), web=service("ok:1"))
    await up(operator, db=service("ok:1"), web=service("ok:1", depends_on=["db"]))
    await run(operator, f"{UPDATE} --image ok:2 shop_web")

    await run(operator, "service rollback shop_web")

    assert stored(operator, "shop_web").dependencies.needs == ["db"]


@story(on_workers, *ROLLBACKS)
async def test_undoing_a_release_does_not_bring_back_a_dependency_that_was_removed_before(operator):
    await up(operator, db=service("ok:1"), web=service("ok:1", depends_on=["db"]))
    await up(operator, db=service("ok:1"), web=service("ok:1"))
    await up(operator, db=service("ok:1"), web=service("ok:2"))

    await run(operator, operator.case["command"])

    assert stored(operator, "shop_web").dependencies.needs == []
