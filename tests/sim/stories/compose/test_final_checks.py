"""The check that ends a wait for several services: what it finds, and which deployment it blames.

The first case of each test is the control.
"""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    SLOW,
    compose,
    crash,
    outcomes,
    run,
    service,
    stored,
    up,
)


def kill(operator, name):
    for task in operator.running():
        if task.service_name == name:
            operator.world.hosts[task.node_id].engine.end_task(task.id, 1)


@story(on_workers, {"ports": []}, {"ports": ["8000:80"]})
async def test_a_late_stack_wait_leaves_a_successful_deployment_alone(operator):
    await up(operator, web=service("v:1", ports=operator.case["ports"]), worker=service("v:1", restart="no"))
    await asyncio.sleep(300)
    kill(operator, "shop_worker")
    await asyncio.sleep(5)

    result = await operator.run("stack wait shop")

    assert (result.status, await outcomes(operator)) == (0, ["deployed"])


@story(on_workers, {"waits_for": "service wait shop_web"}, {"waits_for": "stack wait shop"})
async def test_waiting_for_a_deployment_does_not_blame_an_earlier_one(operator):
    await up(operator, web=service("v:1"), worker=service("v:1", restart="no"))
    await asyncio.sleep(300)
    kill(operator, "shop_worker")
    await asyncio.sleep(5)
    await run(operator, "service update --no-resolve-image -d --image v:2 shop_web")

    await operator.run(operator.case["waits_for"])

    assert await outcomes(operator) == ["deployed"]


@story(on_workers, {"dies": "before"}, {"dies": "during"})
async def test_an_unchanged_service_that_dies_does_not_blame_its_old_deployment(operator):
    worker = service("v:1", restart="no")
    await up(operator, web={"image": "v:1", "deploy": SLOW}, worker=worker)
    await asyncio.sleep(300)
    if operator.case["dies"] == "before":
        kill(operator, "shop_worker")
        await asyncio.sleep(5)
        await run(operator, "service update --no-resolve-image shop_worker", 1)
    else:
        operator.world.loop.call_later(10, kill, operator, "shop_worker")
        await up(operator, status=1, web={"image": "v:2", "deploy": SLOW}, worker=worker)

    assert (await outcomes(operator))[0] == "deployed"


@story(on_workers, {"first": "nothing"}, {"first": "check"}, {"first": "scale"})
async def test_a_failed_restart_in_an_outage_does_not_blame_the_old_deployment(operator):
    await up(operator, web=service("v:1"))
    await asyncio.sleep(300)
    crash(operator, 1, "v:1")
    kill(operator, "shop_web")
    await asyncio.sleep(10)
    if operator.case["first"] == "check":
        await compose(operator, "up --wait-timeout 10s", 1)
    elif operator.case["first"] == "scale":
        await run(operator, "service scale --wait-timeout 10s shop_web=2", 1)
    assert await outcomes(operator) == ["deployed"]

    await run(operator, "service update --no-resolve-image --force --wait-timeout 20s shop_web", 1)

    assert await outcomes(operator) == ["deployed"]


@story(on_workers, {"scaled": False}, {"scaled": True})
async def test_the_final_check_counts_although_the_service_was_scaled(operator):
    crash(operator, 12)
    await up(operator, web=service("v:1", 2), api={"image": "v:1", "deploy": SLOW})

    async def colleague():
        await asyncio.sleep(20)
        if operator.case["scaled"]:
            await run(operator, "service scale -d shop_web=3")

    await asyncio.gather(
        up(operator, status=1, web=service("bad:1", 2), api={"image": "v:2", "deploy": SLOW}), colleague()
    )


@story(on_workers, {"lost": False}, {"lost": True})
async def test_the_final_check_covers_a_service_with_an_excused_replica(operator):
    crash(operator, 12)
    deploy = {"replicas": 3, "placement": {"max_replicas_per_node": 1}}
    slow = {"replicas": 3, "update_config": {"delay": "60s"}}
    await up(
        operator,
        web={"image": "v:1", "deploy": deploy, "restart": "always"},
        api={"image": "v:1", "deploy": slow},
    )
    if operator.case["lost"]:
        await run(operator, "node update --availability drain w2")
        await asyncio.sleep(60)
    deploy["update_config"] = {"parallelism": 0}

    web = {"image": "bad:1", "deploy": deploy, "restart": "always"}
    await up(operator, status=1, web=web, api={"image": "v:2", "deploy": slow})


@story(on_workers, {"seconds": 40, "after": 100}, {"seconds": 20, "after": 108})
async def test_an_unchanged_worker_that_exits_regularly_fails_no_deployment(operator):
    crash(operator, operator.case["seconds"])
    await up(operator, web=service("v:1"), worker=service("bad:1", restart="always"))
    await asyncio.sleep(operator.case["after"])

    assert "Deployed shop" in await up(
        operator, web=service("v:2"), worker=service("bad:1", restart="always")
    )


@story(on_workers, {"seconds": 0}, {"seconds": 22})
async def test_a_wait_that_begins_late_finds_the_crashes_of_the_deployment(operator):
    crash(operator, 12)
    slow = {"replicas": 3, "update_config": {"delay": "40s"}}
    await up(operator, web=service("v:1"), api={"image": "v:1", "deploy": slow})
    await up(operator, "--detach", web=service("bad:1"), api={"image": "v:2", "deploy": slow})
    await asyncio.sleep(operator.case["seconds"])

    await run(operator, "stack wait shop", 1)

    assert (await outcomes(operator))[-1] != "deployed"


@story(on_workers, {"seconds": 0}, {"seconds": 50})
async def test_a_wait_that_begins_late_accepts_a_replica_that_the_deployment_has_excused(operator):
    spread = {"replicas": 3, "placement": {"max_replicas_per_node": 1}}
    slow = {"replicas": 3, "update_config": {"delay": "60s"}}
    await up(operator, web={"image": "v:1", "deploy": spread}, api={"image": "v:1", "deploy": slow})
    await run(operator, "node update --availability drain w2")
    await asyncio.sleep(60)
    await up(
        operator, "--detach", web={"image": "v:2", "deploy": spread}, api={"image": "v:2", "deploy": slow}
    )
    await asyncio.sleep(operator.case["seconds"])

    assert "still waiting for a node" in await run(operator, "stack wait shop")


@story(on_workers, {"labels": False}, {"labels": True})
async def test_a_new_label_does_not_end_the_check_of_a_crashing_release(operator):
    crash(operator, 12)
    await up(operator, web=service("v:1", 2), api={"image": "v:1", "deploy": SLOW})

    async def label():
        assert await operator.world.until(
            lambda: stored(operator, "shop_web").rollouts[-1].is_final_check, 200
        )
        await asyncio.sleep(20)
        if operator.case["labels"]:
            await run(operator, "service update --detach --no-resolve-image --label-add a=b shop_web")

    release = up(operator, status=1, web=service("bad:1", 2), api={"image": "v:2", "deploy": SLOW})
    output, _ = await asyncio.gather(release, label())

    assert "has failed in shop_web" in output
