"""Deployments and drains under load through a route, on three hosts. One lab; the tests run in order.

No service here has a health check.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.browser import chromium
from tests.browser.visits import visiting
from tests.clusters.mesh_clients import asking
from tests.e2e.host_daemons import restart_daemon
from tests.network.https.router_lab import SHOP, running_site

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("serving"), managers=1, workers=2) as site:
        for node in ("manager1", "worker2"):
            site.swarmlet("node", "update", "--availability", "pause", node)
        site.create(
            "shop", "--replicas=3", f"--route={SHOP}:8000", "--env=VERSION=1", "--env=START_SECONDS=3"
        )
        for node in ("manager1", "worker2"):
            site.swarmlet("node", "update", "--availability", "active", node)
        yield site


@asynccontextmanager
async def failing_no_request(site, *, versions):
    urls = [f"https://{SHOP}@{address}/" for address in site.addresses.values()]
    async with asking(20, urls) as outcomes:
        yield

    assert [example for outcome in outcomes.values() for example in outcome.examples] == []
    assert {body.split()[1] for outcome in outcomes.values() for body in outcome.bodies} == versions


def running_on(site, name="shop"):
    tasks = site.commands.tasks(name, running=False)
    return [task["Node"] for task in tasks if task["CurrentState"].startswith("Running")]


async def test_a_drain_of_the_node_with_all_replicas_fails_no_request(site):
    def drain():
        assert running_on(site) == ["worker1"] * 3
        site.swarmlet("node", "update", "--availability", "drain", "worker1")
        site.until(lambda: "worker1" not in running_on(site), "all tasks have left worker1")

    async with failing_no_request(site, versions={"1"}):
        await asyncio.to_thread(drain)

    assert len(running_on(site)) == 3
    site.swarmlet("node", "update", "--availability", "active", "worker1")


async def test_a_version_that_listens_on_another_port_is_rolled_back_and_fails_no_request(site):
    flags = ("--env-add=VERSION=2", "--env-add=PORT=9000", "--update-failure-action=rollback")
    words = ("service", "update", "--no-resolve-image", "--health-start-period=30s", *flags, "shop")

    async with failing_no_request(site, versions={"1"}):
        output = await asyncio.to_thread(site.swarmlet, *words, fails=True)

    assert "after 30 s, nothing accepts connections on port 8000 (the task listens on 9000)" in output
    assert "The update was rolled back" in output
    assert "Warning" not in site.swarmlet("route", "ls", errors=True)


async def test_a_version_and_its_route_move_to_another_port_and_fail_no_request(site):
    flags = ("--env-add=VERSION=3", "--env-add=PORT=9000", f"--route-add={SHOP}:9000")

    async with failing_no_request(site, versions={"1", "3"}):
        output = await asyncio.to_thread(site.update, "shop", *flags)

    assert output.splitlines()[-1] == f"shop is at https://{SHOP}"


def test_a_slow_starter_is_waited_for_across_a_restart_of_its_daemon(site):
    flags = ("--route=slow.test:8000", "--env=START_SECONDS=25", "--constraint=node.hostname==worker2")
    site.create("slow", "--detach", *flags)
    site.until(lambda: "listens on no port" in site.swarmlet("route", "ls", errors=True), "the task waits")
    before = [task["ID"] for task in site.commands.tasks("shop")]

    restart_daemon(site.commands, "worker2")
    site.until(lambda: running_on(site, "slow"), "the task runs")

    site.until_served("https://slow.test/", "slow")
    assert len(site.commands.tasks("slow", running=False)) == 1
    assert [task["ID"] for task in site.commands.tasks("shop")] == before


def test_an_update_of_the_only_replica_warns_unless_it_starts_first(site):
    words = ("service", "update", "--dry-run", "--force", "slow")

    assert "the update of slow interrupts https://slow.test" in site.swarmlet(*words, errors=True)
    assert "interrupts" not in site.swarmlet(*words, "--update-order=start-first", errors=True)


@pytest.mark.skipif(not chromium.PROGRAM, reason="needs Chromium: apt-get install chromium")
async def test_the_dashboard_reports_a_route_with_a_wrong_port(site):
    address = f"{site.addresses['manager1']}:8377"
    await asyncio.to_thread(restart_daemon, site.commands, "manager1", "--dashboard-addr", address)
    await asyncio.to_thread(site.commands.recover_nodes)
    await asyncio.to_thread(site.create, "wrong", "--detach", "--route=wrong.test:8080")

    flags = ("--ignore-certificate-errors", "--no-proxy-server")
    async with chromium.a_browser(*flags) as browser, visiting(browser, site.commands) as page:
        await page.go(f"{await page.run('location.origin')}/services/wrong")

        await page.sees("wrong.1: nothing accepts connections on port 8080 (the task listens on 8000)")


def test_a_lost_node_holds_up_no_update_and_keeps_no_addresses(site):
    def versions():
        ids = (task["ID"] for task in site.commands.tasks("spread") if task["Node"])
        return [site.swarmlet("inspect", "-f", "{{.Spec.ContainerSpec.Env}}", each).strip() for each in ids]

    site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "3s")
    # Six addresses: the gateway, the service and four tasks.
    site.swarmlet("network", "create", "--driver=overlay", "--subnet=10.35.0.0/29", "full")
    site.create("full", "--replicas=4", "--network=full")
    site.create("spread", "--replicas=3", "--replicas-max-per-node=1", "--env=VERSION=1")
    assert "worker1" in running_on(site, "full")

    site.commands.lab("kill", "worker1")
    site.until(
        lambda: len([n for n in running_on(site, "full") if n != "worker1"]) == 4, "four run elsewhere"
    )
    output = site.swarmlet("service", "update", "--env-add=VERSION=2", "spread", errors=True)

    assert "Warning: still waiting for a node: spread." in output
    assert versions() == ["[VERSION=2]"] * 2
    site.commands.lab("start", "worker1")
    site.until(lambda: versions() == ["[VERSION=2]"] * 3, "the node that has returned runs the new version")
    site.swarmlet("service", "update", "--force", "full")
    assert "worker1" in running_on(site, "full")
