"""What a node concludes from its endpoint table."""

import pytest

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable

NODES = {"one": pb.NodeAddress(address="192.0.2.1", other_addresses=["203.0.113.7"])}
OTHER_NODES = {
    "two": pb.NodeAddress(address="2001:db8:0::2"),
    "three": pb.NodeAddress(address="three.invalid", other_addresses=["192.0.2.3"]),
}


@pytest.mark.parametrize("overlay_filter", [True, False])
def test_only_the_addresses_of_nodes_count_as_nodes(overlay_filter):
    table = EndpointTable(nodes=NODES, nodes_without_overlays=OTHER_NODES, overlay_filter=overlay_filter)
    node_addresses = ["192.0.2.1", "::ffff:192.0.2.1", "203.0.113.7", "2001:db8::2", "192.0.2.3", "127.0.0.1"]
    other_addresses = ["192.0.2.9", "::ffff:192.0.2.9", "172.18.0.2", "fe80::1%eth0"]

    assert list(filter(table.may_be_node, [*node_addresses, *other_addresses])) == node_addresses


def test_any_address_may_be_a_node_while_the_leader_lists_only_those_with_overlays():
    assert EndpointTable(nodes=NODES).may_be_node("192.0.2.9")
