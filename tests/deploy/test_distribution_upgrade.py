"""A server that `swarm init` installed gets Debian 13 and its Python. The tests run in order.

The system is exchanged for a new one. Swarmlet's files and the engine's data stay, as in an upgrade.
"""

import http.client
import shutil
import subprocess
from contextlib import closing, suppress

import pytest

from swarmlet.install import wheels
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.documentation import ROOT
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

IMAGE = "swarmlet.invalid/db:1"
KEPT = (
    "opt/swarmlet var/lib/swarmlet usr/local/bin/swarmlet usr/local/lib/swarmlet* etc/default/swarmlet "
    "etc/systemd/system/swarmlet* etc/systemd/system/*.wants/swarmlet*"
)
NO_NAMES = "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf"
TAGS = "/opt/swarmlet/current/bin/pip debug -v 2>&1 | sed -n '/^Compatible tags/,$s/^  //p'"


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
    client.sh(
        "node1", f"{NO_NAMES}; apt-get install -y docker.io nftables python3-venv; groupadd -r swarmlet"
    )
    restore_files(client)


def restore_files(client, *only):
    """Boots the server with Swarmlet's files from before the upgrade."""
    client.sh(
        "node1",
        f"systemctl stop 'swarmlet*'; rm -rf /opt/swarmlet; tar -xf /srv/wheels/kept.tar {' '.join(only)}",
    )
    client.machines.power_off(["node1"])
    client.disconnect()
    client.machines.boot("node1")


def journal(client):
    return client.sh("node1", "journalctl -b -u swarmlet --no-pager")


def until_the_row_is_served(client):
    def is_served():
        server = http.client.HTTPConnection(client.machines.address("node1"), 8080, timeout=5)
        with suppress(OSError), closing(server):
            server.request("GET", "/row")
            return server.getresponse().read() == b"before\n"
        return False

    until(is_served, "the row is served", timeout=300, pause=2)


def test_without_a_package_index_the_journal_names_the_command_that_repairs_the_only_manager(client):
    until(lambda: '"swarmlet node upgrade USER@HOST"' in journal(client), "advice", timeout=300, pause=2)
    assert "the host's Python has changed" in journal(client)

    assert "again." in client.swarmlet("node upgrade")

    until_the_row_is_served(client)


def test_with_a_package_index_the_daemon_repairs_itself(client):
    python, machine = client.sh("node1", "python3 -V; uname -m").split()[1:]
    for name, content in wheels.collect(
        wheels.tested_versions(python, machine), client.sh("node1", TAGS).split()
    ):
        (client.machines.directory / "wheels" / name).write_bytes(content)
    client.sh("node1", "echo 'find-links = /srv/wheels' >>/etc/pip.conf")

    restore_files(client, "opt/swarmlet")

    until(lambda: "Swarmlet was installed again" in journal(client), "the repair", timeout=400, pause=2)
    until_the_row_is_served(client)
    assert client.swarmlet("node ls --format '{{.Hostname}} {{.Status}}'") == "node1 Ready\n"
    assert client.sh("node1", "ls /opt/swarmlet/current/lib") == "python3.13"
