"""What the list of problems makes of the nodes' reports of broken paths."""

from itertools import permutations

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node


def listed(*reports, names="abc", down="", port=0, lost_managers="", drained="", without_tcp=()):
    """Each report is the reporter's name and the other node's, and a third letter if it is about ESP."""
    nodes = {name: a_node(name) for name in names}
    for name in down:
        nodes[name].status.state = pb.NODE_STATE_DOWN
    for reporter, other, *esp in reports:
        nodes[reporter].description.broken_paths.add(node_id=nodes[other].id, encrypted=bool(esp))
    for name in drained:
        nodes[name].spec.availability = pb.NODE_AVAILABILITY_DRAIN
    for reporter, other in without_tcp:
        nodes[reporter].description.nodes_without_tcp.append(nodes[other].id)
    managers = [{"id": nodes[name].id, "reachable": name not in lost_managers} for name in names]
    view_model = ViewModel({**NO_STANDING, "leader": nodes["a"].id, "managers": managers})
    objects = [pb.Cluster(id="cluster", data_path_port=port), *nodes.values()]
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in objects)
    view_model.changes(NOW.timestamp())
    return view_model.problems


def test_an_unreachable_node_is_one_problem_that_names_all_nodes_and_the_port():
    (found,) = listed("ac", "bc", "ca", "cb", "ace", "cbe", port=4790)

    assert found.title == "Node c is cut off from the containers of other nodes"
    assert found.reason.startswith("Packets of UDP port 4790 do not pass between c and a, b,")
    assert found.advice.startswith("Allow UDP port 4790 in both directions") and "VMware" not in found.advice


def test_ready_nodes_without_tcp_connectivity_are_one_problem():
    _, found = listed(without_tcp=["ab", "ba", "ac", "cb"], down="c")

    assert "overlay between a and b, but TCP does not" in found.reason


def test_a_drained_node_that_has_just_been_switched_off_is_only_a_warning():
    assert [found.severity for found in listed("ac", "bc", drained="c")] == ["warning"]


def test_two_unreachable_nodes_are_two_problems():
    found = listed("ad", "bd", "cd", "ae", "be", "ce", "de", "da", "ea", names="abcde")

    assert sorted(problem.title.split()[1] for problem in found) == ["d", "e"]


def test_neither_node_is_blamed_for_a_single_broken_path():
    (found,) = listed("ab", "ba")

    assert found.title == "Nodes a, b are cut off from each other's containers"


def test_a_firewall_between_all_nodes_is_one_problem():
    (found,) = listed(*permutations("abc", 2))

    assert found.title == "Nodes a, b, c are cut off from each other's containers"


def test_dropped_esp_packets_are_named_in_the_problem():
    (found,) = listed("ace", "bce", "cae")

    assert found.title == "Node c is cut off from the containers on encrypted networks of other nodes"
    assert "IP protocol 50 (ESP)" in found.advice


def test_broken_paths_of_a_down_node_are_not_a_separate_problem():
    assert [problem.title for problem in listed("ac", "bc", "ca", down="c")] == ["Node c is down"]


@pytest.mark.parametrize("reports", [["bc"], ["ac", "bc"], ["ac", "bc", "ace"], ["bce"]])
def test_a_node_that_has_not_reported_the_reverse_path_is_listed_as_possibly_down(reports):
    (found,) = listed(*reports)

    assert found.title == "Node c does not answer, and may be down"
    assert found.advice.startswith("Check that the host runs")


def test_a_shared_power_loss_and_a_firewall_are_two_separate_problems():
    found = listed("ab", "ba", "ac", "bc", "ad", "bd", names="abcd")

    assert {problem.title for problem in found} == {
        "Nodes c, d do not answer, and may be down",
        "Nodes a, b are cut off from each other's containers",
    }


def test_stale_reports_of_a_manager_that_raft_cannot_reach_blame_no_node():
    found = listed("ac", "ca", "cb", lost_managers="c")

    assert [each.title for each in found if each.kind == "network"] == [
        "Node c does not answer, and may be down"
    ]
