"""Services that share the image of a pre_start step get their release only after that step has succeeded."""

import asyncio

import yaml

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import swarm
from tests.sim.stories.compose.releases import behave, images, run, stored
from tests.simulated import Behaviour

STEP = {"pre_start": [{"command": "migrate"}]}
STEP_SECONDS = 40.0
CRASH = Behaviour(start_seconds=1.0, run_seconds=1.0, exit_code=1)
CRON = {"deploy": {"mode": "replicated-job"}, "x-swarmlet": {"cron": "0 3 * * *"}}


def release(operator, version, *, exit_code=0, **services):
    """Writes a release of `web`, which has a step, and of `worker`. Returns the deploying command."""
    services = {"web": STEP, "worker": {}} | services
    content = {"services": {key: {"image": f"ok:{version}", **keys} for key, keys in services.items()}}
    (path := operator._directory / "compose.yaml").write_text(yaml.safe_dump(content))
    step = Behaviour(run_seconds=STEP_SECONDS, exit_code=exit_code)
    behave(operator, lambda task: step if task.one_off else None)
    if operator.case.get("tool") == "compose":
        return f"compose -f {path} -p shop up --pull never"
    return f"stack deploy --resolve-image never -c {path} shop"


def image_of(operator, key):
    return stored(operator, f"shop_{key}").spec.task_template.container_spec.image


@story(
    on_workers,
    {"tool": "stack", "action": "pause", "flags": ""},
    {"tool": "stack", "action": "rollback", "flags": "--detach"},
    {"tool": "compose", "action": "pause", "flags": "--rollback-on-failure"},
)
async def test_a_failed_step_keeps_its_release_from_all_services_of_its_image(operator):
    web = {**STEP, "deploy": {"update_config": {"failure_action": operator.case["action"]}}}
    await run(operator, release(operator, 1, web=web, cron=CRON))
    versions = [stored(operator, name).spec_version for name in ("shop_worker", "shop_cron")]

    line = release(operator, 2, exit_code=1, web=web, cron=CRON)
    output = await run(operator, f"{line} {operator.case['flags']}", 1)

    assert [stored(operator, name).spec_version for name in ("shop_worker", "shop_cron")] == versions
    assert "shop_worker was not deployed, because it waits for the pre_start of shop_web" in output
    await run(operator, release(operator, 2, web=web, cron=CRON))
    assert images(operator, "shop_web") + images(operator, "shop_worker") == ["ok:2"] * 2
    await run(operator, "status")


@story(on_workers)
async def test_a_service_waits_for_the_step_but_not_for_the_rest_of_that_update(operator):
    web = {**STEP, "deploy": {"replicas": 3, "update_config": {"delay": "60s"}}}
    await run(operator, release(operator, 1, web=web))

    await run(operator, f"{release(operator, 2, web=web)} --detach")
    await asyncio.sleep(20)

    assert images(operator, "shop_worker") == ["ok:2"]
    assert images(operator, "shop_web") == ["ok:1", "ok:1", "ok:2"]


@story(on_workers)
async def test_a_deployment_that_is_repeated_during_the_step_still_waits_for_it(operator):
    await run(operator, release(operator, 1))
    line = release(operator, 2, exit_code=1)
    await run(operator, f"{line} --wait-timeout 5s", 1)

    await run(operator, line, 1)

    assert image_of(operator, "worker") == "ok:1"


@story(on_workers)
async def test_a_service_that_the_step_may_need_or_that_has_another_image_does_not_wait(operator):
    def services(version):
        return {
            "web": {**STEP, "depends_on": ["api"]},
            "api": {"depends_on": {"worker": {"condition": "service_healthy"}}},
            "proxy": {"image": f"ok:{version}-proxy"},
        }

    await run(operator, release(operator, 1, **services(1)))

    await run(operator, release(operator, 2, exit_code=1, **services(2)), 1)

    assert [image_of(operator, key) for key in ("api", "worker", "proxy")] == ["ok:2", "ok:2", "ok:2-proxy"]


