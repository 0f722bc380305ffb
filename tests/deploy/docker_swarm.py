"""A real Docker swarm with a database, ready to be migrated."""

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import EngineMissing
from tests.network import postgres

HOSTS = ("host1", "host2", "host3")
IMAGE = "swarmlet.invalid/shop:1"
SECRET = "c0rrect-h0rse-battery"
STACK = f"""
version: "3.8"
services:
  db:
    image: {IMAGE}
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    ports: [{{published: {postgres.PORT}, target: 5432, mode: host}}]
    volumes: ["data:/data"]
    deploy: {{placement: {{constraints: [node.labels.disk==ssd]}}}}
  web:
    image: {IMAGE}
    command: busybox httpd -f -p 80 -h /www
    stop_grace_period: 1s
    ports: ["8080:80"]
    secrets: [{{source: key, target: /www/key}}]
    configs: [{{source: motd, target: /www/motd}}]
    deploy: {{replicas: 2}}
  files:
    image: {IMAGE}
    command: sh -c 'echo note >/unnamed/note; sleep 3600'
    stop_grace_period: 1s
    volumes: ["/srv:/files", "/unnamed"]
    deploy: {{placement: {{constraints: [node.labels.role==files]}}}}
volumes: {{data: {{}}}}
secrets: {{key: {{file: key}}}}
configs: {{motd: {{file: motd}}}}
"""
FILES = {"shop.yml": STACK, "key": SECRET, "motd": "hello"}
MOVE = f"{SHARED_KERNEL} --leave-docker-swarm"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        try:
            postgres.write_image(client.directory / "shop.tar")
        except EngineMissing as reason:
            pytest.skip(str(reason))
        for name, text in FILES.items():
            (client.directory / name).write_text(text)
        yield client


def start_docker_swarm(client, names, role="manager"):
    client.boot(*names)
    for name in names:
        client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
        client.sh(name, "systemctl enable --now docker")
        client.sh(name, f"docker import - {IMAGE}", (client.directory / "shop.tar").read_bytes())
    first = client.machines.address(names[0])
    client.sh(names[0], f"docker swarm init --advertise-addr {first} --dispatcher-heartbeat 20s")
    token = client.sh(names[0], f"docker swarm join-token -q {role}")
    for name in names[1:]:
        client.sh(name, f"docker swarm join --token {token} {first}")


def wait_for_rows(writer):
    before = len(writer.acknowledged)
    until(lambda: len(writer.acknowledged) > before + 5, "new rows", timeout=300)


def host(client, name):
    return f"root@{client.machines.address(name)}"
