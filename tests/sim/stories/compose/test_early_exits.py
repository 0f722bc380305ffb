"""A release is judged alike whether or not its service ran before, and a restart always replaces."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    compose,
    images,
    record_runs,
    run,
    service,
    stored,
    up,
)

PORT = {"ports": ["8080:80"]}


@story(on_workers)
async def test_a_server_that_exits_with_0_fails_also_after_a_stop(operator):
    record_runs(operator)
    await up(operator, "--pull never", web=service("ok:1", 2, **PORT))
    await asyncio.sleep(6)
    await compose(operator, "stop")

    output = await up(operator, "--pull never", status=1, web=service("once:2", 2, **PORT))

    assert "with exit code 0" in output


@story(on_workers)
async def test_the_dependents_of_a_server_that_exits_with_0_keep_their_release(operator):
    record_runs(operator, seconds=0.0)
    await up(operator, "--pull never", api=service("ok:1", **PORT), app=service("ok:1", depends_on=["api"]))
    await asyncio.sleep(6)

    await up(
        operator,
        "-d --pull never",
        status=1,
        api=service("once:2", **PORT),
        app=service("ok:2", depends_on=["api"]),
    )

    await asyncio.sleep(30)
    assert images(operator, "shop_app") == ["ok:1"]


@story(on_workers)
async def test_a_rollback_to_a_revision_that_has_always_exited_succeeds(operator):
    record_runs(operator)
    await run(operator, "service create --no-resolve-image --name web --restart-condition on-failure once:1")
    await run(operator, "service update --no-resolve-image --publish-add 8080:80 --image ok:1 web")

    await run(operator, "service rollback web")

    assert images(operator, "web") == []


@story(on_workers)
async def test_a_broken_migration_fails_as_quickly_after_a_rollback(operator):
    record_runs(operator, failing=["once:2"])

    def files(number):
        migrate = service(f"once:{number}", restart="on-failure")
        return {
            "migrate": migrate,
            "app": service("ok:1", depends_on=AFTER_MIGRATION),
            "other": service(f"ok:{number}"),
        }

    await up(operator, "--pull never", **files(1))
    await up(operator, "--pull never", status=1, **files(2))
    # A rollback leaves the migration alone while an attempt runs.
    for _ in range(20):
        if "has not ended yet" not in await compose(operator, "rollback"):
            break
        await asyncio.sleep(0.7)
    assert stored(operator, "shop_migrate").spec.mode.replicated.replicas == 0
    began = operator.world.time()

    await up(operator, "--pull never", status=1, **files(2))

    assert operator.world.time() - began < 30


@story(on_workers)
async def test_a_restart_during_the_rollback_of_a_restart_replaces_every_task(operator):
    await run(operator, "service create --no-resolve-image --name web --replicas 4 --rollback-delay 10s ok:1")
    await run(operator, "service restart web")
    await run(operator, "service rollback --detach web")
    await asyncio.sleep(3)
    before = {task.id for task in operator.running()}

    await run(operator, "service restart web")

    assert before.isdisjoint(task.id for task in operator.running())