@story(on_workers)
async def test_two_steps_that_each_need_a_service_of_their_image_do_not_wait_for_each_other(operator):
    services = {
        "web": {**STEP, "depends_on": ["worker"]},
        "admin": {**STEP, "depends_on": ["api"]},
        "api": {},
    }
    await run(operator, release(operator, 1, **services))

    await run(operator, release(operator, 2, **services))

    assert {image_of(operator, key) for key in (*services, "worker")} == {"ok:2"}


@story(on_workers)
async def test_a_port_passes_from_a_service_of_the_image_to_the_one_with_the_step(operator):
    port = {"ports": ["8080:80"]}
    await run(operator, release(operator, 1, worker=port))

    line = release(operator, 2, web=STEP | port)
    behave(operator, lambda task: Behaviour(run_seconds=1.0) if task.one_off else CRASH)

    await run(operator, line, 1)

    assert stored(operator, "shop_web").spec.endpoint_spec.ports


@story(on_workers, {"tool": "compose", "db": "is stopped"}, {"db": "has never worked"}, {"db": "is known"})
async def test_a_server_that_the_step_needs_gets_its_change_without_a_dependency(operator):
    case = operator.case["db"]
    image = "postgres:17" if case == "is known" else "ok:db"

    def deploy(password, crashes=False):
        db = {"image": image, "environment": [password]}
        line = release(operator, 1, web={"pre_start": [{"image": image, "command": password}]}, db=db)

        def choose(task):
            spec = stored(operator, "shop_db").spec
            can_connect = spec.mode.replicated.replicas and spec.task_template.container_spec.env == [
                password
            ]
            if task.one_off:
                return Behaviour(run_seconds=5.0, exit_code=int(crashes or not can_connect))
            return CRASH if crashes and task.service_name == "shop_db" else None

        behave(operator, choose)
        return run(operator, line, int(crashes))

    await deploy("PASSWORD=old", crashes=case == "has never worked")
    if case == "is stopped":
        await run(operator, "compose -p shop stop")

    await deploy("PASSWORD=new")

    assert images(operator, "shop_db") + images(operator, "shop_web") == [image, "ok:1"]


@story(swarm)
async def test_a_login_service_of_the_image_waits_for_the_step_of_the_service_that_it_guards(operator):
    route = {"host": "shop.invalid", "port": 80, "forward_auth": "login:9091/check"}
    services = {
        "web": {**STEP, "x-swarmlet": {"routes": [route]}},
        "login": {"x-swarmlet": {"routes": ["login.invalid:9091"]}},
    }
    await run(operator, release(operator, 1, **services))

    await run(operator, release(operator, 2, exit_code=1, **services), 1)

    assert [image_of(operator, key) for key in ("web", "login")] == ["ok:2", "ok:1"]


@story(on_workers, {"tool": "compose"})
async def test_an_optional_dependency_on_the_service_with_the_step_does_not_end_the_wait(operator):
    worker = {"depends_on": {"web": {"condition": "service_started", "required": False}}}
    await run(operator, release(operator, 1, worker=worker))

    await run(operator, release(operator, 2, exit_code=1, worker=worker), 1)

    assert image_of(operator, "worker") == "ok:1"


@story(on_workers)
async def test_a_worker_that_has_crashed_for_want_of_the_first_migration_waits_for_the_next(operator):
    def behave_until_migrated(exit_code):
        def choose(task):
            if task.one_off:
                return Behaviour(run_seconds=STEP_SECONDS, exit_code=exit_code)
            return (
                None if images(operator, "shop_web") or not stored(operator, "shop_web").gate.stage else CRASH
            )

        behave(operator, choose)

    line = release(operator, 1)
    behave_until_migrated(1)
    await run(operator, line, 1)

    line = release(operator, 2)
    behave_until_migrated(0)
    await run(operator, line)

    assert images(operator, "shop_worker") == ["ok:2"]


@story(on_workers)
async def test_a_worker_of_which_only_some_replicas_have_a_node_waits_too(operator):
    worker = {"deploy": {"replicas": 9, "placement": {"max_replicas_per_node": 1}}}
    await run(operator, f"{release(operator, 1, worker=worker)} --detach")
    await asyncio.sleep(300)

    await run(operator, release(operator, 2, exit_code=1, worker=worker), 1)

    assert set(images(operator, "shop_worker")) == {"ok:1"}
