"""Commands on a project that has been deployed, changed, stopped or rolled back before."""

import asyncio

from swarmlet.store.history import REVISIONS_SHOWN
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import swarm
from tests.sim.stories.compose.releases import (
    behave,
    compose,
    engines,
    images,
    run,
    service,
    up,
)
from tests.simulated import Behaviour


@story(on_workers)
async def test_down_of_a_former_dependency_leaves_the_other_service_and_its_data(operator):
    cache, mounts = service("ok:1"), ["uploads:/uploads"]
    await up(operator, cache=cache, web=service("ok:1", volumes=mounts, depends_on=["cache"]))
    await up(operator, cache=cache, web=service("ok:1", volumes=mounts))

    await compose(operator, "down --volumes --allow-data-loss cache")

    assert images(operator, "shop_web") == ["ok:1"]
    assert any("shop_uploads" in engine.volumes for engine in engines(operator))


@story(on_workers)
async def test_a_dependency_survives_history_pruning_and_a_deployment_that_omitted_it(operator):
    await up(operator, cache=service("ok:1"), web=service("ok:1", depends_on=["cache"]))
    await up(operator, "--no-deps web", cache=service("ok:1"), web=service("ok:2", depends_on=["cache"]))
    for number in range(REVISIONS_SHOWN + 1):
        await run(operator, f"service update -d --label-add number={number} shop_web")

    await compose(operator, "down cache")

    assert operator.services() == []


@story(on_workers)
async def test_up_deploys_the_image_of_the_file_after_another_was_set_by_hand(operator):
    operator.world.registry.digests.update({f"ok:{tag}": f"sha256:{tag * 64}" for tag in "12"})
    await up(operator, web=service("ok:2"))
    await run(operator, "service update --image ok:1 shop_web")

    output = await up(operator, web=service("ok:2"))

    assert images(operator, "shop_web") == ["ok:2"]
    assert "changed outside the files: image" in output


@story(
    on_workers,
    {"resolve": "never", "file": "ok:1", "image": "ok:2"},
    {"resolve": "changed", "file": "ok:1", "image": "ok:2"},
    {"resolve": "always", "file": "ok:1", "image": "ok:1"},
    {"resolve": "never", "file": "ok:3", "image": "ok:3"},
)
async def test_stack_deploy_keeps_an_image_that_was_set_by_hand_as_docker_does(operator):
    file = operator._directory / "stack.yaml"
    deploy = f"stack deploy --resolve-image {operator.case['resolve']} -c {file} shop"
    file.write_text("services: {web: {image: 'ok:1'}}")
    await run(operator, deploy)
    await run(operator, "service update --no-resolve-image --image ok:2 shop_web")
    file.write_text(f"services: {{web: {{image: '{operator.case['file']}', environment: [A=1]}}}}")

    await run(operator, deploy)

    assert images(operator, "shop_web") == [operator.case["image"]]


@story(
    on_workers,
    {"command": "compose -p shop rollback"},
    {"command": "stack rollback shop"},
    {"command": "service rollback --to 1 shop_web"},
)
async def test_a_repeated_rollback_fails_while_the_cause_remains_and_then_completes(operator):
    await up(operator, web=service("ok:1", 3))
    await up(operator, web=service("ok:2", 3))
    behave(operator, lambda _: Behaviour(start_seconds=3, fail_start="unhealthy container"))
    for _ in range(3):
        await run(operator, operator.case["command"], status=1)
    assert images(operator, "shop_web").count("ok:2") == 2
    behave(operator, lambda _: None)
    await asyncio.sleep(60)

    await run(operator, operator.case["command"])

    assert images(operator, "shop_web") == ["ok:1"] * 3


@story(on_workers, *({"restarts": REVISIONS_SHOWN + more} for more in (-2, -1, 0, 1)))
async def test_a_rollback_is_refused_once_the_last_deployment_has_left_the_history(operator):
    for db, web in (("ok:15", "ok:1"), ("ok:16", "ok:1"), ("ok:16", "ok:2")):
        await up(operator, db=service(db), web=service(web))
    for _ in range(operator.case["restarts"]):
        await run(operator, "service restart shop_web")
    is_known = operator.case["restarts"] <= REVISIONS_SHOWN - 2

    await compose(operator, "rollback", status=0 if is_known else 1)

    assert images(operator, "shop_db") == ["ok:16"]
    assert images(operator, "shop_web") == ["ok:1" if is_known else "ok:2"]


@story(on_workers)
async def test_a_rollback_is_refused_once_the_first_change_of_its_deployment_has_left_the_history(operator):
    for image in ("ok:1", "ok:2"):
        await up(operator, db=service(image), web=service(image, depends_on=["db"]))
    for _ in range(REVISIONS_SHOWN + 1):
        await run(operator, "service restart shop_db")

    output = await compose(operator, "rollback", status=1)

    assert "the history of shop_db does not go back" in output
    assert images(operator, "shop_db") + images(operator, "shop_web") == ["ok:2", "ok:2"]


@story(on_workers, {"steps": 1, "image": "ok:2"}, {"steps": 2, "image": "ok:1"})
async def test_a_release_that_was_deployed_again_is_rolled_back_to_what_ran_before(operator):
    for image in ("ok:1", "ok:2", "ok:3"):
        await up(operator, web=service(image))
    await compose(operator, f"rollback --steps {operator.case['steps']}")
    await up(operator, web=service("ok:3"))

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == [operator.case["image"]]


@story(on_workers, {"image": "ok:2", "status": 0}, {"image": "crash:2", "status": 1})
async def test_the_rollback_of_a_release_that_followed_a_stop_leaves_the_service_running(operator):
    await up(operator, web=service("ok:1", 2))
    await compose(operator, "stop")
    await up(operator, "--wait-timeout 20s", operator.case["status"], web=service(operator.case["image"], 2))

    await run(operator, "service rollback shop_web")

    assert images(operator, "shop_web") == ["ok:1"] * 2


@story(swarm, {"port": 80}, {"port": 8080})
async def test_a_failed_release_that_replaces_a_published_port_with_a_route_is_rolled_back(operator):
    await run(operator, "node update --availability active m0")
    deploy = {"update_config": {"failure_action": "rollback"}}
    await up(operator, web={"image": "ok:1", "ports": [f"{operator.case['port']}:8000"], "deploy": deploy})
    routed = {"image": "early:2", "deploy": deploy, "x-swarmlet": {"routes": ["shop.invalid:8000"]}}

    output = await up(operator, status=1, web=routed)
    await asyncio.sleep(30)

    assert operator.services()[0].spec.task_template.container_spec.image == "ok:1", (
        images(operator, "shop_web"),
        output[-700:],
    )


@story(on_workers, {"restarts": 11})
async def test_restarts_of_another_service_do_not_prevent_a_rollback(operator):
    for image in ("ok:1", "ok:2"):
        await up(operator, web=service(image), worker=service("ok:1"))
    for _ in range(operator.case["restarts"]):
        await run(operator, "service restart shop_worker")

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers, {"removal": "service rm"}, {"removal": "service ps"})
async def test_a_rollback_leaves_the_database_after_the_last_released_service_was_removed(operator):
    for db, web in (("ok:15", "ok:1"), ("ok:16", "ok:1"), ("ok:16", "ok:2")):
        await up(operator, db=service(db), web=service(web))
    await run(operator, f"{operator.case['removal']} shop_web")

    result = await operator.run("stack rollback shop")

    assert images(operator, "shop_db") == ["ok:16"], result
