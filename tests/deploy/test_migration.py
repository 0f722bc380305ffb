"""docs/how-to/migrate.md: a real Docker swarm becomes one of Swarmlet, while its database is written to.

Every command is killed in the middle at least once. From the import on, clients request the site through a
route. The tests run in order. The database publishes its port in host mode, as Docker's routing mesh needs
IPVS in this machine's kernel. Only the move of a single host, without interruptions, runs at every change.
"""

import base64
import json
import shlex
import subprocess
import urllib.request
from contextlib import suppress

import pytest

from swarmlet.lab import router_image
from tests.deploy.docker_swarm import (
    FILES,
    HOSTS,
    MOVE,
    SECRET,
    client,
    host,
    start_docker_swarm,
    wait_for_rows,
)
from tests.deploy.playbook_swarm import until, why_not
from tests.deploy.routed_site import SHOP, RoutedSite
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing
from tests.network import postgres, traefik
from tests.pebble import machine_address, running_pebble

__all__ = ["client"]


pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def writer(client):
    """Writes to the database of Docker's swarm of three managers, wherever that answers."""
    start_docker_swarm(client, HOSTS)
    client.sh("host1", "docker node update --label-add disk=ssd host2")
    client.sh("host1", "docker node update --label-add role=files host3")
    deploy(client, "host1")
    with postgres.Writer(map(client.machines.address, HOSTS)) as writer:
        wait_for_rows(writer)
        # From now on both swarms could start the database on any host, with an empty volume.
        client.sh("host1", "for each in host1 host3; do docker node update --label-add disk=ssd $each; done")
        yield writer


@pytest.fixture(scope="module")
def site(client, writer):
    """A route to the imported web service, which the first host serves."""
    if reason := why_not("pebble"):
        pytest.skip(reason)
    try:
        router_image.write(traefik.program(), client.directory / "traefik.tar")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_pebble(machine_address(client.machines.address("host1"))) as pebble:
        pebble.point(SHOP, client.machines.address("host1"))
        for name in HOSTS:
            client.sh(name, "docker load", (client.directory / "traefik.tar").read_bytes())
        client.swarmlet(f"swarm update --router-image {router_image.IMAGE} {shlex.join(pebble.flags)}")
        client.swarmlet(f"service update --route-add {SHOP}:80 shop_web")
        site = RoutedSite(client, pebble, "/motd", b"hello")
        site.wait_until_served("host1")
        yield site


def deploy(client, name):
    for file, text in FILES.items():
        client.sh(name, f"cat >/tmp/{file}", text.encode())
    client.sh(name, "cd /tmp; docker stack deploy --resolve-image never -c shop.yml shop; rm key")
    until(lambda: " 0/" not in client.sh(name, "docker service ls"), "Docker's tasks", timeout=300, pause=2)


def interrupt(client, line, *texts):
    """Runs the command once for each text, and kills it when it prints that."""
    for text in texts:
        with client.start(line) as command:
            seen = []
            assert any(seen.append(each) or text in each for each in command.stdout), "".join(seen)
            command.kill()


def get(client, name, path):
    with suppress(OSError):
        url = f"http://{client.machines.address(name)}:8080/{path}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5) as response:
            return response.read().decode()
    return ""


def hosts_with_data(client):
    return [name for name in HOSTS if "shop_data" in client.sh(name, "docker volume ls -q")]


def files_with_secret(client, name):
    """Searches everything that the machine has written to its disk, in plain text and base64."""
    patterns = ["-e", SECRET, "-e", base64.b64encode(SECRET.encode()).decode()]
    disk = [client.machines.directory / name / part for part in ("changes", "docker", "containerd")]
    return subprocess.run(["grep", "-rlF", "-D", "skip", *patterns, *disk], capture_output=True).stdout


@pytest.mark.slow
def test_a_dry_run_needs_no_swarm_and_lists_what_would_not_carry_over(client, writer):
    output = client.swarmlet(f"swarm import --dry-run ssh://{host(client, 'host3')}")

    assert "Would claim volume shop_data on host2" in output
    assert "- service shop_files gets an empty volume at /unnamed" in output


@pytest.mark.slow
def test_moving_the_first_host_leaves_dockers_swarm_working(client, writer):
    command = f"swarm init {MOVE} --dispatcher-heartbeat 10s {host(client, 'host1')}"
    interrupt(client, command, "draining", "demoting", "left Docker's swarm")

    client.swarmlet(command)

    assert "host1" in client.swarmlet("node ls --filter node.label=disk=ssd")
    client.sh("host3", "docker node update --label-add quorum=yes host3")
    wait_for_rows(writer)


