"""The name of a host that has left the swarm and joined again."""

import re

import pytest

from tests.unit.cli.provisioning import MANAGER, WORKER


def entries(servers, *, old_number=2, role=WORKER):
    """Returns the old and the new entry of node2."""
    servers.node(1)
    return servers.node(old_number, role, name="node2", is_down=True), servers.node(2, role)


def test_the_hostname_resolves_to_the_rejoined_node(servers):
    old, new = entries(servers)

    assert servers.run("node update --label-add disk=ssd node2").exit_code == 0

    assert servers.run("node inspect --format {{.ID}} node2").stdout == f"{new.id}\n"
    assert "disk" in servers.cluster.view.nodes.get(new.id).spec.labels
    assert "disk" not in servers.cluster.view.nodes.get(old.id).spec.labels


def test_a_down_node_with_the_same_hostname_but_another_address_is_not_assumed_replaced(servers):
    entries(servers, old_number=3)

    result = servers.run("node update --availability drain node2")

    assert result.exit_code == 1 and "ambiguous" in result.output


@pytest.mark.parametrize(
    "command", ["rm", "rm --force", "rm --uninstall --force", "demote", "update --role worker"]
)
def test_rm_and_demote_refuse_the_shared_hostname_with_advice_that_works(servers, command):
    old, new = entries(servers, role=MANAGER)
    before = servers.nodes()

    refusal = servers.run(f"node {command} node2")

    assert refusal.exit_code == 1 and servers.nodes() == before
    for advice in re.findall(r'"swarmlet (.*?)"', refusal.output):
        assert servers.run(advice).exit_code == 0
    assert servers.cluster.view.nodes.get(old.id) is None
    assert servers.cluster.view.nodes.get(new.id).spec.role == MANAGER
