"""The installation of a server without any Python, and upgrades that fail. The tests run in order."""

import http.server
import json
import queue
import ssl
import subprocess
import threading
import urllib.request

import pytest

from tests.certificates import a_leaf, an_authority
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import why_not
from tests.deploy.wheels import copy_downloads
from tests.documentation import ROOT
from tests.engine.engine import root_file_system
from tests.pebble import machine_address

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(1200)]

IMAGE = "swarmlet.invalid/web:1"
WITHOUT_PYTHON = """
    dpkg --purge --force-depends $(dpkg-query -Wf '${Package}\\n' | grep python) >/dev/null 2>&1
    ! ls /usr/bin/python* 2>/dev/null
    rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf
"""
LAYERS = "stat -c '%n %i' /opt/swarmlet/layers/*"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("ssh", "debootstrap", "busybox"):
        pytest.skip(reason)
    disk = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie-server"], text=True).strip()
    with machines_in_memory(disk) as machines, client_of(machines) as client:
        copy_downloads(client.directory / "downloads")
        client.environment |= {"SWARMLET_DOWNLOADS": str(client.directory / "downloads"), "PIP_NO_INDEX": "1"}
        client.boot("node1")
        client.sh("node1", WITHOUT_PYTHON)
        yield client


def is_served(client):
    with urllib.request.urlopen(f"http://{client.machines.address('node1')}:8080/passwd", timeout=30) as page:
        return page.read().startswith(b"root:")


def running_version(client):
    return client.swarmlet("node ls --format '{{.SwarmletVersion}}'").strip()


def install_failing(client, number, line):
    """Returns the program of a version whose daemon ends at this line of its start."""
    program = client.install(number, number)
    (daemon,) = program.parents[1].glob("lib/*/site-packages/swarmlet/node/daemon.py")
    assert line in daemon.read_text()
    daemon.write_text(daemon.read_text().replace(line, 'raise SwarmletError("a fault of this version")'))
    return program


def test_swarm_init_ends_with_a_swarm_that_serves_a_published_port(client):
    client.swarmlet(
        f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 10s root@{client.machines.address('node1')}"
    )
    client.sh("node1", f"docker import - {IMAGE}", root_file_system())

    flags = "--name web -p 8080:80 --no-resolve-image --update-monitor 1s"
    client.swarmlet(f"service create -q {flags} {IMAGE} busybox httpd -f -p 80 -h /etc")

    assert is_served(client)
    assert client.sh("node1", "find /usr -name 'python*' -type f -perm -100") == ""


def test_the_daemon_posts_a_webhook_over_https_with_the_hosts_authorities(client, tmp_path):
    address, authority, bodies = (
        machine_address(client.machines.address("node1")),
        an_authority(),
        queue.Queue(),
    )
    leaf = a_leaf(address, issuer=authority)
    (tmp_path / "pem").write_bytes(leaf.pem + leaf.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")

    class Webhook(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    client.sh("node1", "mkdir -p /etc/ssl/certs; cat >>/etc/ssl/certs/ca-certificates.crt", authority.pem)
    with http.server.HTTPServer((address, 0), Webhook) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            client.swarmlet(f"swarm update --notify https://{address}:{server.server_port}/hook")
            client.swarmlet(
                f"service create -d --name unplaced --no-resolve-image --constraint node.id==x {IMAGE}"
            )
            assert "swarm" in bodies.get(timeout=300)
        finally:
            server.shutdown()
    client.swarmlet("swarm update --notify off")
    client.swarmlet("service rm unplaced")


def test_a_release_that_ends_before_it_opens_the_state_is_deselected(client):
    before = running_version(client), client.sh("node1", "readlink /opt/swarmlet/current; docker ps -q")
    client.program = install_failing(client, "99.0.0", "self._state.note_version()")

    output = client.swarmlet("node upgrade", status=1)

    assert "a fault of this version" in output and "The previous release runs again" in output
    assert (
        running_version(client),
        client.sh("node1", "readlink /opt/swarmlet/current; docker ps -q"),
    ) == before
    assert is_served(client)


def test_the_only_manager_is_mended_after_a_release_has_opened_the_state_and_ended(client):
    good_release = client.sh("node1", "basename $(readlink /opt/swarmlet/current)")
    before = client.sh("node1", f"{LAYERS}; docker ps -q")
    client.program = install_failing(client, "99.0.1", "await self.node.start()")
    assert "The new release stays selected" in client.swarmlet("node upgrade", status=1)
    client.program = client.install("mended", "99.0.2")

    assert "node1 runs Swarmlet 99.0.2 again" in client.swarmlet("node upgrade")

    assert running_version(client) == "99.0.2" and is_served(client)
    assert client.sh("node1", f"{LAYERS}; docker ps -q") == before
    earlier_release, release = client.sh("node1", "ls /opt/swarmlet/releases").split()
    assert earlier_release == good_release and release.startswith("99.0.2-")
    client.swarmlet("status")


def test_a_server_makes_a_bundle_of_its_own_release_without_downloads(client):
    name = client.sh("node1", "swarmlet system bundle /tmp/bundle")

    assert client.sh("node1", "readlink /opt/swarmlet/current") == f"releases/{name}"
    client.sh("node1", "SWARMLET_DIRECTORY=/srv/copy sh /tmp/bundle/bootstrap.sh unpack /tmp/bundle")
    assert "99.0.2" in client.sh("node1", "/srv/copy/releases/*/bin/swarmlet --version")
