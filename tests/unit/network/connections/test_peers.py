"""Which peers a new endpoint table has lost, or got back."""

from dataclasses import replace

from swarmlet.api import pb
from swarmlet.network.connections.peers import Peers, changed_peers, on_networks
from swarmlet.network.table import Verdicts
from tests.unit.network.connections.tables import HERE, LOCAL, REMOTE_NODE, TABLE, THERE
from tests.unit.network.endpoints import make_endpoint, make_service


def peers(after, before=TABLE):
    return on_networks(changed_peers(before, after, "here"), ["n1"])


def test_an_ended_task_is_lost_as_server_and_caller_even_if_its_address_is_reused():
    heir = make_endpoint("t3", "there", "10.0.1.6")

    for tasks in ([LOCAL], [LOCAL, heir]):
        assert peers(replace(TABLE, services=[make_service(*tasks)])) == Peers({THERE}, {THERE})
    assert peers(replace(TABLE, services=[])) == Peers({HERE, THERE}, {HERE, THERE})


def test_a_task_that_drains_is_not_lost():
    draining = make_endpoint("t2", "there", "10.0.1.6", pb.ENDPOINT_STATE_DRAINING)

    assert peers(replace(TABLE, services=[make_service(LOCAL, draining)])) == Peers()


def test_the_ingress_address_of_a_removed_node_is_marked_as_a_lost_caller():
    assert peers(replace(TABLE, nodes={"here": TABLE.nodes["here"]})).lost_callers == {REMOTE_NODE}


def test_only_a_new_verdict_marks_a_peer_as_a_lost_server_or_caller():
    as_server = replace(TABLE, verdicts=Verdicts(frozenset({"t2"})))
    as_both = replace(TABLE, verdicts=Verdicts(frozenset({"t2"}), frozenset({"t2", "there"})))

    assert peers(as_server) == Peers(lost_servers={THERE})
    assert peers(as_both, before=as_server) == Peers(lost_callers={THERE, REMOTE_NODE})
    assert peers(TABLE, before=as_both) == Peers()


def test_remote_addresses_are_marked_as_returned_once_after_either_node_returns():
    for node_id in ("there", "here"):
        returned = replace(TABLE, verdicts=Verdicts(returns={node_id: 1}))

        assert peers(returned) == Peers(returned={THERE, REMOTE_NODE})
        assert peers(replace(returned), before=returned) == Peers()


def test_the_same_address_on_another_network_is_not_affected():
    assert on_networks(changed_peers(TABLE, replace(TABLE, services=[]), "here"), ["n2"]) == Peers()
