"""A checkout has a compose.override.yaml for development, which git ignores."""

import re

from tests.sim.harness.operators.web_operator import web_project
from tests.sim.harness.story import story
from tests.unit.compose.up.temporary_projects import git


def override(shop, ports, ignored="compose.override.yaml"):
    shop.write(**{"compose.override.yaml": f"services: {{db: {{ports: {ports}}}}}", ".gitignore": ignored})
    git(shop._directory, "init")
    git(shop._directory, "add", "--all")


def ports_of_db(shop):
    return [(port.host_ip, port.published_port) for port in shop.spec("db").endpoint_spec.ports]


@story(web_project)
async def test_it_opens_no_port_unless_it_is_named(shop):
    override(shop, ["5432:5432", "6379", "192.0.2.1:9200:9200"])

    refusal = await shop.up(web="ok:2", status=1)

    assert (ports_of_db(shop), shop.images()) == ([], "ok:1 ok:1 ok:1")
    assert "publish any:6379/tcp of db, 5432:5432/tcp of db, 9200:9200/tcp of db on" in refusal
    without, named = (words.split() for words in re.findall(r'"swarmlet compose ([^"]+)"', refusal))
    await shop.compose(*without, "--pull=never")
    assert (ports_of_db(shop), shop.images()) == ([], "ok:1 ok:2 ok:2")
    await shop.compose(*named, "--pull=never")
    await shop.up()
    assert len(ports_of_db(shop)) == 3


@story(web_project)
async def test_it_may_publish_on_loopback_but_not_widen_that_port(shop):
    shop.services["db"]["ports"] = ["8000:80"]
    override(shop, ["127.0.0.1:5432:5432"])
    await shop.up()

    override(shop, ["5432:5432"])
    await shop.up(status=1)

    assert ports_of_db(shop) == [("127.0.0.1", 5432), ("", 8000)]


@story(web_project)
async def test_an_override_that_git_tracks_may_publish_a_port(shop):
    override(shop, ["5432:5432"], ignored="")

    await shop.up()

    assert ports_of_db(shop) == [("", 5432)]


@story(web_project)
async def test_it_puts_no_service_on_the_host_network_unless_it_is_named(shop):
    override(shop, "[], network_mode: host")

    refusal = await shop.up(status=1)

    assert "publish every port of db on" in refusal
    await shop.compose(*re.findall(r'"swarmlet compose ([^"]+)"', refusal)[1].split(), "--pull=never")
    await shop.up()
