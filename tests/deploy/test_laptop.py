"""docs/tutorial/first-steps.md: from a laptop and three new servers to a site that survives a loss.

The servers have another Debian and Python than the laptop, no engine, and 1 GB of memory.
The tests run in order.
"""

import http.client
import shlex
import socket
import ssl
import subprocess
from contextlib import closing

import pytest

from swarmlet.lab import router_image
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import small_machines
from tests.deploy.playbook_swarm import until, why_not
from tests.documentation import ROOT
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import traefik
from tests.pebble import machine_address, running_pebble

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

NODES = ("node1", "node2", "node3")
SHOP = "shop.example.com"
IMAGE = "swarmlet.invalid/shop:1"
STACK = f"""
services:
  web:
    image: {IMAGE}
    command: busybox httpd -f -p 80 -h /etc
    stop_grace_period: 1s
    deploy: {{replicas: 3}}
    x-swarmlet: {{routes: ["{SHOP}:80"]}}
"""


@pytest.fixture(scope="module")
def client():
    if reason := why_not("ssh", "debootstrap", "busybox", "pebble"):
        pytest.skip(reason)
    try:
        traefik.program()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    disk = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie-server"], text=True).strip()
    with small_machines(disk) as machines, client_of(machines) as client:
        client.boot(*NODES)
        for name in NODES:
            client.add_user(name, "ann")
            # A name server that refuses: engines then give up on registries at once.
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
            client.sh(name, "echo 'ann ALL=(ALL) ALL' >/etc/sudoers.d/swarmlet")
        yield client


@pytest.fixture(scope="module")
def pebble(client):
    addresses = [client.machines.address(name) for name in NODES]
    with running_pebble(machine_address(addresses[0])) as pebble:
        pebble.point(SHOP, *addresses)
        yield pebble


def serves(client, pebble, name):
    """Whether the node answers by HTTPS, with a certificate that verifies."""
    context = ssl.create_default_context(cafile=pebble.root)
    try:
        with closing(http.client.HTTPConnection(SHOP)) as connection:
            plain = socket.create_connection((client.machines.address(name), 443), timeout=20)
            connection.sock = context.wrap_socket(plain, server_hostname=SHOP)
            connection.request("GET", "/passwd")
            return b"web:x:100" in connection.getresponse().read()
    except OSError:
        return False


def test_a_sudo_that_wants_a_password_is_explained(client):
    refusal = client.swarmlet(f"swarm init ann@{client.machines.address('node1')}", 1)

    assert '"become root"' in refusal and "sudo: a password is required" in refusal
    for name in NODES:
        client.sh(
            name, "cat >/etc/sudoers.d/swarmlet", refusal.split('put "')[1].split('"')[0].encode() + b"\n"
        )


def test_five_commands_deploy_a_site_from_a_laptop(client, pebble):
    first, *others = (f"ann@{client.machines.address(name)}" for name in NODES)
    (client.directory / "shop.yml").write_text(STACK)
    router_image.write(traefik.program(), client.directory / "traefik.tar")
    settings = f"{SHARED_KERNEL} --dispatcher-heartbeat 5s {shlex.join(pebble.flags)}"

    assert "installing the Docker Engine" in client.swarmlet(f"swarm init {settings} {first}")
    assert "FINDING" not in client.swarmlet(f"node add --role manager {SHARED_KERNEL} {' '.join(others)}")
    for name in NODES:
        # In place of a registry.
        client.sh(name, f"docker import - {IMAGE}", root_file_system())
        client.sh(name, "docker load", (client.directory / "traefik.tar").read_bytes())
    client.swarmlet(f"swarm update --router-image {router_image.IMAGE}")
    client.swarmlet("stack deploy --resolve-image never --wait-timeout 10m -c shop.yml shop")

    for name in NODES:
        until(lambda name=name: serves(client, pebble, name), f"{name} serves", timeout=300, pause=2)
    assert "valid until" in client.swarmlet("route ls")
    assert pebble.orders == [SHOP]


def test_a_task_that_exhausts_memory_is_the_process_that_gets_killed(client, pebble):
    programs = "systemctl show -p MainPID swarmlet docker ssh; docker ps -q"
    before = client.sh("node1", programs)
    client.swarmlet(
        "service create -d --name hog --no-resolve-image --restart-condition none "
        f"--constraint node.hostname==node1 {IMAGE} sh -c 'a=x; while :; do a=$a$a; done'"
    )

    errors = "--timeout 2m service ps --no-trunc --format '{{.Error}}' hog"
    until(lambda: "its node ran out of memory" in client.swarmlet(errors), "hog dies", timeout=200, pause=2)

    assert client.sh("node1", programs) == before
    assert serves(client, pebble, "node1")
    client.swarmlet("service rm hog")


def test_a_service_that_publishes_port_22_leaves_ssh_alone(client):
    create = f"service create -q --name git --no-resolve-image --stop-grace-period 1s -p 22:80 {IMAGE}"

    refusal = client.swarmlet(f"{create} busybox httpd -f -p 80", 1)

    for name in NODES:
        assert (
            f"{name}: published port 22/tcp of git does not answer: it is in use on the host by ssh"
            in refusal
        )
    client.disconnect()
    assert "node2: published port 22/tcp is not served" in client.swarmlet("node ls")
    client.swarmlet("service rm git")


@pytest.mark.parametrize("lost", NODES)
def test_the_site_and_the_commands_survive_the_loss_of_a_host(client, pebble, lost):
    client.machines.power_off([lost])

    def is_down():
        return f"{lost} Down" in client.swarmlet("--timeout 2m node ls --format '{{.Hostname}} {{.Status}}'")

    until(is_down, f"{lost} is Down", timeout=300, pause=2)
    for name in set(NODES) - {lost}:
        until(lambda name=name: all(serves(client, pebble, name) for _ in range(6)), f"{name} serves")
    client.swarmlet(f"node update --label-add was=lost {lost}")

    client.machines.boot(lost)
    until(lambda: serves(client, pebble, lost), f"{lost} serves again", timeout=400, pause=2)
    assert pebble.orders == [SHOP]


def test_a_renamed_server_joins_under_its_new_name(client):
    host = f"ann@{client.machines.address('node3')}"
    client.swarmlet("node demote node3")
    until(lambda: client.sh("node3", "swarmlet swarm leave 2>/dev/null || true"), "node3 has left", pause=1)
    client.sh("node3", "hostname renamed")

    client.swarmlet(f"node add {SHARED_KERNEL} {host}")

    assert "renamed Ready" in client.swarmlet("node ls --format '{{.Hostname}} {{.Status}}'")
