"""`restart: true` below `depends_on`, with the results that Docker Compose has."""

import pytest

from tests.sim.harness.operators.web_operator import web_project
from tests.sim.harness.story import story

RESTART = {"condition": "service_started", "restart": True}


async def add_dependents(shop):
    """cache is restarted with app, and edge with cache; proxy only starts after app."""
    shop.services["cache"] = {"depends_on": {"app": dict(RESTART)}}
    shop.services["edge"] = {"depends_on": {"cache": dict(RESTART)}}
    shop.services["proxy"] = {"depends_on": ["app"]}
    await shop.up(app="ok:1", cache="ok:1", edge="ok:1", proxy="ok:1")


@story(web_project)
async def test_up_restarts_the_direct_dependents_of_the_services_that_it_updates(shop):
    await add_dependents(shop)

    assert "Restart of cache, after shop_app" in await shop.up("--dry-run", app="ok:2")
    await shop.up()
    assert shop.started == ["app", "cache"]
    await shop.up()
    assert shop.started == []

    await shop.compose("rollback")
    assert shop.started == ["app", "cache"]
    assert "Already back" in await shop.compose("rollback")

    await shop.up(app="ok:3", cache="ok:3")
    assert shop.started == ["app", "cache", "edge"]

    node = shop._view.nodes.get(shop.tasks("app")[0].node_id).description.hostname
    shop.services["app"]["deploy"] = {"placement": {"constraints": [f"node.hostname!={node}"]}}
    await shop.up()
    assert shop.started == ["app", "cache"]


@pytest.mark.slow
@story(web_project)
async def test_up_restarts_no_dependent_if_something_else_replaced_the_dependencys_tasks(shop):
    await add_dependents(shop)
    await shop.compose("restart", "--no-deps", "app")
    assert shop.started == ["app"]
    assert "shop_cache is not restarted with shop_app" in await shop.up("app", app="ok:2")
    assert shop.started == ["app"]

    shop.services["app"]["deploy"] = {"replicas": 2}
    shop.services["web"]["depends_on"]["db"] = dict(RESTART)
    shop.services["db"]["depends_on"] = {"app": dict(RESTART)}
    await shop.up("--no-deps", "db", "migrate", "web")
    assert shop.started == []
    await shop.up("--no-deps", "app", "cache")
    assert shop.started == ["app"]


@story(web_project)
async def test_the_next_up_restarts_a_dependent_that_a_deployment_has_not_reached(shop):
    await add_dependents(shop)
    await shop.up("--wait-timeout=1ms", app="ok:2", status=1)
    assert "cache" not in shop.started
    before = shop.tasks("cache")[0].id

    await shop.up()

    assert (shop.started[-1], shop.tasks("cache")[0].id != before) == ("cache", True)
    await shop.up()
    assert shop.started == []


@story(web_project)
async def test_restart_includes_transitive_dependents_with_or_without_files(shop):
    await add_dependents(shop)
    await shop.compose("restart", "app")
    assert shop.started == ["app", "cache", "edge"]

    file = shop._directory / "compose.yaml"
    file.write_text(file.read_text().replace("restart: true", "restart: false"))
    await shop.compose("restart", "app")
    assert shop.started == ["app"]

    file.unlink()
    await shop.compose("restart", "app")
    assert shop.started == ["app", "cache", "edge"]
