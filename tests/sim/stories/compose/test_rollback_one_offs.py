"""What a project's rollback does with migrations, seeds and smoke tests."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    behave,
    compose,
    follow_advice,
    images,
    record_runs,
    run,
    service,
    up,
)
from tests.simulated import Behaviour


@story(on_workers, {"keys": {"restart": "no"}}, {"keys": {}})
async def test_a_service_that_completed_before_the_release_is_not_run_again(operator):
    runs = record_runs(operator)
    for tag in (1, 2):
        seed = service(f"once:{tag}", **operator.case["keys"])
        await up(operator, seed=seed, web=service(f"ok:{tag}", depends_on=["seed"]))

    output = await compose(operator, "rollback")

    assert (runs, images(operator, "shop_web")) == (["once:1", "once:2"], ["ok:1"])
    assert "shop_seed runs once" in output


@story(on_workers, {"failing": []}, {"failing": ["once:2"]})
async def test_a_server_without_restarts_is_rolled_back_after_its_release_has_exited(operator):
    record_runs(operator, failing=operator.case["failing"], seconds=30)
    for image in ("ok:1", "once:2"):
        await up(operator, worker=service(image, restart="no"))
    await asyncio.sleep(60)

    await compose(operator, "rollback")

    assert images(operator, "shop_worker") == ["ok:1"]


@story(
    on_workers,
    {"keys": {"restart": "on-failure"}, "is_added": False},
    {"keys": {"restart": "on-failure"}, "is_added": True},
    {"keys": {"restart": "on-failure", "deploy": {"mode": "replicated-job"}}, "is_added": False},
)
async def test_a_rollback_ends_the_retries_of_a_failed_migration_until_the_next_release(operator):
    def release(tag):
        migrate = {"image": f"once:{tag}", **operator.case["keys"]}
        return {"migrate": migrate, "web": service(f"ok:{tag}", depends_on=AFTER_MIGRATION)}

    runs = record_runs(operator, failing=["once:2"])
    await up(operator, **({"web": service("ok:1")} if operator.case["is_added"] else release(1)))
    await up(operator, "--wait-timeout 1m", status=1, **release(2))

    assert "scaled to 0" in await compose(operator, "rollback")
    runs.clear()
    await compose(operator, "start")
    await asyncio.sleep(120)

    assert (runs, images(operator, "shop_web")) == ([], ["ok:1"])
    runs = record_runs(operator)
    await up(operator, **release(2))
    assert (runs, images(operator, "shop_web")) == (["once:2"], ["ok:2"])


@story(on_workers)
async def test_a_rollback_does_not_interrupt_the_first_attempt_of_a_migration(operator):
    for tag, seconds in ((1, 1), (2, 600)):
        record_runs(operator, seconds=seconds)
        web, worker = service(f"ok:{tag}", depends_on=AFTER_MIGRATION), service(f"ok:{tag}")
        await up(
            operator, "--wait-timeout 1m", tag - 1, migrate=service(f"once:{tag}"), web=web, worker=worker
        )

    output = await compose(operator, "rollback")

    assert (images(operator, "shop_migrate"), images(operator, "shop_worker")) == (["once:2"], ["ok:1"])
    await follow_advice(operator, output, "service scale")
    assert images(operator, "shop_migrate") == []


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
async def test_rollback_is_refused_after_removing_a_service_whose_release_crashed(operator):
    for db in ("ok:15", "ok:16"):
        await up(operator, db=service(db), worker=service("ok:1"))
    await up(operator, status=1, db=service("ok:16"), worker=service("early:2"))
    await run(operator, "service rm shop_worker")

    assert "a removed service" in await compose(operator, "rollback", status=1)


@story(on_workers)
async def test_rollback_is_refused_after_removing_a_migration_and_a_server_of_the_last_release(operator):
    behave(operator, lambda task: Behaviour(run_seconds=1.0) if task.service_name == "shop_migrate" else None)
    for db, release in (("ok:15", "ok:1"), ("ok:16", "ok:1"), ("ok:16", "ok:2")):
        web = service(release, depends_on=AFTER_MIGRATION)
        await up(operator, db=service(db), migrate=service(release), web=web)
    await compose(operator, "down migrate")

    await compose(operator, "rollback", status=1)

    assert images(operator, "shop_db") == ["ok:16"]


@story(on_workers)
async def test_a_rollback_is_refused_after_the_removal_of_an_added_worker_that_crashed(operator):
    for db in ("ok:15", "ok:16"):
        await up(operator, db=service(db))
    await up(operator, "--wait-timeout 20s", status=1, db=service("ok:16"), worker=service("crash:1"))
    await run(operator, "service rm shop_worker")

    assert "a removed service" in await compose(operator, "rollback", status=1)


@story(on_workers)
async def test_a_rollback_does_not_interrupt_a_migration_whose_first_attempt_has_failed(operator):
    def release(tag):
        migrate = service(f"once:{tag}", restart="on-failure")
        web = service(f"ok:{tag}", depends_on=AFTER_MIGRATION)
        return {"migrate": migrate, "web": web, "worker": service(f"ok:{tag}")}

    record_runs(operator)
    await up(operator, **release(1))
    attempts = iter([Behaviour(run_seconds=1, exit_code=1), Behaviour(run_seconds=600)])
    behave(operator, lambda task: next(attempts) if task.service_name == "shop_migrate" else None)
    await up(operator, "--wait-timeout 1m", status=1, **release(2))

    output = await compose(operator, "rollback")

    assert (images(operator, "shop_migrate"), images(operator, "shop_worker")) == (["once:2"], ["ok:1"])
    await follow_advice(operator, output, "service scale")
    assert images(operator, "shop_migrate") == []


@story(on_workers)
async def test_a_server_with_a_port_is_rolled_back_although_it_once_exited_with_0(operator):
    record_runs(operator, seconds=100)
    await up(operator, web=service("once:1", ports=["8080:80"]))
    await asyncio.sleep(120)
    await up(operator, "--wait-timeout 20s", status=1, web=service("crash:2", ports=["8080:80"]))

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["once:1"]


@story(on_workers)
async def test_a_second_rollback_returns_to_a_release_without_running_its_failed_pre_start_step(operator):
    runs = []

    def run_step(task):
        if task.one_off:
            runs.append(task.spec.container_spec.image[:4])
            return Behaviour(run_seconds=1, exit_code=int(runs[-1] == "ok:2"))
        return None

    behave(operator, run_step)
    for tag, status in ((1, 0), (2, 1)):
        await up(operator, status=status, web=service(f"ok:{tag}", pre_start=[{"command": "migrate"}]))
    await run(operator, "service rollback shop_web")
    assert images(operator, "shop_web") == ["ok:1"]

    assert "which this one undoes" in await run(operator, "service rollback shop_web")

    assert (runs, images(operator, "shop_web")) == (["ok:1", "ok:2"], ["ok:2"])
