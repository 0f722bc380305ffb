"""Routes through a real Traefik on two hosts, as users see them. One lab; the tests run in order."""

import asyncio
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import aiohttp
import pytest

from swarmlet.lab import hosts
from swarmlet.rules.routes.router import ROUTER_NAME
from tests.browser import chromium
from tests.browser.visits import visiting
from tests.clusters.mesh_clients import asking
from tests.clusters.overlay_lab import PYTHON
from tests.e2e.host_daemons import restart_daemon
from tests.network import traefik
from tests.network.https.router_lab import NODES, SHOP, running_site
from tests.network.namespace_hosts import has_ipv6

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("routes"), managers=1, workers=1) as site:
        output = site.create("shop", "--replicas=2", "--route", "Shop.Test:8000")
        assert "Warning" not in output
        assert output.splitlines()[-1] == f"shop is at https://{SHOP}"
        yield site


def test_every_node_serves_the_route_once_the_command_has_returned(site):
    assert [site.service_at(f"https://{SHOP}/", node) for node in NODES] == ["shop", "shop"]
    assert site.service_at("https://other.test/") == 404
    (row,) = site.commands.rows("route", "ls")
    assert (row["Name"], row["Service"], row["Port"], row["Tasks"]) == (SHOP, "shop", "8000", "2")


def test_http_redirects_to_https(site):
    status, head = site.curl(f"http://{SHOP}/cart?item=1", "-i")

    assert status == 301
    assert [site.curl(f"http://{name}/")[0] for name in ("SHOP.test:80", "shopxtest", "a.shop.test")] == [
        301,
        404,
        404,
    ]
    assert f"Location: https://{SHOP}/cart?item=1\n" in head


@pytest.mark.parametrize("address_of", [str, hosts.ipv6_of], ids=["IPv4", "IPv6"])
def test_servers_see_the_clients_address_and_not_what_it_claims(site, address_of):
    if address_of is not str and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    with closing(site.connect(address_of=address_of)) as connection:
        connection.request("GET", "/", headers={"X-Forwarded-For": "192.0.2.1", "X-Real-Ip": "192.0.2.1"})
        seen = json.loads(connection.getresponse().read().splitlines()[1])
        own = connection.sock.getsockname()[0]

    assert (seen["X-Forwarded-For"], seen["X-Real-Ip"]) == (own, own)
    assert (seen["Host"], seen["X-Forwarded-Proto"]) == (SHOP, "https")


def test_requests_on_one_keep_alive_connection_reach_all_tasks(site):
    with closing(site.connect()) as connection:
        tasks = set()
        for _ in range(4):
            connection.request("GET", "/")
            tasks.add(connection.getresponse().read().splitlines()[0])

    assert len(tasks) == 2


async def test_a_websocket_outlives_the_changes_of_other_routes(site):
    def change_others():
        site.create("api", "--route", f"{SHOP}/api/:8000", "--route", "bücher.test/@me:8000")
        site.until_served(f"https://{SHOP}/api", "api")
        site.until_served("https://xn--bcher-kva.test/@me/1", "api")
        assert [site.service_at(f"https://{SHOP}{path}") for path in ("/api/1", "/apiary")] == ["api", "shop"]
        site.update("api", "--detach", "--route-rm", "bücher.test/@me")
        site.until_served("https://xn--bcher-kva.test/@me/1", 404)

    url = f"https://{site.addresses['worker1']}/"
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(url, ssl=False, headers={"Host": SHOP}) as ws,
    ):
        await asyncio.to_thread(change_others)
        await ws.send_str("still there")

        assert await ws.receive_str() == "still there"


