"""`swarm import ssh://` and `node add --leave-docker-swarm`, with the real Control and a fake Docker."""

from contextlib import suppress

import pytest

from swarmlet.api import pb
from swarmlet.client import contexts
from swarmlet.manager.allocator.ports import assigned_ports
from swarmlet.migration.swarm import move
from swarmlet.migration.swarm.importer import awaited_hosts
from swarmlet.provision import enroll
from swarmlet.store.store import Transaction
from tests.unit.cli.provisioning import Interrupted
from tests.unit.migration.swarm.commands import IMPORT, MOVE, claims, docker, refusal, succeed
from tests.unit.migration.swarm.docker import (
    a_docker_network,
    a_docker_node,
    a_docker_task,
)

__all__ = ["docker"]


@pytest.mark.integration
@pytest.mark.parametrize("changes", range(1, 10))
def test_all_hosts_migrate_regardless_of_where_the_commands_are_interrupted(servers, docker, changes):
    for line in (IMPORT, MOVE + "1", MOVE + "2", MOVE + "3"):
        servers.changes_left = changes
        with suppress(Interrupted):
            servers.run(line)
        servers.changes_left = None

        succeed(servers, line)

        assert awaited_hosts(servers.cluster.service("files").spec) == docker.members - {"host1"}

    assert (docker.members, docker.files, set(docker.starts)) == (set(), {}, {"web"})
    assert servers.nodes()[:3] == ["host1 10.0.0.1", "host2 10.0.0.2 votes", "host3 10.0.0.3 votes"]
    assert servers.cluster.view.nodes.find("hostname", "host1")[0].spec.labels["disk"] == "ssd"
    assert claims(servers) == {"data": "host1"}
    assert servers.cluster.view.secrets.by_name("key").spec.data == b"s3cret"


@pytest.fixture
def single(servers, docker, monkeypatch):
    """Docker's swarm has only host3, and `swarm init` makes a host a manager of the one Control."""

    def init_swarm(options, host, *_, **__):
        request = pb.SwarmJoinRequest()
        contexts.save("first", [host.destination.url])
        return enroll.add_nodes(options, [host], request, role="manager", kernel_settings=True), "prod"

    monkeypatch.setattr(enroll, "init_swarm", init_swarm)
    docker.swarm.nodes, docker.members = [docker.node("host3")], {"host3"}
    docker.swarm.tasks = [a_docker_task(name, "host3") for name in ("db", "files", "web")]
    return "swarm init --leave-docker-swarm root@10.0.0.3"


@pytest.mark.integration
@pytest.mark.parametrize("changes", range(1, 13))
def test_init_imports_a_single_host_swarm_regardless_of_where_it_is_interrupted(
    servers, docker, single, changes
):
    servers.changes_left = changes
    with suppress(Interrupted):
        servers.run(single)
    servers.changes_left = None

    succeed(servers, single)

    assert (docker.members, docker.files, claims(servers)) == (set(), {}, {"data": "host3"})
    files = servers.cluster.service("files").spec
    assert (files.mode.replicated.replicas, awaited_hosts(files)) == (2, set())
    assert servers.cluster.view.secrets.by_name("key").spec.data == b"s3cret"


def test_the_only_host_is_not_migrated_if_a_secret_cannot_be_read(servers, docker, single):
    docker.swarm.secrets[0]["Spec"]["Templating"] = {"Name": "golang"}

    assert "could not be imported afterwards" in servers.run(single).output and docker.members == {"host3"}


@pytest.mark.parametrize(("option", "members"), [("encrypted", set()), ("encrypt", {"host3"})])
def test_the_only_host_is_migrated_only_if_its_networks_can_be_created(
    servers, docker, single, option, members
):
    docker.swarm.networks.append(a_docker_network("back", **{option: "true"}))

    preview = servers.run("swarm import --dry-run ssh://root@10.0.0.3")
    done = servers.run(single)

    assert docker.members == members
    for result in (preview, done):
        assert result.exit_code == len(members)
        assert ('network back: unknown option "encrypt"' in result.output) == bool(members)


def test_the_first_host_is_not_migrated_if_its_context_name_is_taken(servers, docker, single):
    succeed(servers, "context create taken root@10.0.0.9")

    assert "has other hosts" in servers.run(f"{single} --context taken").output
    assert docker.members == {"host3"}


