"""Servers that are booted from a snapshot of a node, on machines with systemd. The tests run in order."""

import json
import subprocess
import urllib.request
from contextlib import suppress

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

IMAGE = "swarmlet.invalid/db:1"
ORDERS = "/var/lib/docker/volumes/data/_data/orders"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot("node1", "node2")
        client.swarmlet(f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 3s {host(client, 'node1')}")
        client.swarmlet(f"node add {SHARED_KERNEL} {host(client, 'node2')}")
        client.sh("node2", f"docker import - {IMAGE}", root_file_system())
        client.swarmlet(
            "service create --name db --no-resolve-image --constraint node.hostname==node2 --pin-volumes "
            "--single-writer --mount source=data,target=/data --publish 8081:80 --stop-grace-period 1s "
            f"{IMAGE} httpd -f -p 80 -h /data"
        )
        client.sh("node2", f"echo old >{ORDERS}")
        yield client


def host(client, name):
    return f"root@{client.machines.address(name)}"


def snapshot(client, name, copy):
    """Leaves the original running again, and the copy off."""
    machines = client.machines
    machines.power_off([name])
    subprocess.run(["cp", "-a", machines.directory / name, machines.directory / copy], check=True)
    (machines.directory / copy / "changes/etc/hostname").write_text(f"{copy}\n")
    machines.boot(name)
    client.disconnect()
    until(
        lambda: client.sh(name, "swarmlet system info 2>&1 | grep -c 'Session Transport' || :") == "1", "back"
    )


def boot_copy(client, copy):
    client.machines.boot(copy)
    client.trust(client.machines.address(copy))


def orders(client):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        suppress(OSError),
        opener.open(f"http://{client.machines.address('node1')}:8081/orders", timeout=5) as page,
    ):
        return page.read().decode().strip()
    return "failed"


def inspect(client, name):
    return json.loads(client.swarmlet(f"node inspect {name}"))[0]


def refusal(client, copy, original):
    address = client.machines.address
    return f"the server at {address(copy)} is a copy of node {original} at {address(original)}"


def test_a_cloned_worker_runs_no_second_database_and_can_rejoin_as_a_new_node(client):
    snapshot(client, "node2", "node3")
    client.sh("node2", f"echo new >{ORDERS}")
    until(lambda: orders(client) == "new", "the database answers")

    boot_copy(client, "node3")

    answers = set()
    until(lambda: answers.add(orders(client)) or "Copies" in inspect(client, "node2"), "the copy is named")
    assert answers == {"new"} and client.sh("node3", "docker ps -q") == ""
    assert refusal(client, "node3", "node2") in client.swarmlet("node ls")
    assert "is a copy of node node2" in client.swarmlet(
        f"node add {SHARED_KERNEL} {host(client, 'node3')}", 1
    )

    client.swarmlet(f"-H ssh://{host(client, 'node3')} swarm leave --force")
    client.swarmlet(f"node add {SHARED_KERNEL} {host(client, 'node3')}")
    assert len(client.swarmlet("node ls -q").split()) == 3 and orders(client) == "new"


def test_a_clone_of_the_only_manager_never_leads_even_after_a_reboot_without_the_original(client):
    snapshot(client, "node1", "node4")

    boot_copy(client, "node4")

    until(lambda: refusal(client, "node4", "node1") in client.swarmlet("node ls"), "the copy is named")
    client.machines.power_off(["node1", "node4"])
    client.machines.boot("node4")
    write = "echo x | swarmlet config create split - 2>&1 || :"
    until(lambda: "is a copy of the manager" in client.sh("node4", write), "the copy refuses")
    client.machines.destroy("node4")
    client.machines.boot("node1")
    client.disconnect()
    until(lambda: orders(client) == "new", "the database answers")


def test_a_cloned_manager_takes_neither_the_address_nor_the_vote_of_the_original(client):
    client.swarmlet("node promote node2 node3")
    managers = "node ls --format {{.ManagerStatus}}"
    until(lambda: client.swarmlet(managers).count("Reachable") == 2, "three managers")
    snapshot(client, "node3", "node5")

    boot_copy(client, "node5")

    until(lambda: refusal(client, "node5", "node3") in client.swarmlet("node ls"), "the copy is named")
    client.swarmlet(f"-H ssh://{host(client, 'node5')} swarm leave --force")
    assert inspect(client, "node3")["ManagerStatus"]["Addr"] == f"{client.machines.address('node3')}:2377"
    assert client.swarmlet(managers).count("Reachable") == 2
    client.machines.destroy("node5")


def test_a_manager_whose_only_change_is_a_new_address_rejoins(client):
    machines = client.machines
    machines.power_off(["node3"])
    (machines.directory / "node3").rename(machines.directory / "node6")

    machines.boot("node6")

    def is_back():
        node = inspect(client, "node3")
        at_new = machines.address("node6") == node["Status"]["Addr"] == node["ManagerStatus"]["Addr"][:-5]
        return at_new and node["ManagerStatus"]["Reachability"] == "reachable"

    until(is_back, "the manager at its new address")
