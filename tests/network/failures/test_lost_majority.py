"""Traffic without a majority of managers, on three hosts with engines. One lab; the tests run in order."""

import asyncio
import time
from pathlib import Path

import pytest

from tests.clusters.mesh_clients import asking
from tests.network.https.router_lab import SHOP, running_site

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

NODES = ("manager1", "manager2", "manager3")
SURVIVOR, OTHERS = NODES[2], NODES[:2]
PORT = 8080
FAILURES_SECONDS_MAX = 10.0
"""What the documentation promises, from the loss of the hosts on."""
LOAD_SECONDS = 6.0


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("majority"), managers=3, workers=0) as site:
        site.swarmlet("network", "create", "--driver=overlay", "inner")
        site.create(
            *("shop", "--mode=global", "--network=inner", "--hostname={{.Node.Hostname}}"),
            *(f"--route={SHOP}:8000", f"--publish={PORT}:8000"),
        )
        site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "1s")
        yield site


def in_survivors_task(site, script):
    return site.on(SURVIVOR, "sh", "-c", script.replace("TASK", "$(docker ps -q --filter name=shop)"))


def hosts_that_serve(site):
    """By the way that a request takes from the survivor, the hosts that answer six of them."""

    def answers(url):
        responses = (site.curl(url, "-m", "5", node=SURVIVOR) for _ in range(6))
        return {body.split()[2] if status == 200 else status for status, body in responses}

    wget = "busybox timeout 5 busybox wget -qO- http://$VIP:8000/ | busybox head -1"
    script = f"VIP={site.virtual_ip}; for i in 1 2 3 4 5 6; do echo $({wget}) x x failed; done"
    inside = in_survivors_task(site, f"docker exec TASK busybox sh -c '{script}'")
    return {
        "route": answers(f"https://{SHOP}/"),
        "mesh": answers(f"http://{SHOP}:{PORT}/"),
        "service address": {line.split()[2] for line in inside.splitlines()},
    }


def addresses_in_dns(site, name="tasks.shop"):
    output = in_survivors_task(site, f"docker exec TASK busybox nslookup -type=a {name}")
    return [line.split()[-1] for line in output.partition("Name:")[2].splitlines() if "Address" in line]


def until_served_by(site, *nodes):
    expected = [set(nodes)] * 3
    site.until(lambda: list(hosts_that_serve(site).values()) == expected, f"{nodes} serve")
    assert len(addresses_in_dns(site)) == len(nodes)


async def assert_only_the_survivor_serves(site, meanwhile):
    address = site.addresses[SURVIVOR]
    async with asking(30, [f"https://{SHOP}@{address}/", f"http://{address}:{PORT}/"]) as outcomes:
        await meanwhile

    assert [outcome.examples for outcome in outcomes.values()] == [[], []]
    assert {body.split()[2] for outcome in outcomes.values() for body in outcome.bodies} == {SURVIVOR}
    # The router would hide a dead task behind its dial timeout and another attempt.
    assert max(outcome.latency(0.9) for outcome in outcomes.values()) < 2


def warnings_of(site):
    return site.swarmlet("system", "info", node=SURVIVOR, errors=True)


def test_nodes_whose_daemons_are_down_keep_their_traffic(site):
    (site.virtual_ip,) = addresses_in_dns(site, "shop")
    site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "3s")
    until_served_by(site, *NODES)

    for node in OTHERS:
        asyncio.run(site.lab.stop_daemon(node))
    site.until(lambda: "does not have a leader" in warnings_of(site), "the majority is lost")
    ends_at = time.monotonic() + FAILURES_SECONDS_MAX
    while time.monotonic() < ends_at:
        assert list(hosts_that_serve(site).values()) == [set(NODES)] * 3

    site.commands.recover_nodes()
    site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "1s")


async def test_with_two_of_three_hosts_off_the_third_fails_no_request_after_ten_seconds(site):
    await asyncio.to_thread(until_served_by, site, *NODES)

    await asyncio.gather(*map(site.lab.kill, OTHERS))
    await asyncio.sleep(FAILURES_SECONDS_MAX)

    await assert_only_the_survivor_serves(site, asyncio.sleep(LOAD_SECONDS))
    assert list(hosts_that_serve(site).values()) == [{SURVIVOR}] * 3
    assert len(addresses_in_dns(site)) == 1
    assert "cannot reach 2 other nodes" in warnings_of(site)


async def test_a_restart_of_the_survivors_daemon_fails_no_request(site):
    async def restart():
        await site.lab.stop_daemon(SURVIVOR)
        await site.lab.start(SURVIVOR)
        await asyncio.sleep(LOAD_SECONDS)

    await assert_only_the_survivor_serves(site, restart())
    assert len(addresses_in_dns(site)) == 1


def test_the_tasks_of_hosts_that_return_are_used_again(site):
    site.commands.recover_nodes()

    until_served_by(site, *NODES)
    assert "cannot reach" not in warnings_of(site)


def test_a_leaderless_daemon_notices_the_loss_and_return_of_a_host(site):
    routers = site.routers()
    for node in (SURVIVOR, *OTHERS):
        asyncio.run(site.lab.stop_daemon(node))
    asyncio.run(site.lab.start(SURVIVOR))

    site.commands.lab("cut", NODES[0])
    until_served_by(site, *NODES[1:])
    site.commands.lab("heal", NODES[0])
    until_served_by(site, *NODES)

    (file,) = Path("/dev/shm").glob(f"swarmlet-*/{routers[SURVIVOR]}*/router/routes.yml")
    assert '"certificates"' in file.read_text()
