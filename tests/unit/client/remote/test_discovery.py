"""What a context learns from the list of a swarm's managers."""

import pytest

from swarmlet.api import pb
from swarmlet.client import contexts
from swarmlet.client.contexts import Learned
from swarmlet.client.options import GlobalOptions
from swarmlet.client.remote.discovery import SSH_LABEL, learn
from swarmlet.client.remote.managers import Managers
from swarmlet.client.remote.ssh import Destination


@pytest.fixture(autouse=True)
def own_settings(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_CONFIG", str(tmp_path))


def manager(number, label="", address=""):
    node = pb.Node(id=f"id{number}", description={"hostname": f"node{number}"})
    node.manager_status.addr = f"{address or f'10.0.0.{number}'}:2377"
    if label:
        node.spec.labels[SSH_LABEL] = label
    return node


def ask(url, *nodes, cluster_id="swarm"):
    """The first node answers at the URL. Returns the context's hosts afterwards."""
    info = pb.SwarmInfoResponse(node_id=nodes[0].id, cluster_id=cluster_id)
    known = learn(contexts.hosts_of("prod"), contexts.learned("prod"), Destination(url), info, nodes)
    contexts.save_learned("prod", known)
    return contexts.current_hosts_of("prod")


@pytest.mark.parametrize(
    ("given", "own_label", "other", "learned"),
    [
        ("ann@one:2222", "", manager(2), "ann@10.0.0.2:2222"),
        ("ann@one", "", manager(2, address="[2001:db8::2]"), "ann@[2001:db8::2]"),
        ("bob@192.0.2.1", "ann@192.0.2.1", manager(2, "ann@192.0.2.2:2222"), "bob@192.0.2.2:2222"),
        ("root@192.0.2.1", "root@192.0.2.1", manager(2, "ubuntu@192.0.2.2"), "ubuntu@192.0.2.2"),
        ("bob@10.0.0.1", "anns-alias", manager(2, "anns-other-alias"), "bob@10.0.0.2"),
        ("ann@one", "", manager(2, "not a host"), "ann@10.0.0.2"),
    ],
)
def test_a_learned_manager_is_reached_with_the_same_settings_as_the_first_host(
    given, own_label, other, learned
):
    contexts.save("prod", [url := f"ssh://{given}"])

    assert ask(url, manager(1, own_label), other) == [url, f"ssh://{learned}"]


def test_a_managers_loopback_address_is_not_dialled_on_the_client_machine():
    contexts.save("prod", ["ssh://lab"])

    assert ask("ssh://lab", manager(1), manager(2, address="127.0.0.2")) == ["ssh://lab"]


def test_the_users_own_name_for_a_manager_replaces_the_learned_one():
    contexts.save("prod", given := ["ssh://one", "ssh://two", "ssh://node3"])
    nodes = manager(1), manager(2), manager(3)
    assert ask("ssh://one", *nodes) == [*given, "ssh://10.0.0.2"]

    assert ask("ssh://two", nodes[1], nodes[0], nodes[2]) == given


def test_removed_managers_are_forgotten_and_the_users_file_is_never_changed():
    contexts.save("prod", ["ssh://10.0.0.1"])
    ask("ssh://10.0.0.1", manager(1), manager(2), manager(3))

    assert ask("ssh://10.0.0.2", manager(2)) == ["ssh://10.0.0.2"]
    assert contexts.hosts_of("prod") == ["ssh://10.0.0.1"]
    replacement = manager(4, address="10.0.0.1")
    assert ask("ssh://10.0.0.2", manager(2), replacement) == ["ssh://10.0.0.1", "ssh://10.0.0.2"]


def test_the_managers_of_one_swarm_are_not_kept_for_another():
    contexts.save("prod", ["ssh://one"])
    ask("ssh://one", manager(1), manager(2))
    assert ask("ssh://one", manager(7), cluster_id="new") == ["ssh://one"]

    ask("ssh://one", manager(1), manager(2))
    contexts.save("prod", ["ssh://elsewhere"])

    assert contexts.learned("prod") == Learned()


def test_a_host_that_the_user_deletes_is_dropped_and_learned_hosts_are_kept():
    contexts.save("prod", ["ssh://node1", "ssh://node2"])
    ask("ssh://node1", manager(1), manager(2), manager(3))

    contexts.save("prod", ["ssh://node1"])

    assert contexts.current_hosts_of("prod") == ["ssh://node1", "ssh://10.0.0.3"]


def test_a_command_for_a_single_node_goes_to_the_users_host_and_never_to_a_learned_one():
    contexts.save("prod", ["ssh://one"])
    ask("ssh://one", manager(1), manager(2))

    options = GlobalOptions("", 1.0, context="prod")

    assert options.of_one_node().host == "ssh://one"
    options.forget_managers()
    assert contexts.current_hosts_of("prod") == ["ssh://one"]


def test_a_damaged_file_of_learned_hosts_is_ignored(tmp_path):
    contexts.save("prod", ["ssh://one"])
    (tmp_path / "learned").mkdir()
    (tmp_path / "learned/prod").write_text("swarm ssh://one\nssh://?? id2\n")

    assert Managers("ssh://one", "prod").current.url == "ssh://one"
