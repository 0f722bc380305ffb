"""docs/how-to/migrate.md: an untidy Docker swarm of one manager and two workers moves without a loss.

One database is PostgreSQL. The others append a row each second, with the name of their container. Every
host has every directory, so a task can start on the wrong one. The tests run in order.
"""

import itertools
import re

import pytest
import yaml

from tests.deploy.docker_swarm import (
    HOSTS,
    IMAGE,
    MOVE,
    client,  # noqa: F401
    host,
    start_docker_swarm,
    wait_for_rows,
)
from tests.deploy.playbook_swarm import until
from tests.network import postgres

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

LOST = "host4"
WITH_VOLUME = "swarmlet.invalid/with-volume:1"
HOMES = {
    **dict.fromkeys(("pg", "agent", "by_id"), "host1"),
    **dict.fromkeys(("worker", "moved"), "host2"),
    **dict.fromkeys(("path", "idle_path", "idle_volume", "paused", "unnamed"), "host3"),
}
LEDGERS = sorted(HOMES.keys() - {"pg"})
UPDATE = "docker service update -d --no-resolve-image"


def ledger(name, source, *constraints, image=IMAGE, **deploy):
    script = f"trap exit TERM; while :; do busybox hostname >>/rows/{name}.rows; sleep 1; done"
    return {
        "image": image,
        "command": ["sh", "-c", script],
        "volumes": [f"{source}:/rows"] if source else [],
        "deploy": {"placement": {"constraints": list(constraints)}, **deploy},
    }


def old_services(client):
    node_id = client.sh("host1", "docker node inspect -f '{{.ID}}' host1")
    return {
        "pg": {
            **ledger("pg", "", "node.role == manager"),
            "command": ["/start"],
            "user": "70:70",
            "stop_signal": "SIGINT",
            "ports": [{"published": postgres.PORT, "target": 5432, "mode": "host"}],
            "volumes": ["/srv/pg:/data"],
        },
        "agent": ledger("agent", "agent", "node.role == manager", mode="global"),
        "by_id": ledger("by_id", "by_id", f"node.id == {node_id}"),
        "worker": ledger("worker", "/srv/worker", "node.role == worker"),
        "moved": ledger("moved", "moved"),
        "path": ledger("path", "/srv/path"),
        "idle_path": ledger("idle_path", "/srv/idle_path"),
        "idle_volume": ledger("idle_volume", "idle_volume"),
        "paused": ledger("paused", "paused", update_config={"order": "start-first"}),
        "unnamed": ledger("unnamed", "", image=WITH_VOLUME),
    }


def stack_file(services):
    named = {name: {} for name in ("agent", "by_id", "moved", "idle_volume", "paused")}
    volumes = {**named, "kept": {"name": "kept"}}
    return yaml.safe_dump({"version": "3.8", "services": services, "volumes": volumes})


def deploy_to_docker(client, services):
    client.sh("host1", "docker stack deploy --resolve-image never -c - s", stack_file(services).encode())
    wait_for_docker(client)


def wait_for_docker(client):
    def is_running():
        return not re.search(r" 0/1", client.sh("host1", "docker service ls"))

    until(is_running, "Docker's tasks", timeout=180, pause=2)


def copies(client, name):
    """Returns the rows of each copy of a ledger, by host."""
    find = f"find /srv /var/lib/docker/volumes -name {name}.rows"
    return {
        each: [client.sh(each, f"cat {path}").split() for path in paths]
        for each in HOSTS
        if (paths := client.sh(each, find).split())
    }


@pytest.fixture(scope="module")
def services(client):
    """Deploys them to Docker, which leaves each where a constraint that is in no file has put it."""
    start_docker_swarm(client, (*HOSTS, LOST), "worker")
    client.machines.power_off([LOST])
    client.sh("host1", "docker node update --label-add disk=ssd host3")
    for name in HOSTS:
        image = (client.directory / "shop.tar").read_bytes()
        client.sh(name, f"docker import -c 'VOLUME /rows' - {WITH_VOLUME}", image)
        client.sh(name, "cd /srv; mkdir -m 750 pg worker path idle_path; chown 70:70 pg")
    placed = old_services(client)
    for name, service in placed.items():
        service["deploy"]["placement"]["constraints"].append(f"node.hostname=={HOMES[name]}")
    deploy_to_docker(client, placed)
    deploy_to_docker(client, services := old_services(client))
    client.sh("host1", "docker service scale -d s_idle_path=0 s_idle_volume=0")
    # An update whose task Docker gives to the lost host never pauses.
    until(lambda: "Down" in client.sh("host1", "docker node ls"), "the lost host is Down", timeout=120)
    client.sh("host1", f"{UPDATE} --image swarmlet.invalid/typo:1 s_paused")
    state = "docker service inspect -f '{{json .UpdateStatus}}' s_paused"
    until(lambda: '"paused"' in client.sh("host1", state), "the update pauses", timeout=120)
    return services


