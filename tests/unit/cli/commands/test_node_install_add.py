"""`node add` in a swarm with nodes that are Down."""

import itertools
import threading
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.network import diagnose
from swarmlet.client.errors import CliError
from swarmlet.control.membership.bootstrap import new_node
from swarmlet.provision import enroll, replace
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.rules.nodes.departure import CERTIFICATE_EXPIRED
from swarmlet.store.volumes import write_claim
from tests.unit.cli.provisioning import MANAGER, WORKER, Interrupted, Server

REPLACED = ["node1 10.0.0.1 votes", "node2 10.0.0.2 votes", "node3 10.0.0.3 votes"]


@pytest.fixture
def lost(servers):
    """The third of three managers."""
    servers.node(1), servers.node(2)
    return servers.node(3, is_down=True, labels={"disk": "ssd", "swarmlet.upgrade": "active"})


def labels_at(servers, address):
    return dict(servers.cluster.view.nodes.get(servers.by_address[address].node_id).spec.labels)


def test_a_reinstalled_manager_joins_after_its_former_node_has_lost_its_vote(servers, lost):
    servers.by_address["10.0.0.3"] = Server("node3")

    result = servers.run("node add root@10.0.0.3")

    assert result.exit_code == 0 and f"replacing node3 ({lost.id}, 10.0.0.3)" in result.output
    assert servers.nodes() == REPLACED and servers.voters_at_join == [2]
    assert labels_at(servers, "10.0.0.3") == {"disk": "ssd", "swarmlet.ssh": "root@10.0.0.3"}
    assert servers.context() == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


@pytest.mark.integration
@pytest.mark.parametrize(("name", "address"), [("node3", "10.0.0.9"), ("node9", "10.0.0.3")])
@pytest.mark.parametrize("changes", range(1, 6))
def test_replacing_a_node_by_name_or_address_finishes_after_any_interruption(
    servers, lost, name, address, changes
):
    servers.by_address[address], servers.changes_left = Server(name), changes
    with pytest.raises(Interrupted):
        servers.run(f"node add root@{address}")

    assert servers.run(f"node add root@{address}").exit_code == 0

    assert servers.nodes() == [*REPLACED[:2], f"{name} {address} votes"]
    assert labels_at(servers, address) == {"disk": "ssd", "swarmlet.ssh": f"root@{address}"}
    assert servers.context() == ["10.0.0.1", "10.0.0.2", address]


@pytest.mark.parametrize("state", [pb.NODE_STATE_UNKNOWN, pb.NODE_STATE_DOWN])
def test_an_unfinished_joins_node_entry_is_neither_awaited_nor_mistaken_for_the_old_node(
    servers, lost, monkeypatch, state
):
    monkeypatch.setattr(replace, "_DOWN_TIMEOUT_SECONDS", 0.0)
    entry = new_node(
        "unfinished", WORKER, availability=pb.NODE_AVAILABILITY_PAUSE, hostname="node3", address="10.0.0.3"
    )
    entry.status.state = state
    entry.status.message = "heartbeat failure" if state == pb.NODE_STATE_DOWN else ""
    servers.create(entry)
    servers.by_address["10.0.0.3"] = Server("node3")

    result = servers.run("node add root@10.0.0.3")

    assert result.exit_code == 0 and "unfinished" not in result.output and "named node3" not in result.output
    assert labels_at(servers, "10.0.0.3")["disk"] == "ssd"


@pytest.mark.parametrize(("role", "token"), [(WORKER, "worker"), (MANAGER, "manager")])
def test_a_member_that_cannot_return_alone_rejoins_under_its_id_with_its_roles_token(servers, role, token):
    servers.node(1), servers.node(2)
    node = servers.node(3, role, is_down=True, labels={"disk": "ssd"})
    server = servers.by_address["10.0.0.3"] = Server("node3", node.id, is_installed=True, needs_join=True)

    result = servers.run("node add root@10.0.0.3")

    assert result.exit_code == 0 and f"is a {token} of the swarm" in result.output
    assert (server.node_id, server.renewed_with) == (node.id, token)
    assert labels_at(servers, "10.0.0.3")["disk"] == "ssd"


def test_an_expired_member_that_cannot_renew_is_not_waited_for(servers, monkeypatch):
    monkeypatch.setattr(enroll, "_SESSION_TIMEOUT_SECONDS", 0.0)
    servers.node(1)
    node = servers.node(3, WORKER, is_down=True)
    servers.by_address["10.0.0.3"] = Server("node3", node.id, is_installed=True)

    def expire(transaction):
        with transaction.edit(transaction.get(pb.Node, node.id)) as changed:
            changed.status.message = CERTIFICATE_EXPIRED

    servers.change(expire)

    result = servers.run("node add root@10.0.0.3")

    assert result.exit_code == 1 and "If it runs 0.6 or older" in result.output


def test_an_explicit_role_overrides_the_role_of_the_former_node(servers, lost):
    servers.by_address["10.0.0.3"] = Server("node3")

    servers.run("node add --role worker root@10.0.0.3")

    assert servers.nodes() == [*REPLACED[:2], "node3 10.0.0.3"]


def test_a_member_whose_former_node_still_votes_replaces_it(servers, lost):
    servers.node(3)

    assert servers.run("node add root@10.0.0.3").exit_code == 0

    assert servers.nodes() == REPLACED


