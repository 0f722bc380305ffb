"""docs/how-to/floating-address.md: keepalived with that page's configuration, on three machines."""

import re
import time

import pytest

from tests.deploy.playbook_swarm import until, why_not
from tests.deploy.routed_site import NODES, SHOP, STACK, routed_site
from tests.documentation import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

PAGE = ROOT / "docs/how-to/floating-address.md"
FLOATING = "floating0"
"""The name of no machine, for its address."""


@pytest.fixture(scope="module")
def site():
    if reason := why_not("keepalived", "curl"):
        pytest.skip(reason)
    configuration = re.search(r"```text\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    with routed_site(STACK + '    ports: ["8080:80"]\n') as site:
        configuration = configuration.replace("192.0.2.10", site.client.machines.address(FLOATING))
        configuration = configuration.replace(f"https://{SHOP}/", f"https://{SHOP}/passwd")
        for name in NODES:
            script = "cat >/etc/keepalived/keepalived.conf; systemctl enable --now keepalived"
            site.client.sh(name, script, configuration.encode())
        yield site


def holder(site, names=NODES):
    """Waits until exactly one of these nodes has the address, and the site answers there."""
    address = site.client.machines.address(FLOATING)
    began = time.monotonic()
    holders = []

    def is_served():
        holders[:] = [name for name in names if f" {address}/" in site.client.sh(name, "ip -4 address")]
        return len(holders) == 1 and not site.why_not_served(FLOATING)

    until(is_served, f"one of {names} serves at {address}", timeout=120, pause=0.2)
    (found,) = holders
    print(f"{found} serves after {time.monotonic() - began:.1f} s")  # noqa: T201
    return found


def others(name):
    return [each for each in NODES if each != name]


def test_routes_and_published_ports_answer_at_the_address(site):
    asking = others(holder(site))[0]

    url = f"http://{site.client.machines.address(FLOATING)}:8080/passwd"
    assert "web:x:100" in site.client.sh(asking, f"curl -fs -m 20 {url}")


def test_the_address_leaves_a_node_whose_daemon_is_stopped(site):
    first = holder(site)

    site.client.sh(first, "systemctl stop swarmlet")

    holder(site, others(first))
    site.client.sh(first, "systemctl start swarmlet")
    site.wait_until_served(first)


def test_the_address_leaves_a_node_whose_router_hangs(site):
    first = holder(site)
    routers = "$(docker ps -q --filter name=swarmlet-router)"

    site.client.sh(first, f"docker pause {routers}")

    holder(site, others(first))
    site.client.sh(first, f"docker unpause {routers}")
    site.wait_until_served(first)


def test_the_address_leaves_a_node_that_loses_power(site):
    first = holder(site)

    site.client.machines.power_off([first])

    holder(site, others(first))
    site.client.machines.boot(first)
    site.wait_until_served(first)
    holder(site)


def test_the_address_stays_when_the_site_is_down_everywhere(site):
    site.client.swarmlet("service scale shop_web=0")

    def priorities():
        lines = (
            site.client.sh(name, "journalctl -u keepalived -g 'effective priority' -n 1") for name in NODES
        )
        return {line.split()[-1] for line in lines}

    until(lambda: priorities() == {"60"}, "all checks fail")
    until(lambda: site.why_not_served(FLOATING) == "status 503", "a router answers at the address")
