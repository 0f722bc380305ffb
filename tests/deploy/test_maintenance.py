"""Follows docs/how-to/maintenance.md on a manager with systemd that has a service's data. Runs in order."""

import subprocess
from pathlib import Path

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.documentation import ROOT, blocks
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(900)]

NODE = "node2"
IMAGE = "swarmlet.invalid/db:1"
UPGRADE, RENAME, MOVE = (block.text for block in blocks(ROOT / "docs/how-to/maintenance.md"))


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "debootstrap"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot(NODE)
        client.sh(NODE, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
        client.swarmlet(f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 5s root@{machines.address(NODE)}")
        client.sh(NODE, f"docker import - {IMAGE}", root_file_system())
        client.swarmlet(
            "service create -q --name db --no-resolve-image --pin-volumes --stop-grace-period 1s -p 8080:80 "
            f"--mount source=data,target=/data {IMAGE} busybox httpd -f -p 80 -h /data"
        )
        client.swarmlet("service exec db sh -c 'echo kept >/data/row'")
        yield client


def wait_for_row(client):
    request = f"curl -sm 5 http://{client.machines.address(NODE)}:8080/row || true"
    until(lambda: client.sh(NODE, request) == "kept", "the service serves its data", pause=1)


def test_a_node_serves_its_data_with_an_upgraded_engine(client):
    """The machine reaches no package index, so Debian 13's program is copied in."""
    root = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie"], text=True).strip()
    drain, _, restart, activate = UPGRADE.splitlines()

    client.sh(NODE, drain)
    client.sh(NODE, "install /dev/stdin /usr/sbin/dockerd", Path(root, "usr/sbin/dockerd").read_bytes())
    client.sh(NODE, f"{restart}; {activate}")

    wait_for_row(client)
    until(lambda: " 26.1." in client.swarmlet("node ls"), "the new version is shown", pause=2)


def test_a_node_serves_from_a_moved_state_directory_also_after_a_reboot(client):
    client.swarmlet(f"node update --availability drain --detach=false {NODE}")

    client.sh(NODE, f"mkdir /mnt/fast\n{MOVE}")
    client.swarmlet(f"node update --availability active {NODE}")
    wait_for_row(client)
    client.machines.power_off([NODE])
    client.disconnect()
    client.machines.boot(NODE)

    wait_for_row(client)
    assert "node.json" in client.sh(NODE, "ls /mnt/fast/swarmlet")


def test_a_renamed_node_keeps_its_container(client):
    container = client.sh(NODE, "docker ps -q")

    client.sh(NODE, RENAME)

    until(lambda: " db1 " in client.swarmlet("node ls"), "the new name is shown", pause=2)
    assert client.sh(NODE, "docker ps -q") == container
    wait_for_row(client)
