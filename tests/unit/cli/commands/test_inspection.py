"""`swarmlet inspect`, and the fields that templates reach."""

import json

NETWORK = ("network", "inspect", "net")
SERVICE = ("service", "inspect", "web")


def test_inspect_prints_one_array_in_the_order_of_its_arguments(cluster):
    cluster.run("network", "create", "net")
    cluster.run("service", "create", "-d", "--name", "web", "a:1")
    own = [json.loads(cluster.run(*words).stdout)[0] for words in (NETWORK, SERVICE)]

    assert json.loads(cluster.run("inspect", "net", "web").stdout) == own


def test_a_template_can_read_a_network_id_under_both_field_names(cluster):
    network_id = cluster.run("network", "create", "net").stdout.strip()

    assert cluster.run(*NETWORK, "-f", "{{.ID}} {{.Id}}").stdout.split() == [network_id] * 2
    assert "ID" not in json.loads(cluster.run(*NETWORK, "-f", "{{json .}}").stdout)
