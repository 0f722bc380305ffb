"""Networks through a host's ordinary life: one lab of two hosts for all tests, which run in file order."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Network

import docker
import pytest

from tests import cli_runner
from tests.e2e.conftest import Commands, running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(400)]

IMAGE = "recovery-test:1"
MANAGER, WORKER = "manager1", "worker1"
SERVER = ("httpd", "-f", "-p", "80", "-h", "/etc")


@dataclass
class OverlayLab:
    """`web` runs on the worker and has a published port; `dns_client` runs on the manager."""

    commands: Commands

    def swarmlet(self, *words, **options):
        return self.commands.swarmlet(*words, **options)

    def until(self, response, what):
        return self.commands.until(response, what, timeout=120)

    def on(self, node, *command):
        return self.commands.lab("exec", node, "--", *command).strip()

    def engine(self, node):
        return docker.APIClient(f"unix://{self.commands.directory / node / 'docker.sock'}", version="auto")

    def serve(self, name, node, *options):
        self.commands.create(name, "--constraint", f"node.hostname=={node}", *options, IMAGE, *SERVER)

    def container(self, service, node):
        with self.engine(node) as engine:
            found = engine.containers(filters={"label": f"com.docker.swarm.service.name={service}"})
        return found[0]["Id"] if found else ""

    def reaches(self, name, container="", node=MANAGER):
        request = rf"busybox printf 'GET /hostname HTTP/1.0\r\n\r\n' | nc -w 2 {name} 80"
        with self.engine(node) as engine, suppress(docker.errors.APIError):
            execution = engine.exec_create(
                container or self.container("asker", MANAGER), ["sh", "-c", request]
            )
            return b"200 OK" in engine.exec_start(execution["Id"])
        return False

    def guest(self, name, network, restart="no", **endpoint):
        self.until(lambda: self.twins(WORKER).get(network), f"the engine has {network}")
        with self.engine(WORKER) as engine:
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

    def twins(self, node):
        with self.engine(node) as engine:
            return {each["Name"]: each for each in engine.networks() if each["Driver"] == "swarmlet"}

    def subnet(self, network):
        shown = lambda: json.loads(self.swarmlet("network", "inspect", network))[0]["IPAM"]["Config"]  # noqa: E731
        return IPv4Network(self.until(shown, "a subnet")[0]["Subnet"])

    def problems(self, *words):
        command = ["network", "diagnose", "--json", *words]
        output = json.loads(
            cli_runner.run(
                command, environment={**os.environ, "SWARMLET_HOST": self.commands.host}, timeout=60
            ).stdout
        )
        return [each for each in output["findings"] if each["severity"] == "problem"]

    def join(self):
        token = self.swarmlet("swarm", "join-token", "-q", "worker").strip()
        self.swarmlet(
            "swarm", "join", "--token", token, self.commands.status()[MANAGER]["address"], node=WORKER
        )


@pytest.fixture(scope="module")
def site() -> Iterator[OverlayLab]:
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as commands:
        made = OverlayLab(commands)
        commands.swarmlet("network", "create", "-d", "overlay", "--attachable", "front")
        made.serve("web", WORKER, "--network", "front", "--publish", "7003:80")
        made.serve("asker", MANAGER, "--network", "front")
        made.until(lambda: made.reaches("web"), "the service answers")
        yield made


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


def test_dockers_clients_get_the_services_of_a_network_when_they_ask_verbosely(site):
    address = site.commands.lab("env", "--docker").partition("DOCKER_HOST=")[2].split()[0]

    with docker.APIClient(address, version="auto") as client:
        plain, verbose = client.inspect_network("front"), client.inspect_network("front", verbose=True)

    assert "Services" not in plain
    assert verbose["Services"].keys() == {"web", "asker"}
    assert (
        verbose["Services"] == json.loads(site.swarmlet("network", "inspect", "-v", "front"))[0]["Services"]
    )


def test_a_new_overlay_avoids_the_subnets_of_hosts_and_engines(site):
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.0.1.0/24", "early")
    site.on(MANAGER, "ip", "address", "add", "10.0.2.101/24", "dev", "eth0")
    with site.engine(WORKER) as engine:
        pools = [docker.types.IPAMPool("10.0.1.0/24")]
        engine.create_network("local", ipam=docker.types.IPAMConfig(pool_configs=pools))
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.0.2.0/24", "chosen")

    def warned():
        return {(each["node"], each["network"]) for each in site.problems() if each["kind"] == "overlap"}

    site.until(lambda: warned() == {(WORKER, "early"), (MANAGER, "chosen")}, "both overlaps are reported")
    site.swarmlet("network", "rm", "early", "chosen")
    site.swarmlet("network", "create", "-d", "overlay", "--attachable", "other")

    assert site.subnet("other") == IPv4Network("10.0.3.0/24")


def test_a_network_that_clashes_says_with_what_and_leaves_the_others_alone(site):
    before = site.until(lambda: site.twins(WORKER).get("other"), "the engine has the unused network")
    site.swarmlet("network", "create", "-d", "overlay", "--subnet", "10.0.1.0/24", "clashing")

    site.serve("rejected", WORKER, "--detach", "--network", "clashing", "--restart-condition", "none")

    error = site.until(lambda: site.commands.errors("rejected"), "the rejection")
    assert "overlaps the engine's network local (10.0.1.0/24)" in error
    assert site.twins(WORKER)["other"]["Id"] == before["Id"]
    site.swarmlet("service", "rm", "rejected")


def test_a_stopped_container_starts_after_its_network_was_pruned(site):
    site.guest("resting", "other", aliases=["sleeper"])
    with site.engine(WORKER) as engine:
        engine.stop("resting", timeout=0)

        assert "other" in engine.prune_networks()["NetworksDeleted"]

        def endpoint():
            return engine.inspect_container("resting")["NetworkSettings"]["Networks"]["other"]

        site.until(
            lambda: endpoint()["NetworkID"] in ("", site.twins(WORKER).get("other", {}).get("Id")), "a new id"
        )
        assert engine.inspect_container("resting")["State"]["Status"] == "exited"
        engine.start("resting")
        assert "sleeper" in endpoint()["Aliases"]


def test_containers_that_restart_always_are_back_after_a_boot_and_stopped_ones_are_not(site):
    site.guest("always", "front", "always")
    site.guest("stopped", "front", "unless-stopped")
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


def test_a_host_that_joins_with_a_new_state_directory_loses_what_its_earlier_node_left(site):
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


def test_a_node_that_leaves_takes_its_networks_from_containers_that_still_run(site):
    site.guest("staying", "front")

    site.swarmlet("swarm", "leave", node=WORKER)

    assert site.twins(WORKER) == {}
    with site.engine(WORKER) as engine:
        assert engine.inspect_container("staying")["State"]["Running"]