@pytest.fixture(scope="module")
def writer(client, services):
    with postgres.Writer(map(client.machines.address, HOSTS)) as writer:
        wait_for_rows(writer)
        yield writer


@pytest.fixture(scope="module")
def first_rows(client, services):
    rows = {name: copies(client, name) for name in LEDGERS}
    assert {name: list(found) for name, found in rows.items()} == {name: [HOMES[name]] for name in LEDGERS}
    return {name: rows[name][HOMES[name]][0] for name in LEDGERS}


def run_import(client):
    return client.swarmlet(f"swarm import ssh://{host(client, 'host1')}")


def init(client, status=0):
    flags = f"{MOVE} --docker-manager {host(client, 'host1')} --dispatcher-heartbeat 4s"
    return client.swarmlet(f"swarm init {flags} {host(client, 'host2')}", status)


def move(client, name, status=0):
    """As a manager, so that the swarm can lose any host in the end."""
    return client.swarmlet(f"node add {MOVE} --role manager {host(client, name)}", status)


def go_back(client, name):
    """Runs the commands of "Going back half way". Each service must write to its own rows again."""
    ledgers = [each for each, home in HOMES.items() if home == name and "idle" not in each]
    client.swarmlet(f"service rm {' '.join(f's_{each}' for each in ledgers)}")
    if len(client.swarmlet("node ls -q").split()) > 1:
        client.swarmlet(f"node demote {name}")
        client.swarmlet(f"-H ssh://{host(client, name)} swarm leave")
        client.swarmlet(f"node rm --force {name}")
    else:
        client.swarmlet(f"-H ssh://{host(client, name)} swarm leave --force")
        client.swarmlet(f"context rm --force {client.machines.address(name)}")
    labels = re.findall(r"- (\w+=\w+)", client.sh("host1", f"docker node inspect --pretty {name}"))
    client.sh("host1", f"docker node rm --force {name}")
    client.sh(
        name, re.search("docker swarm join .*", client.sh("host1", "docker swarm join-token worker"))[0]
    )
    for label in labels:
        client.sh("host1", f"docker node update --label-add {label} {name}")
    for each in ledgers:
        client.sh(
            "host1", f"docker service update --constraint-add node.hostname=={name} --replicas 1 s_{each}"
        )
        container = client.sh(name, f"docker ps -qf label=com.docker.swarm.service.name=s_{each}")
        assert container in copies(client, each)[name][0]


def test_the_first_host_is_refused_until_blocking_docker_services_are_fixed(
    client, services, writer, first_rows
):
    output = client.swarmlet(f"swarm import --dry-run ssh://{host(client, 'host1')}", status=1)

    assert all(f"service s_{name}" in output for name in HOMES.keys() - {"moved"})
    assert 'run "docker service rollback s_paused"' in init(client, status=1)
    client.sh("host1", "docker service rollback s_paused")
    client.sh("host1", f"{UPDATE} --constraint-add node.hostname==host3 s_idle_path")
    assert 's_worker has "node.role == worker"' in init(client, status=1)
    edit = "--constraint-add node.hostname==host2 --constraint-rm 'node.role == worker'"
    client.sh("host1", f"{UPDATE} {edit} s_worker")
    services["worker"] = ledger("worker", "/srv/worker", "node.hostname==host2")
    init(client)
    run_import(client)
    until(lambda: "1/1" in client.swarmlet("service ls --filter name=s_moved"), "s_moved runs", pause=2)


def test_a_deployment_to_docker_during_the_migration_blocks_the_next_host_move(client, services):
    deploy_to_docker(client, {"moved": services["moved"]})

    output = move(client, "host3", status=1)

    assert "s_moved runs in both swarms, here on host2" in output and "release" not in output
    client.sh("host1", "docker service scale s_moved=0")
    until(lambda: not any(client.sh(n, "docker ps -qf name=s_moved") for n in ("host1", "host3")), "it stops")


def test_an_anonymous_volume_moves_once_its_files_are_in_a_named_volume(client, services):
    output = move(client, "host3", status=1)

    volume = re.search(r"copy them from volume (\w+) on host3", output)[1]
    client.sh("host3", "docker pause $(docker ps -qf name=s_unnamed)")
    client.sh("host3", f"docker run --rm -v {volume}:/old -v kept:/new {IMAGE} busybox cp -a /old/. /new")
    client.sh("host3", f"docker rm -f $(docker ps -qf name=s_unnamed) && docker volume rm -f {volume}")
    edit = "--mount-add src=kept,dst=/rows --constraint-add node.hostname==host3"
    client.sh("host1", f"docker service update --no-resolve-image {edit} s_unnamed")
    services["unnamed"] = ledger("unnamed", "kept", "node.hostname==host3", image=WITH_VOLUME)
    assert 'run "swarmlet service rm s_unnamed", and import again' in move(client, "host3", status=1)
    client.swarmlet("service rm s_unnamed")
    run_import(client)
    assert "s_path, s_paused, s_unnamed" in move(client, "host3")


