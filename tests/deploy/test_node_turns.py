"""Reboots and upgrades that meet or are interrupted, on three managers with systemd."""

import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

NODES = ("node1", "node2", "node3")
IMAGE = "swarmlet.invalid/web:1"
NEWER = "99.0.0"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot(*NODES)
        for name in NODES:
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
        first, *others = (f"root@{machines.address(name)}" for name in NODES)
        client.swarmlet(f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 5s --election-timeout 3s {first}")
        client.swarmlet(f"node add --role manager {SHARED_KERNEL} {' '.join(others)}")
        yield client


def test_two_concurrent_reboot_commands_reboot_one_node_at_a_time(client):
    events = []

    def reboot(name):
        with client.start(f"node reboot {name}") as command:
            events.extend((name, line) for line in command.stdout)
        return command.returncode

    with client.machines.rebooting() as rebooted, ThreadPoolExecutor(2) as threads:
        statuses = [*threads.map(reboot, NODES[1:])]

    steps = [name for name, line in events if line.endswith((": rebooting\n", "was rebooted.\n"))]
    assert statuses == [0, 0] and sorted(rebooted) == ["node2", "node3"], events
    assert steps == [rebooted[0], rebooted[0], rebooted[1], rebooted[1]], events


def test_status_lists_an_interrupted_upgrade_until_its_advice_is_followed(client):
    for name in NODES:
        client.sh(name, f"docker import - {IMAGE}", root_file_system())
    flags = "--name web --mode global --no-resolve-image --stop-grace-period 20s"
    client.swarmlet(f"service create -q {flags} {IMAGE} busybox sleep 9999")
    client.program = client.install("newer", NEWER)
    availability = "node inspect --format {{.Spec.Availability}} node3"

    with client.start("node upgrade node3") as command:
        assert any("draining" in line for line in command.stdout)
        until(lambda: "drain" in client.swarmlet(availability), "node3 is drained")
        command.send_signal(signal.SIGTERM)
        output = command.stdout.read()

    assert "To finish, run: swarmlet node upgrade node3" in output
    listed = client.swarmlet("status", status=1)
    assert '"node upgrade" has not finished for node3' in listed and "by user:root" in listed
    assert f"runs Swarmlet {NEWER}" in client.swarmlet(
        re.search('To finish it, run "swarmlet (.*)"', listed)[1]
    )
    assert "active" in client.swarmlet(availability)
    with client.start("status") as status:
        assert "has not finished" not in status.stdout.read()
