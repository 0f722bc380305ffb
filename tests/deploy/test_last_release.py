"""Three managers and a worker go from the last release to this one by `node upgrade`, on Debian 12 and 13."""

import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmlet import version
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import why_not
from tests.deploy.wheels import pack_requirements
from tests.documentation import ROOT
from tests.engine.engine import root_file_system
from tests.released import sources

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(2400)]

NODES = ("node1", "node2", "node3", "node4")
IMAGE = "swarmlet.invalid/web:1"
PREPARE = """
    rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf
    echo 'find-links = /srv/wheels' >>/etc/pip.conf
"""


@pytest.fixture(params=["", "trixie-server"], ids=["Debian 12", "Debian 13"])
def client(request):
    """Has set up a swarm with the last release, and now has this one."""
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "debootstrap"):
        pytest.skip(reason)
    disk = request.param and subprocess.check_output(
        [ROOT / "tools/debian_root.sh", request.param], text=True
    )
    with machines_in_memory(disk.strip()) as machines, client_of(machines) as client:
        client.boot(*NODES)
        for name in NODES:
            client.sh(name, PREPARE)
        current, client.program = client.program, client.install_release(sources.LAST_RELEASE)
        python_version = client.sh("node1", "python3 -V").split()[1]
        pack_requirements(machines.directory / "wheels", client.program.parents[1] / "source", python_version)
        first, *managers, worker = (f"root@{machines.address(name)}" for name in NODES)
        client.swarmlet(
            f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 10s --election-timeout 3s {first}"
        )
        client.swarmlet(f"node add {SHARED_KERNEL} --role manager {' '.join(managers)}")
        client.swarmlet(f"node add {SHARED_KERNEL} {worker}")
        for name in NODES:
            client.sh(name, f"docker import - {IMAGE}", root_file_system())
        flags = (
            "--name web --replicas 4 -p 8080:80 --no-resolve-image --stop-grace-period 1s --wait-timeout 5m"
        )
        client.swarmlet(f"service create -q {flags} {IMAGE} busybox httpd -f -p 80 -h /etc")
        client.program = current
        yield client


def test_no_request_fails_and_without_a_drain_no_task_restarts(client):
    is_done = threading.Event()

    def request_until_done(name):
        count = 0
        while not is_done.wait(0.3):
            urllib.request.urlopen(f"http://{client.machines.address(name)}:8080/passwd", timeout=30).close()
            count += 1
        return count

    def containers(*names):
        return [
            client.sh(name, "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -q)")
            for name in names
        ]

    with ThreadPoolExecutor(len(NODES)) as threads:
        counts = threads.map(request_until_done, NODES)
        try:
            before = containers(*NODES)
            client.swarmlet("node upgrade --no-drain node1 node2 node4")
            assert containers(*NODES) == before
            assert "draining" in client.swarmlet("node upgrade")
        finally:
            is_done.set()

    assert all(counts)
    assert client.swarmlet("node ls --format '{{.SwarmletVersion}}'").split() == [version.current()] * 4
    assert "4/4" in client.swarmlet("service ls")
    assert [client.sh(name, "/opt/swarmlet/current/bin/python -V")[:12] for name in NODES] == [
        "Python 3.15."
    ] * 4
