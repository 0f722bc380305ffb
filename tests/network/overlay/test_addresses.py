"""Who gives containers their addresses: of standalone ones on overlays, and of tasks on the hosts' LAN.

One lab of two hosts for all tests, which run in file order.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network

import docker
import pytest

from tests.network.overlay.overlay_lab import IMAGE, MANAGER, SERVER, WORKER, site

__all__ = ["site"]

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]


def run(site, node, name, network="front", restart="no", **endpoint):
    """Like `docker run`; returns the container's address."""
    with site.engine(node) as engine:
        engine.timeout = 600
        engine.create_container(
            IMAGE,
            SERVER,
            name=name,
            host_config=engine.create_host_config(network_mode=network, restart_policy={"Name": restart}),
            networking_config=engine.create_networking_config(
                {network: engine.create_endpoint_config(**endpoint)}
            ),
        )
        engine.start(name)
    return address_of(site, node, name, network)


def run_many(site, prefix, count, **options):
    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(lambda n: run(site, WORKER, f"{prefix}{n}", **options), range(count)))


def address_of(site, node, container, network, key="IPAddress"):
    with site.engine(node) as engine:
        return engine.inspect_container(container)["NetworkSettings"]["Networks"][network][key]


def running(site, node, prefix):
    with site.engine(node) as engine:
        return len(engine.containers(filters={"name": f"^/{prefix}"}))


def remove(site, node, prefix):
    with site.engine(node) as engine:
        for each in engine.containers(all=True, filters={"name": f"^/{prefix}"}):
            engine.remove_container(each["Id"], force=True)


def refusal(site, node, name, address):
    with pytest.raises(docker.errors.APIError) as raised:
        run(site, node, name, ipv4_address=address)
    return raised.value.explanation


def everywhere(site, name, network):
    """Starts a global service."""
    site.swarmlet(
        *("service", "create", "--detach", "--no-resolve-image", "--name", name, "--mode", "global"),
        *("--stop-grace-period", "0s", "--network", network, IMAGE, *SERVER),
    )


def task_addresses(site, name, network):
    site.until(lambda: len(site.commands.tasks(name)) == 2, "a task on each node")
    return [address_of(site, node, site.container(name, node), network) for node in (MANAGER, WORKER)]


def test_a_node_gets_tasks_only_once_it_has_the_config_only_network(site):
    template = ("network", "create", "--config-only", "--subnet", "172.31.47.0/24", "--ip-range")
    site.swarmlet(*template, "172.31.47.64/26", "here")
    site.swarmlet("network", "create", "-d", "bridge", "--scope", "swarm", "--config-from", "here", "own")
    everywhere(site, "configured", "own")
    waits = 'missing network configuration on 1 node: --config-only network "here"'
    site.until(lambda: waits in str(site.commands.tasks("configured", running=False)), "the reason")

    site.swarmlet(*template, "172.31.47.128/26", "here", node=WORKER)

    first, second = map(IPv4Address, task_addresses(site, "configured", "own"))
    assert first in IPv4Network("172.31.47.64/26")
    assert second in IPv4Network("172.31.47.128/26")
    assert json.loads(site.swarmlet("network", "inspect", "here", node=WORKER))[0]["ConfigOnly"]
    assert site.swarmlet("network", "ls", "-f", "driver=null", "--format", "{{.Name}}").split() == [
        "here",
        "none",
    ]
    site.swarmlet("service", "rm", "configured")
    site.swarmlet("network", "rm", "here", node=WORKER)
    assert "not found" not in site.swarmlet("network", "rm", "here", errors=True)


def test_tasks_on_the_hosts_lan_have_different_addresses_and_reach_each_other(site):
    site.swarmlet(
        "network", "create", "-d", "macvlan", "-o", "parent=eth0", "--subnet", "172.31.48.0/24", "lan"
    )
    everywhere(site, "onlan", "lan")

    first, second = task_addresses(site, "onlan", "lan")

    assert first != second
    assert site.reaches(second, site.container("onlan", MANAGER))
    site.swarmlet("service", "rm", "onlan")