def test_a_healthy_task_that_listens_on_loopback_gets_no_requests_and_is_named(site):
    check = (
        "--health-cmd=busybox wget -qO- http://127.0.0.1:8000/",
        "--health-interval=1s",
        "--health-retries=60",
    )
    site.create("local", "--detach", "--route=local.test:8000", "--env=HOST=127.0.0.1", *check)

    site.until(lambda: "local.1" in site.swarmlet("route", "ls", errors=True), "a warning")

    assert site.swarmlet("route", "ls", errors=True).splitlines()[-1] == (
        "Warning: local.test: local.1: nothing accepts connections on port 8000 "
        "(the task listens on 127.0.0.1:8000; it must listen on 0.0.0.0)"
    )
    assert site.service_at("https://local.test/") == 503
    site.swarmlet("service", "rm", "local")


def test_tasks_with_routes_cannot_reach_each_other(site):
    (task,) = site.commands.tasks("api")
    template = "{{index (index .NetworksAttachments 0).Addresses 0}}"
    address = site.swarmlet("inspect", "-f", template, task["ID"]).partition("/")[0]
    wget = ("service", "exec", "shop.1", "busybox", "wget", "-O-", f"http://{address}:8000/")

    assert "refused" in site.swarmlet(*wget, fails=True)
    site.swarmlet("service", "scale", "--detach", "api=0")
    site.until_served(f"https://{SHOP}/api", 503)
    site.swarmlet("service", "rm", "api")


@pytest.mark.slow
def test_without_its_daemon_the_router_serves_and_skips_a_dead_task(site):
    before = site.routers()
    site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "100s")

    asyncio.run(site.lab.stop_daemon("worker1"))
    site.on("worker1", "sh", "-c", "docker kill $(docker ps -q --filter name=shop)")
    assert [site.service_at(f"https://{SHOP}/", node) for node in NODES * 2] == ["shop"] * 4
    site.commands.lab("start", "worker1")
    site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")

    site.update("shop", "--route-add", "after.test:8000")
    assert site.service_at("https://after.test/") == "shop"
    assert site.routers() == before, site.swarmlet("service", "ps", "--no-trunc", ROUTER_NAME)


async def test_no_request_is_lost_in_an_update_a_scaling_and_a_drain(site):
    def change():
        site.update("shop", "--env-add", "VERSION=2")
        site.swarmlet("service", "scale", "shop=3")
        site.swarmlet("node", "update", "--availability", "drain", "worker1")
        site.until(lambda: states() == ["manager1"] * 3, "all tasks have left worker1")
        site.swarmlet("service", "scale", "shop=1")
        site.until(lambda: states() == ["manager1"], "two tasks have stopped")

    def states():
        tasks = site.commands.tasks("shop", running=False)
        return [task["Node"] for task in tasks if task["CurrentState"].startswith("Running")]

    before = site.routers()
    urls = [f"https://{SHOP}@{address}/" for address in site.addresses.values()]
    async with asking(30, urls) as outcomes:
        await asyncio.to_thread(change)

    assert [outcome.examples for outcome in outcomes.values()] == [[], []]
    assert {body.split()[1] for outcome in outcomes.values() for body in outcome.bodies} == {"None", "2"}
    assert site.routers() == before


def test_a_task_stops_only_after_its_open_requests_have_finished(site):
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(site.service_at, f"https://{SHOP}/slow")
        site.until(
            lambda: "slow request" in site.swarmlet("service", "logs", "shop"), "the request has begun"
        )
        site.update("shop", "--force")

        assert slow.result() == "shop"