def test_a_dry_run_changes_nothing(servers, docker):
    output = succeed(servers, "swarm import --dry-run ssh://root@10.0.0.3")

    assert (
        "Would claim volume data on host1" in output and "- service files gets node.hostname!=host1" in output
    )
    assert not servers.cluster.versions() and not claims(servers)


def test_an_assigned_port_never_collides_with_another_services_explicit_port(servers, docker, monkeypatch):
    db, _, web = docker.swarm.services
    db["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": 80}]}
    web["Spec"]["EndpointSpec"] = {"Ports": [{"TargetPort": 80, "PublishedPort": 30000}]}
    create = Transaction.create

    def create_with_ports(transaction, new):
        """Does the allocator's work, which is done before a command can create the next service."""
        if isinstance(new, pb.Service):
            new.endpoint.ports.extend(assigned_ports(new, list(transaction.view.services)))
        return create(transaction, new)

    monkeypatch.setattr(Transaction, "create", create_with_ports)

    succeed(servers, IMPORT)

    ports = [servers.cluster.service(name).endpoint.ports[0].published_port for name in ("db", "web")]
    assert ports == [30001, 30000]


def test_a_claim_follows_data_that_docker_has_moved_since_the_import(servers, docker):
    succeed(servers, IMPORT)
    docker.swarm.tasks[0] = a_docker_task("db", "host3")

    succeed(servers, MOVE + "1")

    assert claims(servers) == {"data": "host3"}


def test_a_service_that_docker_has_stopped_is_imported_with_its_replicas_and_hosts(servers, docker):
    succeed(servers, IMPORT)
    succeed(servers, MOVE + "2")
    succeed(servers, "service rm files")

    succeed(servers, IMPORT)

    spec = servers.cluster.service("files").spec
    assert (spec.mode.replicated.replicas, awaited_hosts(spec)) == (2, {"host3"})
    assert "swarmlet.moved" not in spec.labels


def test_dockers_last_manager_moves_last(servers, docker):
    succeed(servers, IMPORT)
    succeed(servers, MOVE + "2")

    assert "first move host1" in refusal(servers, docker, 3)


def test_a_down_host_with_data_blocks_migrating_the_last_manager_until_it_is_removed(servers, docker):
    docker.swarm.nodes.append(a_docker_node("host4", "worker", state="down"))
    docker.swarm.tasks.append(a_docker_task("files", "host4", 3))
    for line in (IMPORT, MOVE + "1", MOVE + "2"):
        succeed(servers, line)
    assert "first move host4" in refusal(servers, docker, 3)

    docker.swarm.nodes.pop()

    succeed(servers, MOVE + "3")
    assert awaited_hosts(servers.cluster.service("files").spec) == {"host4"}


def test_a_manager_is_not_migrated_while_dockers_quorum_needs_it(servers, docker):
    succeed(servers, IMPORT)
    docker.swarm.nodes.append(a_docker_node("host4", state="down"))

    assert 'run "docker node demote host4"' in refusal(servers, docker, 2)


def test_a_host_is_not_migrated_until_the_services_with_its_data_are_imported(servers, docker):
    assert "this swarm lacks service files" in refusal(servers, docker, 2)


def test_the_last_host_is_not_migrated_while_docker_has_unimported_objects(servers, docker):
    for line in (IMPORT, MOVE + "1", MOVE + "2"):
        succeed(servers, line)
    docker.swarm.secrets.append({"ID": "n", "Spec": {"Name": "new"}})

    assert "this swarm lacks secret new" in refusal(servers, docker, 3)


def test_a_worker_asks_for_a_manager_once_the_imported_one_has_moved(servers, docker):
    succeed(servers, IMPORT)
    succeed(servers, MOVE + "3")

    assert "--docker-manager" in refusal(servers, docker, 1)
    succeed(servers, f"{MOVE}1 --docker-manager root@10.0.0.2")


def test_a_node_named_like_one_of_dockers_hosts_is_not_mistaken_for_that_host(servers, docker):
    servers.node(8, name="host1")

    assert "two hosts have the name host1" in servers.run(IMPORT).output
    assert not servers.cluster.versions()


@pytest.mark.integration
def test_a_service_that_does_not_run_after_the_last_move_is_an_error(servers, docker, monkeypatch):
    monkeypatch.setattr(move, "_START_TIMEOUT_SECONDS", 0.0)
    servers.cluster.stuck.add("web")
    for line in (IMPORT, MOVE + "1", MOVE + "2"):
        succeed(servers, line)

    done = servers.run(MOVE + "3")

    assert done.exit_code == 1 and "web does not run (no suitable node)" in done.output