def test_a_host_goes_back_to_docker_and_moves_again(client, services):
    go_back(client, "host3")

    run_import(client)
    assert "s_path, s_paused, s_unnamed" in move(client, "host3")


def test_all_hosts_go_back_to_docker_and_the_move_begins_again(client, services):
    go_back(client, "host3")
    go_back(client, "host2")

    init(client)
    run_import(client)
    assert "s_path, s_paused, s_unnamed" in move(client, "host3")
    assert "host3" in client.swarmlet("node ls --filter node.label=disk=ssd")


def test_moving_the_last_host_ends_dockers_swarm(client, writer):
    assert "all services run in Swarmlet" in move(client, "host1")

    wait_for_rows(writer)
    client.machines.boot(LOST)
    assert 'run "docker swarm leave" there' in move(client, LOST, status=1)
    client.machines.power_off([LOST])


def test_the_old_stack_file_is_refused_while_it_would_undo_the_imports_changes(client, services):
    deploy = "stack deploy --detach=false --resolve-image never -c s.yml s"
    (client.directory / "s.yml").write_text(stack_file(services))
    tasks = set(client.swarmlet("stack ps -q --filter desired-state=running s").split())
    # Its mount was added by hand, without the stack's label.
    tasks -= set(client.swarmlet("stack ps -q --filter name=s_unnamed s").split())

    output = client.swarmlet("stack deploy --dry-run --resolve-image never -c s.yml s", status=1)

    assert "the file would undo" in client.swarmlet(deploy, status=1)
    edits = dict(re.findall(r"service s_(\w+): the file would undo .*?: (.*)", output))
    assert edits.keys() == HOMES.keys() - {"moved", "paused", "worker", "unnamed"}
    for name, text in edits.items():
        constraints = services[name]["deploy"]["placement"]["constraints"]
        constraints[:] = [each for each in constraints if "node.id" not in each]
        constraints += re.findall(r"node\.hostname==\w+", text)
    services["idle_volume"]["x-swarmlet"] = {"pin_volumes": True}
    (client.directory / "s.yml").write_text(stack_file(services))
    client.swarmlet(deploy)
    assert tasks < set(client.swarmlet("stack ps -q --filter desired-state=running s").split())


@pytest.mark.parametrize("name", HOSTS)
def test_services_wait_for_a_host_that_has_lost_its_power(client, writer, name):
    other = f"-H ssh://{host(client, next(each for each in HOSTS if each != name))}"
    waiting = {f"s_{service}.1" for service, home in HOMES.items() if home == name and service != "agent"}

    def tasks(state):
        with client.start(f"{other} stack ps --format '{{{{.Name}}}} {{{{.CurrentState}}}}' s") as command:
            return set(re.findall(rf"(\S+) {state}", command.communicate()[0]))

    client.machines.power_off([name])

    until(lambda: waiting <= tasks("Pending"), "its services wait", timeout=120, pause=2)
    client.machines.boot(name)
    until(lambda: not tasks("Pending") and waiting <= tasks("Running"), "they run", timeout=180, pause=2)
    wait_for_rows(writer)


def test_the_old_file_is_refused_after_the_stacks_removal_and_an_election(client, services, writer):
    deploy = "stack deploy --detach=false --resolve-image never -c {}.yml s"
    (client.directory / "old.yml").write_text(stack_file({**services, "path": ledger("path", "/srv/path")}))
    client.swarmlet("stack rm --detach=false s")
    leader = re.search(r"(host\d).* Leader", client.swarmlet("node ls"))[1]
    client.sh(leader, "systemctl restart swarmlet")
    until(lambda: client.swarmlet("node ls").count("Ready") == len(HOSTS), "all nodes are ready", pause=2)

    output = client.swarmlet(deploy.format("old"), status=1)

    assert "add the constraint node.hostname==host3" in output
    client.swarmlet(deploy.format("s"))
    wait_for_rows(writer)


def test_every_database_has_all_its_rows_and_had_one_writer(client, writer, first_rows):
    acknowledged = set(writer.acknowledged)
    stored = postgres.Writer([client.machines.address("host1")]).query("select n from rows").split()
    print(f"pg: {len(acknowledged)} rows acknowledged, {len(stored)} stored")  # noqa: T201

    assert acknowledged <= set(map(int, stored))
    assert [name for name in HOSTS if client.sh(name, "ls /srv/pg")] == ["host1"]
    for name in LEDGERS:
        found = copies(client, name)
        (rows,) = found.pop(HOMES[name])
        writers = [each for each, _ in itertools.groupby(rows)]
        print(f"{name}: {len(rows)} rows by {len(writers)} containers in turn")  # noqa: T201
        assert rows[: len(first_rows[name])] == first_rows[name] and len(writers) == len(set(writers)) > 1
        # The deployment to Docker half way has made a copy, to which only its one task wrote.
        assert [len(set(copy)) for each in found.values() for copy in each] == [1] * (name == "moved")
        until(lambda: len(copies(client, name)[HOMES[name]][0]) > len(rows), f"new rows of {name}")  # noqa: B023