def test_tasks_in_two_subnets_of_one_overlay_reach_each_other(site):
    site.swarmlet(
        *("network", "create", "-d", "overlay", "--subnet", "10.9.1.0/30", "--subnet", "10.9.2.0/29", "split")
    )
    site.serve("first", MANAGER, "--network", "split", "--endpoint-mode", "dnsrr")
    site.serve("second", WORKER, "--network", "split")
    first, second = site.container("first", MANAGER), site.container("second", WORKER)

    assert address_of(site, MANAGER, first, "split").startswith("10.9.1.")
    assert address_of(site, WORKER, second, "split").startswith("10.9.2.")
    site.until(lambda: site.reaches("second", first) and site.reaches("first", second, WORKER), "both answer")
    site.swarmlet("service", "rm", "first", "second")


def test_containers_get_addresses_beyond_their_nodes_initial_share(site):
    addresses = run_many(site, "plain", 12, restart="always")

    assert len(set(addresses)) == 12
    site.until(lambda: all(site.reaches(f"plain{n}") for n in range(12)), "the other node reaches them all")


def test_a_container_can_use_any_free_address_and_a_conflict_names_the_holder(site):
    subnet = site.subnet("front")
    # The last ones are in the shares of the two nodes.
    of_manager = IPv4Address(run(site, MANAGER, "first")) + 1

    assert run(site, WORKER, "fixed1", restart="always", ipv4_address=str(subnet[50])) == str(subnet[50])
    assert run(site, WORKER, "fixed2", restart="always", ipv4_address=str(of_manager)) == str(of_manager)

    assert run(site, MANAGER, "second") != str(of_manager)
    site.until(lambda: site.reaches(str(subnet[50])) and site.reaches(str(of_manager)), "both answer")
    of_task = address_of(site, WORKER, site.container("web", WORKER), "front")
    assert "in use by container fixed1 on node worker1" in refusal(site, MANAGER, "no1", str(subnet[50]))
    assert "in use by another container on this node" in refusal(site, WORKER, "no2", str(subnet[50]))
    assert "in use by task web.1" in refusal(site, WORKER, "no3", of_task)
    assert "is reserved" in refusal(site, WORKER, "no4", str(subnet[1]))


def test_standalone_containers_return_after_a_reboot_without_a_manager(site):
    fixed = address_of(site, WORKER, "fixed1", "front")
    site.commands.lab("kill", MANAGER)
    site.commands.lab("kill", WORKER)
    # The hosts of a lab have the machine's boot id, so the node would take this table for a current one.
    (table,) = (site.commands.directory / WORKER).glob("*/worker/endpoints")
    table.unlink()

    site.commands.lab("start", WORKER)

    site.until(lambda: running(site, WORKER, "(plain|fixed)") == 14, "all run again")
    assert address_of(site, WORKER, "fixed1", "front") == fixed
    assert site.reaches("plain11", "fixed1", WORKER)
    assert "needs a manager" in refusal(site, WORKER, "no5", str(IPv4Address(fixed) + 1))
    site.commands.lab("start", MANAGER)
    site.until(
        lambda: site.container("asker", MANAGER) and site.reaches(fixed), "the other node reaches them"
    )


def test_an_address_moves_to_another_node_when_its_container_is_gone(site):
    fixed = address_of(site, WORKER, "fixed1", "front")
    remove(site, WORKER, "fixed1")
    site.until(lambda: "fixed1" not in site.swarmlet("network", "inspect", "front"), "the managers know")

    assert run(site, MANAGER, "moved", ipv4_address=fixed) == fixed

    site.until(lambda: site.reaches(fixed, "fixed2", WORKER), "it answers there")


def test_a_hundred_containers_of_one_node_fit_into_a_subnet_and_give_their_addresses_back(site):
    site.swarmlet("network", "create", "--attachable", "--ipv6", "--subnet", "10.66.0.0/24", "wide")
    site.until(
        lambda: all("wide" in site.engine_networks(node) for node in (MANAGER, WORKER)), "the engines have it"
    )
    run(site, MANAGER, "caller", "wide")
    began = time.monotonic()

    addresses = run_many(site, "many", 100, network="wide")

    print(f"100 containers in {time.monotonic() - began:.0f} s")  # noqa: T201
    assert len(set(addresses)) == 100
    assert len({address_of(site, WORKER, f"many{n}", "wide", "GlobalIPv6Address") for n in range(100)}) == 100
    for n in range(100):
        site.until(lambda n=n: site.reaches(f"many{n}", "caller"), f"many{n} answers")
    remove(site, WORKER, "many")

    def leases():
        return [
            each for node in site.commands.nodes(MANAGER) for each in node.leases if "10.66." in each.address
        ]

    site.until(lambda: not leases(), "the addresses are given back")