@pytest.mark.slow
@pytest.mark.skipif(not chromium.PROGRAM, reason="needs Chromium: apt-get install chromium")
async def test_a_browser_follows_the_redirect_opens_a_websocket_and_finds_the_route_on_the_dashboard(site):
    manager = site.addresses["manager1"]
    await asyncio.to_thread(restart_daemon, site.commands, "manager1", "--dashboard-addr", f"{manager}:8377")
    await asyncio.to_thread(site.commands.recover_nodes)
    echo = f"""new Promise((done) => {{
        const socket = new WebSocket("wss://{SHOP}/");
        socket.onopen = () => socket.send("hello");
        socket.onmessage = (event) => done(event.data);
    }})"""
    names = f"--host-resolver-rules=MAP {SHOP} {site.addresses['worker1']}"

    async with chromium.a_browser(names, "--ignore-certificate-errors", "--no-proxy-server") as browser:
        page = await browser.page()
        await page.go(f"http://{SHOP}/cart")
        await page.sees('"path": "/cart"')
        protocol = "performance.getEntriesByType('navigation')[0].nextHopProtocol"
        assert await page.run(f"[location.href, {protocol}]") == [f"https://{SHOP}/cart", "h2"]
        assert await page.run(echo) == "hello"

        async with visiting(browser, site.commands) as page:
            origin = await page.run("location.origin")
            for service in ("shop", ROUTER_NAME):
                await page.go(f"{origin}/services/{service}")
                table = "document.querySelector('table[aria-label=Routes]')?.innerText"
                await page.until(f"/{SHOP}.*8000.*valid until/s.test({table})")


@pytest.mark.slow
def test_diagnose_passes_with_routes_and_the_router_can_be_restarted(site):
    before = site.routers()

    site.swarmlet("network", "diagnose")
    site.swarmlet("service", "restart", ROUTER_NAME)

    assert site.routers().keys() == before.keys()
    assert set(site.routers().values()).isdisjoint(before.values())
    assert [site.service_at(f"https://{SHOP}/", node) for node in NODES] == ["shop", "shop"]


@pytest.mark.slow
def test_an_unavailable_router_image_leaves_the_routers_running(site):
    before = site.routers()

    site.swarmlet("swarm", "update", "--router-image", "swarmlet.invalid/missing:1")
    site.until(lambda: "paused" in site.swarmlet("service", "inspect", "--pretty", ROUTER_NAME), "a pause")

    assert site.routers() == before
    site.swarmlet("swarm", "update", "--router-image", traefik.IMAGE)
    site.until(lambda: site.commands.replicas(ROUTER_NAME) == "2/2", "all is as before")


@pytest.mark.slow
def test_the_router_comes_back_after_a_reboot_of_its_drained_node(site):
    site.commands.lab("kill", "worker1")
    site.commands.lab("start", "worker1")

    site.until_served(f"https://{SHOP}/", "shop")


@pytest.mark.slow
def test_a_router_port_in_use_by_a_host_program_is_reported(site):
    site.swarmlet("swarm", "update", "--router-constraint-add", "node.role == manager")
    routers = ("docker", "ps", "-q", "--filter", f"name={ROUTER_NAME}")
    site.until(lambda: not site.on("worker1", *routers), "the router has left worker1")
    listen = "import socket, sys; s = socket.create_server(('', 443)); print(flush=True); sys.stdin.read()"
    words, environment = site.lab.command_on("worker1", [PYTHON, "-c", listen])

    with subprocess.Popen(words, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        site.swarmlet("swarm", "update", "--router-constraint-rm", "node.role==manager")
        site.until(lambda: "does not run" in site.swarmlet("route", "ls", errors=True), "a warning")
        warning = site.swarmlet("route", "ls", errors=True).splitlines()[-1]
        failure = site.swarmlet("service", "update", "--label-add", "a=b", "shop", fails=True)

    assert "the router does not run on worker1: port 443/tcp is in use on the host by python" in warning
    assert "worker1: port 443/tcp is in use on the host by python" in failure
    assert "address already in use" in warning
    site.until_served(f"https://{SHOP}/", "shop")


def test_the_router_and_its_files_are_removed_with_the_last_route(site):
    # By the task's id: the hosts of all labs share this directory.
    (file,) = Path("/dev/shm").glob(f"swarmlet-*/{site.routers()['worker1']}*/router/routes.yml")

    site.swarmlet("service", "rm", "shop")

    site.until(lambda: not site.commands.rows("service", "ls"), "no service is left")
    site.until(lambda: not file.exists(), "the router's file is gone")