@pytest.mark.slow
def test_imported_services_with_data_wait_for_their_hosts(client, writer):
    command = f"swarm import ssh://{host(client, 'host3')}"
    with client.start(command) as interrupted:
        until(lambda: "reader" in client.sh("host3", "docker service ls"), "the reader", pause=0.05)
        interrupted.kill()
    interrupt(client, command, "Created network")

    output = client.swarmlet(command)

    until(lambda: get(client, "host1", "key") == SECRET, "the secret is served", timeout=180)
    assert get(client, "host1", "motd") == "hello" and SECRET not in output
    assert "waits for host2" in client.swarmlet("service ps --no-trunc shop_db")
    assert "reader" not in client.sh("host3", "docker service ls; docker image ls; docker ps -a")
    assert hosts_with_data(client) == ["host2"]


@pytest.mark.slow
def test_the_database_moves_with_its_host(client, writer, site):
    command = f"node add {MOVE} {host(client, 'host2')}"

    with site.load("host1") as load:
        interrupt(client, command, "stopping shop_db", "demoting", "joined the swarm")
        output = client.swarmlet(command)

    assert load.failures == [] and load.served["host1"] > 10
    assert "Now running in Swarmlet: shop_db" in output
    wait_for_rows(writer)
    assert "0/0" in client.sh("host3", "docker service ls --filter name=shop_db")
    client.sh("host3", "docker node update --label-rm quorum host3")
    assert hosts_with_data(client) == ["host2"]


@pytest.mark.slow
def test_moving_the_last_host_ends_dockers_swarm_and_keeps_every_row(client, writer, site):
    command = f"node add {MOVE} {host(client, 'host3')}"
    site.wait_until_served("host2")
    assert "shop_files would get an empty volume at /unnamed" in client.swarmlet(command, status=1)
    command += " --allow-data-loss"

    with site.load("host1", "host2") as load:
        interrupt(client, command, "draining", "left Docker's swarm")
        output = client.swarmlet(command)

    assert load.failures == [] and min(load.served["host1"], load.served["host2"]) > 10
    site.wait_until_served("host3")
    assert "all services run in Swarmlet" in output
    acknowledged = set(writer.acknowledged)
    database = postgres.Writer([client.machines.address("host2")])
    assert acknowledged <= set(map(int, database.query("select n from rows").split()))
    assert hosts_with_data(client) == ["host2"]
    nodes = client.swarmlet("node ls --format '{{.Hostname}} {{.Availability}} {{.ManagerStatus}}'")
    assert nodes.replace("Leader", "Reachable").splitlines() == [f"{name} Active Reachable" for name in HOSTS]
    assert client.sh("host3", "cat /var/lib/docker/volumes/*/_data/note").startswith("note\nnote")
    for name in HOSTS:
        assert get(client, name, "key") == SECRET
        assert not files_with_secret(client, name)
        assert SECRET not in client.sh(name, "journalctl -a")


@pytest.mark.slow
def test_deploying_the_same_file_changes_nothing(client, writer, site):
    client.swarmlet(f"service update --route-rm {SHOP} shop_web")
    inspect = "service inspect shop_db shop_web"
    tasks = client.swarmlet("service ps -q shop_files")
    before = [each["Version"] for each in json.loads(client.swarmlet(inspect))]

    output = client.swarmlet("stack deploy --resolve-image changed -c shop.yml shop")

    assert [each["Version"] for each in json.loads(client.swarmlet(inspect))] == before
    assert client.swarmlet("service ps -q shop_files") == tasks and "keeps its settings" not in output


def move_one_host(client, name, *interruptions):
    with suppress(KeyError):
        client.machines.power_off(HOSTS)
    start_docker_swarm(client, [name])
    client.sh(name, f"docker node update --label-add disk=ssd --label-add role=files {name}")
    deploy(client, name)
    command = f"swarm init {MOVE} --allow-data-loss {host(client, name)}"

    with postgres.Writer([client.machines.address(name)]) as writer:
        wait_for_rows(writer)
        interrupt(client, command, *interruptions)
        output = client.swarmlet(command)
        wait_for_rows(writer)

    assert "all services run in Swarmlet" in output
    stored = Commands.until(lambda: writer.query("select n from rows"), "the rows", timeout=180)
    assert writer.acknowledged <= set(map(int, stored.split()))
    until(lambda: get(client, name, "key") == SECRET, "the secret is served", timeout=180)
    assert not files_with_secret(client, name) and "docker-swarm" not in client.sh(name, "ls /run")
    client.machines.destroy(name)


@pytest.mark.timeout(900)
def test_a_docker_swarm_of_one_host_moves_in_one_command(client):
    move_one_host(client, "single4")


@pytest.mark.slow
def test_the_interrupted_move_of_one_host_is_continued(client):
    move_one_host(client, "single5", "stopping shop_db", "left Docker's swarm", "Created secret")
