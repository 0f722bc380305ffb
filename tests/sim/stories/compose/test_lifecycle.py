"""`compose up`, `start`, `stop`, `run` and `down` leave the services and volumes that Compose would leave."""

import asyncio
from unittest import mock

import yaml

from swarmlet.cli.wait import published_ports
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    behave,
    compose,
    engines,
    images,
    run,
    service,
    up,
)
from tests.simulated import Behaviour

DOWN = "down --volumes --allow-data-loss"


def has_data(operator):
    return any("shop_data" in engine.volumes for engine in engines(operator))


def task_ids(operator, name):
    return {task.id for task in operator._view.tasks if task.service_name == name}


async def up_with_migration(operator):
    behave(operator, lambda task: Behaviour(run_seconds=2) if "migrate" in task.service_name else None)
    await up(operator, migrate=service("ok:1"), web=service("ok:1", depends_on=AFTER_MIGRATION))


@story(on_workers)
async def test_up_in_a_clone_does_not_blank_a_password_that_was_moved_into_dotenv(operator):
    await up(operator, web=service("ok:1", environment={"PASSWORD": "hunter2"}))
    (dot_env := operator._directory / ".env").write_text("PASSWORD=hunter2\n")
    await up(operator, web=service("ok:1", environment={"PASSWORD": "${PASSWORD}"}))
    dot_env.unlink()

    assert "would be emptied" in await compose(operator, "up", 1)


@story(on_workers, {"verb": "start", "code": 0}, {"verb": "up", "code": 1})
async def test_a_service_that_has_exited_is_started_again(operator):
    behave(operator, lambda _: Behaviour(run_seconds=20, exit_code=operator.case["code"]))
    await up(operator, web=service("ok:1", restart="no"))
    await asyncio.sleep(30)

    await compose(operator, f"{operator.case['verb']} web")

    assert images(operator, "shop_web")


@story(on_workers)
async def test_start_runs_a_finished_migration_only_if_it_is_named(operator):
    await up_with_migration(operator)
    before = task_ids(operator, "shop_migrate")

    await compose(operator, "start web")
    assert task_ids(operator, "shop_migrate") == before
    await compose(operator, "start migrate")
    assert task_ids(operator, "shop_migrate") - before


@story(on_workers)
async def test_stop_stops_a_migration_whose_image_is_being_pulled(operator):
    await up_with_migration(operator)
    behave(operator, lambda _: Behaviour(prepare_seconds=60, run_seconds=600))
    await up(
        operator, "--detach migrate", migrate=service("ok:2"), web=service("ok:1", depends_on=AFTER_MIGRATION)
    )
    await asyncio.sleep(10)

    await compose(operator, "stop")

    await asyncio.sleep(90)
    assert not images(operator, "shop_migrate")


@story(on_workers, {"command": "start web"}, {"command": "run --interactive=false web migrate"})
async def test_stopped_dependencies_are_started_even_if_the_files_cannot_be_used(operator):
    (dot_env := operator._directory / ".env").write_text("A=1\n")
    await up(operator, db=service("ok:1"), web=service("ok:1", environment=["A=${A}"], depends_on=["db"]))
    await compose(operator, "stop")
    dot_env.unlink()
    behave(operator, lambda task: Behaviour(run_seconds=1) if task.one_off else None)

    await compose(operator, operator.case["command"])

    assert images(operator, "shop_db")


@story(on_workers)
async def test_down_keeps_a_network_that_another_service_uses(operator):
    proxy = service("ok:1", networks=["proxy"], volumes=["data:/data"])
    content = {
        "services": {"proxy": proxy},
        "networks": {"proxy": {"name": "proxy"}},
        "volumes": {"data": {}},
    }
    (operator._directory / "compose.yaml").write_text(yaml.safe_dump(content))
    await compose(operator, "up")
    await run(operator, "service create --name blog --network proxy ok:1")

    assert "Keeping network proxy" in await compose(operator, DOWN)
    assert not has_data(operator)


@story(on_workers)
async def test_down_deletes_the_volume_of_a_service_that_is_already_down(operator):
    await up(operator, db=service("ok:1", volumes=["data:/data"]), web=service("ok:1"))
    await compose(operator, "down db")
    assert has_data(operator)

    await compose(operator, DOWN)

    assert not has_data(operator)


@story(on_workers)
async def test_ps_prints_the_names_that_services_have_in_the_files(operator):
    await up(operator, **{"laravel.test": service("ok:1")})

    assert (await compose(operator, "ps --services")).split() == ["laravel.test"]


