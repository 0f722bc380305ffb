"""Which probes show that the overlay filter has seen the packets of every other node."""

import pytest

from swarmlet.api import networks, pb
from swarmlet.network.diagnostics.report import have_all_nodes_answered
from tests.unit.network.endpoints import make_endpoint, make_service, make_table


def report_of(address, *, answered=True):
    return pb.NetworkReport(probes=[pb.NetworkProbe(network_id="n1", to_address=address, answered=answered)])


def test_only_an_answer_from_the_other_node_counts():
    table = make_table(ingress=True)

    assert have_all_nodes_answered(report_of("10.0.1.202"), table, "here")
    assert not have_all_nodes_answered(report_of("10.0.1.202", answered=False), table, "here")
    assert not have_all_nodes_answered(report_of("10.0.1.201"), table, "here")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_task_answers_for_its_node_unless_its_packets_bypass_the_filter(is_encrypted):
    table = make_table(make_service(make_endpoint("t1", "there", "10.0.1.5")))
    if is_encrypted:
        table.networks["n1"].spec.driver_configuration.options[networks.ENCRYPTED_OPTION] = ""

    assert have_all_nodes_answered(report_of("10.0.1.5"), table, "here") != is_encrypted
