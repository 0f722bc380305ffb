"""A firewall drops the VXLAN packets of a node that stays Ready. One lab; the tests run in order."""

import pytest

from tests.network.path_lab import OTHERS, PORT, VXLAN, running_path_lab

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_path_lab(tmp_path_factory.mktemp("paths")) as lab:
        yield lab


def test_requests_and_new_tasks_avoid_a_node_with_a_broken_path_and_no_task_moves(lab):
    lab.until_all_serve(lab.through_mesh)
    before = lab.commands.tasks("web")

    with lab.held_connections() as held, lab.dropping(VXLAN):
        lab.assert_avoided_and_named([lab.through_mesh, lab.through_address], "UDP port 4789")
        lab.assert_only_the_cut_connection_ends(held)
        lab.serve("new", "--replicas=3")
        assert {task["Node"] for task in lab.commands.tasks("new")} == set(OTHERS)

    lab.until_all_serve(lab.through_mesh)
    assert [task["ID"] for task in lab.commands.tasks("web")] == [task["ID"] for task in before]


@pytest.mark.slow
def test_a_path_with_one_way_loss_stays_avoided_through_an_update_and_diagnose_reports_it(lab):
    with lab.dropping(VXLAN, one_way=True):
        lab.assert_avoided_and_named([lab.through_mesh, lab.through_address], "UDP port 4789")
        lab.update("web", "--force")
        lab.assert_avoided_and_named([lab.through_mesh, lab.through_address], "UDP port 4789")
        assert "UDP 4789 is dropped" in lab.swarmlet("network", "diagnose", "inner", fails=True)

    lab.until_all_serve(lab.through_mesh)


@pytest.mark.slow
def test_without_an_ingress_network_tasks_are_probed_even_if_they_ignore_pings(lab):
    lab.update("web", f"--publish-rm={PORT}:8000", "--sysctl-add=net.ipv4.icmp_echo_ignore_all=1")
    lab.swarmlet("network", "rm", "ingress", stdin="y\n")
    lab.until_all_serve(lab.through_address)

    with lab.dropping(VXLAN):
        lab.assert_avoided_and_named([lab.through_address], "UDP port 4789")

    lab.until_all_serve(lab.through_address)
