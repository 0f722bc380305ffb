"""`node upgrade` of a swarm that was set up by hand with release 0.1, on machines with systemd."""

from __future__ import annotations

import signal
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.deploy.laptop import client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.site import why_not
from tests.engine.engine import root_file_system
from tests.released import sources

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

PREVIOUS = "753d5de"
IMAGE = "swarmlet.invalid/web:1"
PACKAGES = [path for path in sys.path if Path(path).name == "site-packages"]
BY_HAND = f"""
    mkdir -p /opt/old; tar -xC /opt/old; cd /opt/old
    {sys.executable} -m venv --without-pip /opt/swarmlet
    printf '%s\\n' /opt/old {" ".join(PACKAGES)} >$(echo /opt/swarmlet/lib/*/site-packages)/old.pth
    program=/opt/swarmlet/bin/swarmlet
    printf '#!/opt/swarmlet/bin/python\\nfrom swarmlet.__main__ import main\\nmain()\\n' >$program
    chmod +x $program; ln -s $program /usr/local/bin/
    cp packaging/systemd/swarmlet.service /etc/systemd/system/
    rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf
    groupadd --system swarmlet; mkdir /run/swarmlet; systemctl daemon-reload; systemctl enable --now swarmlet
"""


@pytest.fixture
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "git"):
        pytest.skip(reason)
    old = sources.archive(PREVIOUS, "swarmlet", "packaging")
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot("node1", "node2")
        for name in ("node1", "node2"):
            client.sh(name, BY_HAND, old)
            client.sh(name, f"docker import - {IMAGE}", root_file_system())
        yield client


def test_nodes_are_upgraded_in_turn_and_end_as_they_were(client):
    manager, worker = (client.machines.address(name) for name in ("node1", "node2"))
    client.swarmlet(f"context create prod root@{manager}")
    client.swarmlet("context use prod")
    client.swarmlet("swarm init --dispatcher-heartbeat 5s")
    token = client.swarmlet("swarm join-token -q worker").strip()
    client.swarmlet(f"-H ssh://root@{worker} swarm join --token {token} {manager}:2377")
    flags = "--name web --replicas 2 -p 8080:80 --no-resolve-image --stop-grace-period 1s --wait-timeout 5m"
    client.swarmlet(f"service create -q {flags} {IMAGE} busybox httpd -f -p 80 -h /etc")
    is_done, failures = threading.Event(), []

    def request():
        while not is_done.wait(0.5):
            try:
                urllib.request.urlopen(f"http://{manager}:8080/passwd", timeout=30).close()
            except OSError as error:
                failures.append(error)

    with ThreadPoolExecutor() as threads:
        threads.submit(request)
        try:
            with client.start("node upgrade") as interrupted:
                lines = []
                while f"root@{worker}: started the daemon\n" not in lines:
                    lines.append(interrupted.stdout.readline())
                    assert lines[-1], lines
                interrupted.send_signal(signal.SIGINT)
            output = client.swarmlet("node upgrade")
        finally:
            is_done.set()

    assert f"root@{worker}: draining\n" in lines
    assert f"root@{manager}: not draining, as no other node runs web" in output
    version = client.swarmlet("--version").split()[-1]
    assert output.index(f"node2 runs Swarmlet {version}") < output.index(f"node1 runs Swarmlet {version}")
    shown = "node inspect --format '{{.Spec.Availability}} {{len .Spec.Labels}}' node1 node2"
    assert client.swarmlet(shown) == "active 0\n" * 2
    assert "2/2" in client.swarmlet("service ls")
    assert "Nothing to upgrade" in client.swarmlet("node upgrade")
    heartbeat = "docker -H unix:///run/swarmlet/docker.sock info -f '{{.Swarm.Cluster.Spec.Dispatcher}}'"
    assert client.sh("node1", heartbeat) == "{5s}"
    assert failures == []
