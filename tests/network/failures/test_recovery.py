"""Networks through a host's ordinary life: one lab of two hosts for all tests, which run in file order."""

import json
from contextlib import contextmanager, suppress
from ipaddress import IPv4Network

import docker
import pytest

from tests.network.overlay.overlay_lab import MANAGER, WORKER, site

__all__ = ["site"]


pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(400)]


@contextmanager
def without_tcp_inside_vxlan(site):
    """The protocol of the inner packet follows the UDP, VXLAN and Ethernet headers, and 9 bytes."""
    rule = f"udp dport 4789 @th,{(8 + 8 + 14 + 9) * 8},8 6 drop;"
    site.on(
        WORKER, "nft", f"table inet hurt {{ chain c {{ type filter hook input priority -10; {rule} }}; }}"
    )
    try:
        yield
    finally:
        site.on(WORKER, "nft", "delete table inet hurt")


@pytest.mark.parametrize("network", ["front", "ingress"])
def test_a_diagnosis_finds_a_path_that_carries_echo_requests_but_no_tcp(site, network):
    assert "no problem found" in site.swarmlet("network", "diagnose", network)

    with without_tcp_inside_vxlan(site):
        (found,) = site.problems(network)

    assert found["kind"] == "tcp-dropped"
    assert "ethtool -K eth0 tx-checksum-ip-generic off" in found["advice"]


@pytest.mark.parametrize("connects", [True, False])
def test_a_task_that_was_disconnected_by_hand_gets_its_own_address_back(site, connects):
    container = site.container("web", WORKER)

    with site.engine(WORKER) as engine:
        engine.disconnect_container_from_network(container, "front")
        if connects:
            # Unless this machine is so slow that the daemon was first.
            with suppress(docker.errors.APIError):
                engine.connect_container_to_network(container, "front")

    site.until(lambda: site.reaches("web"), "the service answers again")
    assert site.container("web", WORKER) == container
    assert site.reaches("asker", container, WORKER)


def test_verbose_network_inspect_gives_docker_clients_the_services_of_the_network(site):
    address = site.commands.lab("env", "--docker").partition("DOCKER_HOST=")[2].split()[0]

    with docker.APIClient(address, version="auto") as client:
        plain, verbose = client.inspect_network("front"), client.inspect_network("front", verbose=True)

    assert "Services" not in plain
    assert verbose["Services"].keys() == {"web", "asker"}
    assert (
        verbose["Services"] == json.loads(site.swarmlet("network", "inspect", "-v", "front"))[0]["Services"]
    )


def test_a_new_overlay_avoids_the_subnets_of_hosts_and_engines(site):
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.1.0.0/24", "early")
    site.on(MANAGER, "ip", "address", "add", "10.0.2.101/24", "dev", "eth0")
    with site.engine(WORKER) as engine:
        pools = [docker.types.IPAMPool("10.1.0.0/24")]
        engine.create_network("local", ipam=docker.types.IPAMConfig(pool_configs=pools))
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.0.2.0/24", "chosen")

    def warned():
        return {(each["node"], each["network"]) for each in site.problems() if each["kind"] == "overlap"}

    site.until(lambda: warned() == {(WORKER, "early"), (MANAGER, "chosen")}, "both overlaps are reported")
    site.until(
        lambda: any("10.0.2.101" in node.description.host_addresses for node in site.commands.nodes(MANAGER)),
        "the new address is reported",
    )
    site.swarmlet("network", "rm", "early", "chosen")
    site.swarmlet("network", "create", "-d", "overlay", "--attachable", "other")

    # Past the /16 around the manager's new address, and past the cloud networks that usually follow it.
    assert site.subnet("other") == IPv4Network("10.57.0.0/24")


def test_a_conflicting_network_reports_the_conflict_and_does_not_affect_other_networks(site):
    before = site.until(
        lambda: site.engine_networks(WORKER).get("other"), "the engine has the unused network"
    )
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.1.0.0/24", "clashing")

    site.serve("rejected", WORKER, "--detach", "--network", "clashing", "--restart-condition", "none")

    error = site.until(lambda: site.commands.errors("rejected"), "the rejection")
    assert "overlaps the engine's network local (10.1.0.0/24)" in error
    assert site.engine_networks(WORKER)["other"]["Id"] == before["Id"]
    site.swarmlet("service", "rm", "rejected")


def test_a_stopped_container_starts_after_its_network_was_pruned(site):
    site.start_standalone("resting", "other", aliases=["sleeper"])
    with site.engine(WORKER) as engine:
        engine.stop("resting", timeout=0)

        assert "other" in engine.prune_networks()["NetworksDeleted"]

        def endpoint():
            return engine.inspect_container("resting")["NetworkSettings"]["Networks"]["other"]

        site.until(
            lambda: endpoint()["NetworkID"] in ("", site.engine_networks(WORKER).get("other", {}).get("Id")),
            "a new id",
        )
        assert engine.inspect_container("resting")["State"]["Status"] == "exited"
        engine.start("resting")
        assert "sleeper" in endpoint()["Aliases"]


def test_containers_that_restart_always_are_back_after_a_boot_and_stopped_ones_are_not(site):
    site.start_standalone("always", "front", "always")
    site.start_standalone("stopped", "front", "unless-stopped")
    with site.engine(WORKER) as engine:
        engine.stop("stopped", timeout=0)

    site.commands.lab("kill", WORKER)
    site.commands.lab("start", WORKER)

    site.until(
        lambda: site.reaches("always") and site.reaches("web", "always", WORKER), "it is on the network"
    )
    with site.engine(WORKER) as engine:
        assert [engine.inspect_container(each)["State"]["Running"] for each in ("stopped", "resting")] == [
            False
        ] * 2


def test_rejoining_with_a_new_state_directory_removes_the_former_nodes_leftovers(site):
    former = site.swarmlet("node", "inspect", "-f", "{{.ID}}", WORKER).strip()
    task = site.container("web", WORKER)
    site.commands.kill_daemon(WORKER)
    state = site.commands.directory / WORKER / "state"
    state.rename(state.with_name("former"))
    site.swarmlet("node", "rm", "--force", WORKER)
    site.commands.lab("start", WORKER)

    site.join()

    site.until(
        lambda: site.container("web", WORKER) not in ("", task) and site.reaches("web"), "a new task answers"
    )
    with site.engine(WORKER) as engine:
        assert former not in json.dumps([engine.networks(), engine.containers(all=True)])
    assert former not in site.on(WORKER, "ip", "netns", "list")
    assert "no problem found" in site.swarmlet("network", "diagnose", "web")


def test_a_node_that_leaves_disconnects_running_containers_from_its_networks(site):
    site.start_standalone("staying", "front")

    site.swarmlet("swarm", "leave", node=WORKER)

    assert site.engine_networks(WORKER) == {}
    with site.engine(WORKER) as engine:
        assert engine.inspect_container("staying")["State"]["Running"]
