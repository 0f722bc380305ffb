"""What `compose up` does with services that have ended, have failed, or were changed by hand."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose import overlays
from tests.sim.stories.compose.releases import behave, compose, images, run, service, up
from tests.simulated import Behaviour


@story(overlays.swarm)
async def test_up_advises_adding_a_route_to_a_new_login_service_that_has_none(operator):
    route = {"host": "shop.example.com", "port": 80, "forward_auth": "login:9091/check"}
    services = {"app": service("ok:1", **{"x-swarmlet": {"routes": [route]}}), "login": service("ok:1")}
    command = overlays.compose(operator, "shop", {"services": services})

    assert "needs a route of its own" in await run(operator, f"{command} {overlays.UP} -d", 1)


@story(on_workers)
async def test_a_change_by_hand_that_was_undone_does_not_block_a_rollback(operator):
    await up(operator, web=service("ok:1"))
    await up(operator, web=service("ok:2"))
    await overlays.run(operator, "service update --env-add DEBUG=1 shop_web", "service rollback shop_web")

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers)
async def test_only_a_failed_required_dependency_blocks_a_service(operator):
    optional = {"metrics.v2": {"condition": "service_healthy", "required": False}}
    services = {
        "web": service("ok:1", depends_on=optional),
        "api": service("ok:1", depends_on=["metrics.v2"]),
    }

    output = await up(operator, status=1, **services, **{"metrics.v2": service("badstart:1")})

    assert (images(operator, "shop_web"), images(operator, "shop_api")) == (["ok:1"], [])
    assert "depends on shop_metrics-v2-" in output


@story(overlays.swarm, {"mode": "replicated-job"}, {"mode": "replicated"})
async def test_up_does_not_run_a_finished_service_whose_profile_is_not_enabled(operator):
    files = {"volumes": ["./src:/src:ro"]}
    seed = {"image": "work:1", "profiles": ["tools"], "deploy": {"mode": operator.case["mode"]}, **files}
    command = overlays.compose(
        operator, "shop", {"services": {"web": service("ok:1", **files), "seed": seed}}
    )
    (operator.directory / "src").mkdir()
    (operator.directory / "src/a").write_text("one")
    await run(operator, f"{command} --profile tools {overlays.UP}")
    await asyncio.sleep(60)
    before = await run(operator, "service ps -q shop_seed")
    (operator.directory / "src/a").write_text("two")

    await run(operator, f"{command} {overlays.UP}")

    assert await run(operator, "service ps -q shop_seed") == before


@story(on_workers, {"verb": "up"}, {"verb": "start"})
async def test_a_crashed_service_without_restarts_is_started_again(operator):
    behave(operator, lambda task: Behaviour(run_seconds=60, exit_code=1))
    await up(operator, web=service("ok:1", restart="no"))
    await asyncio.sleep(120)
    behave(operator, lambda task: None)

    await compose(operator, operator.case["verb"])

    assert images(operator, "shop_web") == ["ok:1"]


@story(overlays.swarm)
async def test_a_stopped_service_that_is_left_out_gets_the_new_version_of_a_config(operator):
    def files(text):
        web, tool = service("ok:1", configs=["c"]), service("ok:1", profiles=["t"], configs=["c"])
        project = {"services": {"web": web, "tool": tool}, "configs": {"c": {"content": text}}}
        return overlays.compose(operator, "shop", project)

    await run(operator, f"{files('one')} --profile t {overlays.UP}")
    await run(operator, "service scale -d shop_tool=0")

    await run(operator, f"{files('two')} {overlays.UP}")

    show = "service inspect --format '{{json .Spec.TaskTemplate.ContainerSpec.Configs}}' shop_"
    assert await run(operator, show + "tool") == await run(operator, show + "web")


@story(
    on_workers,
    {"keys": {"deploy": {"update_config": {"failure_action": "rollback"}}}, "runs": 1},
    {"keys": {"deploy": {"placement": {"constraints": ["node.role==worker"]}}}, "runs": 1},
    {"keys": {"environment": ["A=1"]}, "runs": 2},
)
async def test_a_seed_job_runs_again_only_after_its_database_task_was_replaced(operator):
    behave(operator, lambda task: Behaviour(run_seconds=1) if task.service_name == "shop_seed" else None)
    seed = service("seed:1", depends_on=["db"])
    await up(operator, db=service("ok:1"), seed=seed)

    for _ in range(2):
        await up(operator, db=service("ok:1", **operator.case["keys"]), seed=seed)

    assert len((await run(operator, "service ps -q shop_seed")).split()) == operator.case["runs"]
