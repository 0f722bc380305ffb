"""The commands of a project's daily work, on a simulated swarm."""

import asyncio

from tests.sim.harness.operators.web_operator import web_project
from tests.sim.harness.story import story


@story(web_project)
async def test_rollback_undoes_a_deployment_in_order_with_its_files_and_keeps_the_replicas(shop):
    shop.write(password="two", **{"web.conf": "two"})
    await shop.up(db="ok:2", migrate="once:2", web="ok:2", cache="ok:2")
    await shop.run("service", "scale", "shop_web=3")

    preview = await shop.compose("rollback", "--dry-run", "--exit-code", status=2)
    assert "update service shop_web, once shop_db is up" in preview
    assert not shop.started
    output = await shop.compose("rollback")

    assert shop.started == ["db", "web", "web", "web"]
    assert (shop.images(), shop.files_of_web()) == ("ok:1 ok:1 ok:1 ok:1", (b"one", b"one"))
    assert "shop_migrate runs once, and is not run again" in output
    assert "shop_cache was added, and stays" in output
    assert "Already back" in await shop.run("stack", "rollback", "shop")
    assert not shop.started


@story(web_project)
async def test_a_retried_failed_deployment_suggests_a_rollback_and_one_rollback_undoes_it(shop):
    for _ in range(2):
        output = await shop.up(db="ok:2", migrate="crash:2", web="ok:2", status=1)
        assert "`swarmlet compose rollback`" in output
    assert shop.images() == "ok:2 ok:1 ok:1"

    await shop.compose("rollback")

    assert (shop.images(), shop.started) == ("ok:1 ok:1 ok:1", ["db"])
    await shop.compose("stop")
    await shop.compose("start")
    assert shop.started == ["db", "web", "web"]


@story(web_project)
async def test_rollback_goes_no_further_back_than_an_automatic_rollback_unless_requested(shop):
    shop.services["web"]["deploy"]["update_config"] = {"failure_action": "rollback"}
    await shop.up(web="ok:2")
    assert "compose rollback" not in await shop.up(web="crash:3", status=1)

    assert "--steps 2 goes further back" in await shop.compose("rollback")
    assert shop.images() == "ok:1 ok:2 ok:2"
    await shop.compose("rollback", "--steps", "2")
    assert shop.images() == "ok:1 ok:1 ok:1"
    assert "changed no service that can be" in await shop.compose("rollback", "--steps", "3", status=1)
    assert "cannot undo 4 of the 3" in await shop.compose("rollback", "--steps", "4", status=1)


@story(web_project)
async def test_rollback_undoes_a_later_change_only_when_forced_and_names_removed_services(shop):
    await shop.up(cache="ok:1")
    del shop.services["cache"]
    await shop.up("--remove-orphans", web="ok:2")
    await shop.run("service", "restart", "shop_web")
    await shop.run("service", "update", "--env-add", "FIX=1", "shop_web")

    assert "changed since (env FIX added): --force" in await shop.compose("rollback", status=1)
    assert "shop_cache was removed" in await shop.compose("rollback", "--force")
    assert shop.images() == "ok:1 ok:1 ok:1"


@story(web_project)
async def test_an_up_that_overwrites_a_manual_change_can_be_rolled_back_on_its_own(shop):
    await shop.up(db="ok:2", web="ok:2")
    await shop.run("service", "update", "--env-add", "FIX=1", "shop_web")
    await shop.up()

    await shop.compose("rollback")

    assert (shop.images(), shop.spec("web").task_template.container_spec.env) == ("ok:2 ok:2 ok:2", ["FIX=1"])


@story(web_project)
async def test_rollback_refuses_to_leave_data_behind(shop):
    shop.services["db"]["volumes"] = ["other:/data"]
    await shop.up("--allow-data-loss", web="ok:2")

    assert "without the data in volume shop_other" in await shop.compose("rollback", status=1)
    assert not shop.started
    await shop.compose("rollback", "--allow-data-loss")
    assert shop.spec("db").task_template.container_spec.mounts[0].source == "shop_data"


@story(web_project)
async def test_rollback_restores_a_published_port_and_updates_other_services_that_use_a_secret(shop):
    shop.services["web"]["ports"] = ["8080:80"]
    await shop.up()
    await shop.run("service", "create", "--no-resolve-image", "--name=tool", "--secret=shop_password", "ok")
    before = shop.spec("web").task_template.container_spec.secrets[0].secret_id
    shop.services["db"]["ports"] = shop.services["web"].pop("ports")
    shop.write(password="two")
    await shop.up()

    await shop.compose("rollback")

    assert [len(shop.spec(key).endpoint_spec.ports) for key in ("db", "web")] == [0, 1]
    tool = shop._view.services.by_name("tool").spec.task_template.container_spec
    assert tool.secrets[0].secret_id == before