@pytest.mark.parametrize(
    ("name", "volumes", "advice"),
    [
        ("node3", [], ["There is no backup", "unpinned volume cache"]),
        ("node9", ["data", "cache"], ['"swarmlet volume claim --force data node9"']),
        ("node3", ["data", "cache"], []),
    ],
)
def test_replacing_a_node_lists_its_volumes_with_recovery_advice(servers, name, volumes, advice):
    servers.node(1)
    inventory = pb.NodeDescription(volumes=pb.VolumeInventory(names=["cache", "data"]))
    lost = servers.node(3, WORKER, is_down=True, description=inventory)
    servers.change(lambda transaction: write_claim(transaction, VolumeKey("data"), lost, has_data=True))
    servers.by_address["10.0.0.3"] = Server(name, volumes=volumes)

    notes = [line for line in servers.run("node add root@10.0.0.3").output.splitlines() if "volume" in line]

    assert all(text in note for text, note in zip(advice, notes, strict=True))


def test_an_unrelated_down_manager_is_a_warning_and_no_failure(servers, lost):
    servers.by_address["10.0.0.4"] = Server("node4")
    servers.cluster.fixture.reports.reports.append(pb.NodeNetworkReport(node_id=lost.id, error="away"))

    result = servers.run("node add root@10.0.0.4")

    assert result.exit_code == 0 and f"node rm --uninstall {lost.id}" in result.output
    assert "node3 10.0.0.3 down votes" in servers.nodes() and "node4 10.0.0.4" in servers.nodes()
    assert servers.run("network diagnose").exit_code == 1


@pytest.mark.parametrize("passes", [True, False])
def test_only_a_persistent_network_fault_fails_the_command(servers, monkeypatch, passes):
    manager, reports = servers.node(1), servers.cluster.fixture.reports.reports
    servers.by_address["10.0.0.4"] = Server("node4")
    report = pb.NetworkReport(errors=["no manager has told this node of its networks yet"])
    reports.append(pb.NodeNetworkReport(node_id=manager.id, report=report))
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if passes:
            reports.clear()

    monkeypatch.setattr(diagnose, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=sleep))

    result = servers.run("node add root@10.0.0.4")

    assert (result.exit_code, "no manager has told" in result.output) == ((0, False) if passes else (1, True))


def test_an_unreachable_node_not_yet_marked_down_does_not_fail_the_command(servers, monkeypatch):
    servers.node(1)
    former, pauses = servers.node(2, WORKER), []
    servers.by_address["10.0.0.4"] = Server("node4")
    servers.cluster.fixture.reports.reports.append(pb.NodeNetworkReport(node_id=former.id, error="away"))

    def find_down(transaction):
        with transaction.edit(transaction.get(pb.Node, former.id)) as changed:
            changed.status.state = pb.NODE_STATE_DOWN

    def sleep(_):
        pauses.append(30)
        if sum(pauses) == 60:
            servers.change(find_down)

    monkeypatch.setattr(diagnose, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=sleep))

    assert servers.run("node add root@10.0.0.4").exit_code == 0


def test_no_node_is_replaced_if_a_ready_node_has_the_same_name(servers, lost):
    servers.node(4, WORKER, name="node3")
    servers.by_address["10.0.0.5"] = Server("node3")

    assert "another node is named node3 too" in servers.run("node add root@10.0.0.5").output

    assert "node3 10.0.0.3 down votes" in servers.nodes()


@pytest.mark.parametrize(
    ("hosts", "reason"),
    [
        ({"10.0.0.4": "node3"}, "several Down nodes"),
        ({"10.0.0.3": "node9", "10.0.0.9": "node3"}, "several of these hosts"),
        ({"10.0.0.9": "node5"}, "may still run: no engine"),
        ({"10.0.0.2": "node2"}, "has its address, and is not Down"),
    ],
)
def test_an_unsafe_replacement_is_refused_before_anything_is_installed(
    servers, lost, hosts, reason, monkeypatch
):
    monkeypatch.setattr(replace, "_DOWN_TIMEOUT_SECONDS", 0)
    servers.node(4, WORKER, is_down=True)
    servers.node(5, WORKER, is_down=True, status=pb.NodeStatus(message="no engine"))
    servers.by_address |= {address: Server(name) for address, name in hosts.items()}
    before = servers.nodes()

    result = servers.run(f"node add {' '.join(hosts)}")

    assert result.exit_code == 1 and reason in result.output
    assert servers.nodes() == before
    assert not any(servers.by_address[address].is_installed for address in hosts)


def test_a_node_that_comes_back_during_the_installation_is_not_replaced(servers, lost):
    def come_back(transaction):
        with transaction.edit(transaction.get(pb.Node, lost.id)) as changed:
            changed.status.state = pb.NODE_STATE_READY

    servers.by_address["10.0.0.9"] = Server("node3")
    servers.on_install = lambda: servers.change(come_back)

    result = servers.run("node add root@10.0.0.9")

    assert result.exit_code == 1 and "is no longer Down" in result.output
    assert servers.nodes() == REPLACED


def test_hosts_are_installed_at_the_same_time_and_a_failure_stops_no_other(servers):
    servers.node(1)
    servers.by_address |= {f"10.0.0.{number}": Server(f"node{number}") for number in (2, 3, 4)}
    all_at_work, turns = threading.Barrier(3, timeout=10), itertools.count()

    def install():
        all_at_work.wait()
        if next(turns) == 0:
            raise CliError("the disk is full")

    servers.on_install = install

    result = servers.run("node add 10.0.0.2 10.0.0.3 10.0.0.4")

    assert result.exit_code == 1 and "the disk is full" in result.output and len(servers.nodes()) == 3
