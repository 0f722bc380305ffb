"""A route and a service address on two hosts with engines, as on users' servers. The tests run in order."""

import json
import re

import pytest

from swarmlet.lab import hosts
from tests.clusters.overlay_lab import SERVICE_LABEL
from tests.network.https.router_lab import NODES, SHOP, running_site

pytestmark = [pytest.mark.engine, pytest.mark.root]

IMAGE = "swarmlet.invalid/busybox:1"
SERVER = "echo $VERSION $NODE >/tmp/index.html; trap exit TERM; httpd -f -p 8000 -h /tmp & wait"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("engines")
    with running_site(directory, managers=1, workers=1) as site:
        site.lab.load_image(directory / "image.tar", IMAGE)
        site.swarmlet("network", "create", "--driver=overlay", "front")
        site.swarmlet(
            *("service", "create", "--no-resolve-image", "--name=shop", "--mode=global", "--network=front"),
            *("--env=VERSION=1", "--env=NODE={{.Node.Hostname}}", "--update-monitor=500ms"),
            *(f"--route={SHOP}:8000", "--publish=8080:8000", IMAGE, "sh", "-c", SERVER),
        )
        yield site


def pages(version):
    return {f"{version} {node}\n" for node in NODES}


def pages_by_route(site, node):
    return {site.curl(f"https://{SHOP}/", node=node)[1] for _ in range(4)}


def in_task(site, script):
    """Runs the script in the worker's task of the shop, and returns its output."""
    container = f"$(docker ps --quiet --filter=label={SERVICE_LABEL}=shop)"
    return site.on("worker1", "sh", "-c", f'docker exec {container} sh -ec "$0"', script)


def service_address(site):
    """Returns the address that a task finds for the shop's name."""
    answer = in_task(site, "busybox nslookup -type=a shop.").partition("Name:")[2]
    return re.search(r"Address: (\S+)", answer)[1]


def pages_at(site, address):
    output = in_task(site, f"for n in 1 2 3 4; do busybox wget -qO- http://{address}:8000/; done")
    return set(output.splitlines(keepends=True))


def in_hex(address):
    """Returns the address as in the tables of IPVS."""
    return "".join(f"{int(part):02X}" for part in address.split("."))


@pytest.mark.parametrize("node", NODES)
def test_every_node_serves_the_route_from_the_tasks_of_both_nodes(site, node):
    assert pages_by_route(site, node) == pages(1)


def test_ipvs_balances_a_published_port_of_the_routed_service(site):
    assert {site.curl("http://any.test:8080/")[1] for _ in range(4)} == pages(1)

    table = "nsenter --net=$(echo /run/netns/*-ingress) cat /proc/net/ip_vs_conn"
    # The table also has the node's own connections, with which `service create` checked the port.
    client = site.addresses["worker1"].rpartition(".")[0] + f".{hosts.MACHINE_HOST_NUMBER}"
    connection = rf"TCP {in_hex(client)} \w+ \w+ {8080:04X} \w+ {8000:04X} "
    assert len(re.findall(connection, site.on("worker1", "sh", "-c", table))) == 4


def test_ipvs_balances_a_service_address_over_the_tasks_of_both_nodes(site):
    (service,) = json.loads(site.swarmlet("service", "inspect", "shop"))
    address = service_address(site)

    assert address in {each["Addr"].partition("/")[0] for each in service["Endpoint"]["VirtualIPs"]}
    assert pages_at(site, address) == pages(1)
    assert in_task(site, "cat /proc/net/ip_vs_conn").count(f" {in_hex(address)} {8000:04X} ") == 4


def test_route_and_service_address_lead_to_the_new_tasks_after_an_update(site):
    site.update("shop", "--env-add=VERSION=2")

    assert [pages_by_route(site, node) for node in NODES] == [pages(2)] * 2
    assert pages_at(site, service_address(site)) == pages(2)
