"""`node rm --uninstall`."""

import pytest

from swarmlet.client import contexts
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.store.volumes import write_claim
from tests.unit.cli.provisioning import WORKER, Interrupted, Server

TWO = ["node1 10.0.0.1 votes", "node2 10.0.0.2 votes"]


@pytest.fixture
def third(servers):
    servers.node(1), servers.node(2)
    return servers.node(3)


def refusal_of(servers, line):
    before = servers.nodes(), servers.context()
    result = servers.run(line)
    assert result.exit_code == 1 and (servers.nodes(), servers.context()) == before
    assert all(server.is_installed for server in servers.by_address.values())
    return result.output


@pytest.mark.integration
@pytest.mark.parametrize("reference", ["node3", "root@10.0.0.3"])
@pytest.mark.parametrize("changes", range(1, 5))
def test_a_removal_through_the_node_itself_finishes_after_any_interruption(
    servers, third, reference, changes
):
    contexts.save("prod", ["ssh://root@10.0.0.3"])
    servers.changes_left = changes
    with pytest.raises(Interrupted):
        servers.run(f"node rm --uninstall {reference}")

    result = servers.run(f"node rm --uninstall {reference}")

    assert result.exit_code == 0 and "node3 was removed" in result.stdout
    assert servers.nodes() == TWO and sorted(servers.context()) == ["10.0.0.1", "10.0.0.2"]
    assert servers.by_address["10.0.0.3"] == Server("node3", is_installed=False)


def test_a_dead_manager_is_removed_and_its_host_is_cleaned_when_it_comes_back(servers):
    servers.node(1), servers.node(2)
    dead = servers.node(3, is_down=True)

    result = servers.run("node rm --uninstall node3")

    assert result.exit_code == 0 and "nothing is uninstalled" in result.output
    assert servers.nodes() == TWO and servers.context() == ["10.0.0.1", "10.0.0.2"]
    servers.by_address["10.0.0.3"] = Server("node3", dead.id, is_installed=True)
    assert servers.run("node rm --uninstall root@10.0.0.3").exit_code == 0
    assert servers.by_address["10.0.0.3"] == Server("node3", is_installed=False)


def test_a_host_that_reuses_a_dead_nodes_name_and_address_is_not_uninstalled(servers):
    servers.node(1), servers.node(2)
    dead, successor = servers.node(3, is_down=True), servers.node(3)

    assert servers.run(f"node rm --uninstall {dead.id}").exit_code == 0

    assert servers.by_address["10.0.0.3"] == Server("node3", successor.id, is_installed=True)
    assert servers.nodes() == [*TWO, "node3 10.0.0.3 votes"] and "10.0.0.3" in servers.context()


def test_cleaning_a_host_removes_no_down_node_that_only_has_its_name(servers):
    servers.node(1)
    servers.node(2, WORKER, name="debian", is_down=True)
    servers.by_address["10.0.0.3"] = Server("debian", is_installed=True)

    result = servers.run("node rm --uninstall root@10.0.0.3")

    assert result.exit_code == 0 and "debian 10.0.0.2 down" in servers.nodes()


def test_quorum_is_kept_even_with_force_and_dead_managers_are_removed_first(servers):
    servers.node(1), servers.node(2)
    dead = servers.node(3, is_down=True)

    assert f"node rm --uninstall {dead.id}" in refusal_of(servers, "node rm --uninstall --force node2")

    assert servers.run("node rm --uninstall node2 node3").exit_code == 0
    assert servers.nodes() == TWO[:1]


def test_removing_the_last_node_or_the_last_manager_is_refused(servers):
    servers.node(1)
    assert "swarm leave --force" in refusal_of(servers, "node rm --uninstall --force node1")

    servers.node(2, WORKER)
    assert "node promote" in refusal_of(servers, "node rm --uninstall node1")


def test_removing_a_ready_node_whose_host_is_unreachable_is_refused(servers, third):
    del servers.by_address["10.0.0.3"]

    assert "reached another way" in refusal_of(servers, "node rm --uninstall node3")


def test_a_removal_that_would_disconnect_this_client_is_refused(servers, third):
    del servers.by_address["10.0.0.1"], servers.by_address["10.0.0.2"]

    assert "reaches no other manager" in refusal_of(servers, "node rm --uninstall node3")


@pytest.mark.parametrize(
    ("is_down", "advice"), [(False, "volume move data NODE"), (True, "there is no backup")]
)
def test_claimed_data_is_left_behind_only_with_force(servers, is_down, advice):
    servers.node(1)
    node = servers.node(2, WORKER, is_down=is_down)
    servers.change(lambda transaction: write_claim(transaction, VolumeKey("data"), node, has_data=True))

    assert advice in refusal_of(servers, "node rm --uninstall node2")

    assert "pinned volume data" in servers.run("node rm --uninstall --force node2").output
    assert servers.nodes() == TWO[:1]


def test_dns_records_that_point_at_the_node_are_listed_before_the_drain(servers, third):
    servers.run("service create -d --no-resolve-image --name web --route shop.example.com:80 web")

    output = servers.run("node rm --uninstall node3").output

    assert output.index("node3 (10.0.0.3) out of the DNS records of shop.example.com") < output.index(
        "draining"
    )


def test_plain_rm_of_a_running_node_suggests_the_uninstall_flag(servers, third):
    servers.node(4, WORKER)

    for name in ("node3", "node4"):
        assert f'"swarmlet node rm --uninstall {name}"' in refusal_of(servers, f"node rm {name}")


def test_a_clone_is_uninstalled_only_after_it_has_left_and_the_original_stays(servers):
    servers.node(1)
    original = servers.node(2, WORKER)
    clone = servers.by_address["10.0.0.9"] = Server("node2", original.id, is_installed=True, state="error")
    nodes = servers.nodes()

    refusal = refusal_of(servers, "node rm --uninstall root@10.0.0.9")
    assert "a copy of node node2" in refusal and "ssh://root@10.0.0.9 swarm leave --force" in refusal

    clone.node_id = ""
    result = servers.run("node rm --uninstall root@10.0.0.9")
    assert (result.exit_code, clone.is_installed, servers.nodes()) == (0, False, nodes)
