"""A server that `swarm init` installed gets Debian 13, with another Python.

The system is exchanged for a new one. Swarmlet's files and the engine's data stay, as in an upgrade.
"""

import http.client
import shutil
import subprocess
from contextlib import closing, suppress

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.documentation import ROOT
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

IMAGE = "swarmlet.invalid/db:1"
KEPT = (
    "opt/swarmlet var/lib/swarmlet usr/local/bin/swarmlet etc/default/swarmlet "
    "etc/systemd/system/swarmlet* etc/systemd/system/*.wants/swarmlet*"
)
NO_NAMES = "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "debootstrap"):
        pytest.skip(reason)
    disk = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie-server"], text=True).strip()
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot("node1")
        if "3.13" in client.sh("node1", "/usr/bin/python3 -V"):
            pytest.skip("this machine has the Python of Debian 13 already")
        client.sh("node1", f"{NO_NAMES}; mkdir -p /etc/needrestart/conf.d")
        client.swarmlet(
            f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 5s root@{machines.address('node1')}"
        )
        assert "qr(^swarmlet)" in client.sh("node1", "cat /etc/needrestart/conf.d/swarmlet.conf")
        client.sh("node1", f"docker import - {IMAGE}", root_file_system())
        client.swarmlet(
            "service create -q --name db --no-resolve-image --pin-volumes --stop-grace-period 1s -p 8080:80 "
            f"--mount source=data,target=/data {IMAGE} busybox httpd -f -p 80 -h /data"
        )
        client.swarmlet("service exec db sh -c 'echo before >/data/row'")
        exchange_system(client, disk)
        yield client


def exchange_system(client, disk):
    machines = client.machines
    client.sh("node1", f"systemctl stop 'swarmlet*'; tar -cf /srv/wheels/kept.tar {KEPT}")
    machines.power_off(["node1"])
    client.disconnect()
    for name in ("changes", "work"):
        shutil.rmtree(machines.directory / "node1" / name)
    (machines.directory / "node1/installed").unlink()
    machines.use_disk(disk)
    client.boot("node1")
    client.sh("node1", f"{NO_NAMES}; apt-get install -y docker.io nftables; groupadd -r swarmlet")
    client.sh("node1", "tar -xf /srv/wheels/kept.tar")
    client.machines.power_off(["node1"])
    client.disconnect()
    client.machines.boot("node1")


def until_the_row_is_served(client):
    def is_served():
        server = http.client.HTTPConnection(client.machines.address("node1"), 8080, timeout=5)
        with suppress(OSError), closing(server):
            server.request("GET", "/row")
            return server.getresponse().read() == b"before\n"
        return False

    until(is_served, "the row is served", timeout=300, pause=2)


def test_the_only_manager_comes_back_by_itself_without_a_package_index(client):
    until_the_row_is_served(client)

    assert client.swarmlet("node ls --format '{{.Hostname}} {{.Status}}'") == "node1 Ready\n"