@story(web_project)
async def test_stop_and_start_keep_the_replicas_and_follow_the_dependencies(shop):
    await shop.run("service", "scale", "shop_web=3")
    node_id = shop.tasks("db")[0].node_id

    await shop.compose("stop")
    assert (shop.stopped, shop.images()) == (["web", "web", "web", "db"], "")
    await shop.compose("stop")
    await shop.compose("start")

    assert shop.started == ["db", "web", "web", "web"]
    assert shop.tasks("db")[0].node_id == node_id
    assert (await shop.run("service", "history", "--format={{.Revision}}", "shop_web")).count("\n") == 1
    await shop.compose("restart", "web")
    assert shop.started == ["web"] * 3


@story(web_project)
async def test_a_stopped_service_stays_stopped_in_a_rollback_and_can_be_started(shop):
    await shop.up(web="ok:2")
    await shop.compose("stop", "web")
    await shop.compose("rollback")
    assert not shop.tasks("web")

    await shop.compose("start", "web")

    assert shop.images() == "ok:1 ok:1 ok:1"


@story(web_project)
async def test_containers_and_their_logs_are_kept_after_compose_stop_within_the_history_limit(shop):
    await shop.run("swarm", "update", "--task-history-limit", "1")
    for _ in range(2):
        stopped = {task.id for task in shop.tasks("web")}

        await shop.compose("stop", "web")
        await shop.up()

        listed = set((await shop.run("service", "ps", "-q", "--no-trunc", "shop_web")).split())
        assert listed - {task.id for task in shop.tasks("web")} == stopped
    assert (await shop.run("status")).startswith("All is well")


@story(web_project)
async def test_stop_lists_the_services_that_it_cannot_stop(shop):
    shop.services["agent"] = {"deploy": {"mode": "global"}}
    await shop.up(agent="ok:1")

    assert "shop_agent has no fixed number of replicas" in await shop.compose("stop", status=1)
    assert not shop.images()


@story(web_project)
async def test_a_one_shot_service_runs_again_only_after_a_dependency_has_changed(shop):
    shop.services["seed"] = {"depends_on": ["migrate"]}
    await shop.up(seed="once:1")
    await shop.up("--dry-run", "--exit-code")

    await shop.up(db="ok:2", web="ok:2")
    assert (shop.started[:2], sorted(shop.started[2:])) == (["db", "migrate"], ["seed", "web", "web"])

    await shop.up("--no-deps", "db", db="ok:3")
    await shop.up()
    assert shop.started == ["migrate", "seed"]
    await shop.up()
    assert not shop.started


@story(web_project)
async def test_a_partition_of_a_dependency_does_not_run_a_one_shot_service_again(shop):
    shop.services["db"] = {
        "volumes": ["other:/data"],
        "deploy": {"placement": {"constraints": ["node.role==worker"]}},
    }
    await shop.up("--allow-data-loss", db="ok:1")
    (db,) = shop.tasks("db")
    others = [name for name in shop.world.hosts if name != db.node_id]

    shop.world.cut_off(db.node_id, others)
    assert await shop.world.until(lambda: shop._view.tasks.get(db.id).may_return, 30)
    await shop.up("--dry-run", "--exit-code")

    shop.world.reconnect(db.node_id, others)
    assert await shop.world.until(lambda: not shop._view.tasks.get(db.id).may_return, 30)
    await shop.up("--dry-run", "--exit-code")


@story(web_project)
async def test_up_supports_force_recreate_no_deps_and_scale(shop):
    await shop.up("--force-recreate", "web")
    assert shop.started == ["web", "web"]

    await shop.up("--no-deps", "--remove-orphans", "--scale", "web=1", "web", db="ok:2", web="ok:2")
    assert shop.images() == "ok:1 ok:2"
    assert "--scale takes SERVICE=NUM" in await shop.up("--scale", "wbe=1", status=1)
    assert "may write to the same local volume" in await shop.up("--scale", "db=2")


@story(web_project)
async def test_up_reports_only_what_changes(shop):
    assert "Mount of db" in shop.first
    assert "can destroy" not in shop.first
    shop.write(**{"web.conf": "two", "compose.override.yaml": "services: {web: {ports: ['8000:80']}}"})

    output = await shop.up()

    assert 'compose.override.yaml is deployed too\n  If it is for development, use "-f ' in output
    assert "Ports of web, open on every node: *:8000->80/tcp" in output
    assert "Mount of web: ./web.conf" in output
    assert "db" not in output.replace(str(shop._directory), "").split("(id:")[0]


@story(web_project)
async def test_no_rollback_is_suggested_for_a_service_that_waits_for_a_lost_volume(shop):
    await shop.run("node", "update", "--availability=pause", "m0")
    shop.services["cache"] = {"volumes": ["other:/data"]}
    await shop.up(cache="ok:1")
    await shop.up(cache="ok:2")
    await shop.run("node", "update", "--availability=drain", shop.tasks("cache")[0].node_id)
    await asyncio.sleep(5)

    output = await shop.up("cache", status=1)

    assert "`swarmlet volume release shop_other`" in output
    assert "rollback" not in output