@story(on_workers)
async def test_a_refused_service_does_not_hide_why_another_has_failed(operator):
    behave(operator, lambda task: Behaviour(start_seconds=30) if "db" in task.service_name else None)
    worker, web = service("crash:1", restart="no"), service("ok:1", depends_on=["db"], ports=["8080:80"])
    deploying = asyncio.ensure_future(up(operator, status=1, worker=worker, db=service("ok:1"), web=web))
    await asyncio.sleep(10)

    await run(operator, "service create --detach --name other -p 8080:80 ok:1")

    assert "shop_worker.1" in await deploying


@story(on_workers)
async def test_an_error_in_the_port_check_fails_compose_up_but_not_compose_stop(operator):
    with mock.patch.object(published_ports, "_probe_ports", side_effect=IndexError):
        assert "cannot check the ports" in await up(
            operator, status=1, web=service("ok:1", ports=["8080:80"])
        )

        await compose(operator, "stop")


@story(on_workers)
async def test_down_of_another_project_keeps_a_volume_that_the_files_name(operator):
    await run(operator, "service create --name old_web --label com.docker.stack.namespace=old ok:1")
    db, path = service("ok:1", volumes=["data:/data"]), operator._directory / "compose.yaml"
    path.write_text(yaml.safe_dump({"services": {"db": db}, "volumes": {"data": {"name": "shop_data"}}}))
    await compose(operator, "up")
    await compose(operator, "down")

    assert "Keeping volume shop_data" in await run(operator, f"compose -f {path} -p old {DOWN}")
    assert has_data(operator)


@story(on_workers)
async def test_down_keeps_a_network_share_that_another_service_mounts(operator):
    await up(operator, db=service("ok:1", volumes=["data:/data"]))
    mount = "src=shop_data,dst=/data,volume-opt=type=nfs,volume-opt=device=:/data"
    await run(operator, f"service create --name blog --replicas 0 --mount {mount} ok:1")

    await compose(operator, DOWN)

    assert has_data(operator)


@story(on_workers, {"has_files": True}, {"has_files": False})
async def test_a_finished_service_with_a_profile_runs_again_only_if_it_is_named(operator):
    behave(operator, lambda task: Behaviour(run_seconds=2) if "seed" in task.service_name else None)
    await up(
        operator, "web seed", web=service("ok:1"), seed=service("ok:1", restart="no", profiles=["tools"])
    )
    before = task_ids(operator, "shop_seed")
    if not operator.case["has_files"]:
        (operator._directory / "compose.yaml").unlink()

    for verb in ("start", "stop", "start", "restart"):
        is_told = verb != "stop" and not operator.case["has_files"]
        assert ("has completed: shop_seed" in await compose(operator, verb)) == is_told
    assert task_ids(operator, "shop_seed") == before
    await compose(operator, "start seed")
    assert task_ids(operator, "shop_seed") - before


@story(on_workers, {"command": "run --interactive=false --pull=never web true"}, {"command": "start web"})
async def test_a_dependency_that_has_completed_does_not_run_again(operator):
    behave(operator, lambda t: Behaviour(run_seconds=40) if t.one_off or "seed" in t.service_name else None)
    # A seed often shares the application's settings, with its health check.
    seed = service("ok:1", restart="no", healthcheck={"test": ["CMD", "true"]})
    await up(operator, "--pull=never", seed=seed, web=service("ok:1", depends_on=["seed"]))
    await asyncio.sleep(60)
    await compose(operator, "stop web")
    before = task_ids(operator, "shop_seed")

    await compose(operator, operator.case["command"])

    assert task_ids(operator, "shop_seed") == before


@story(on_workers, {"code": 1}, {"code": 0})
async def test_start_starts_a_database_that_a_dependent_requires_to_be_healthy(operator):
    first = [Behaviour(run_seconds=40, exit_code=operator.case["code"])]
    behave(operator, lambda t: first.pop() if first and "db" in t.service_name else None)
    db = service("ok:1", restart="no", healthcheck={"test": ["CMD", "true"]})
    await up(operator, db=db, web=service("ok:1", depends_on={"db": {"condition": "service_healthy"}}))
    await compose(operator, "stop web")
    await asyncio.sleep(60)
    output = await compose(operator, "start web")
    assert images(operator, "shop_db"), output


@story(on_workers)
async def test_start_reports_a_dependency_that_it_does_not_start(operator):
    first = [Behaviour(run_seconds=40)]
    behave(operator, lambda t: first.pop() if first and "db" in t.service_name else None)
    await up(operator, db=service("ok:1", restart="no"), web=service("ok:1", depends_on=["db"]))
    await compose(operator, "stop web")
    await asyncio.sleep(60)

    assert "Leaving out what has completed: shop_db" in await compose(operator, "start web")

    await compose(operator, "start db")
    assert images(operator, "shop_db")
