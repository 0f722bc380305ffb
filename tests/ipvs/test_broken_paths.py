"""IPVS avoids a node whose VXLAN or ESP packets are dropped, and a crashed replica. Tests run in order."""

from functools import partial

import pytest

from tests.network.leaderless import assert_crash_is_avoided_until_restart
from tests.network.path_lab import NODES, VXLAN, running_path_lab

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_path_lab(tmp_path_factory.mktemp("paths")) as lab:
        assert "ipvs" in lab.swarmlet("node", "inspect", "--pretty", NODES[0]).lower()
        yield lab


@pytest.mark.parametrize("one_way", [False, True], ids=["both ways", "one way"])
def test_dropped_vxlan_packets_fail_no_request_and_end_only_the_affected_connections(lab, one_way):
    lab.until_all_serve(lab.through_mesh)

    with lab.held_connections() as held, lab.dropping(VXLAN, one_way=one_way):
        lab.assert_avoided_and_named([lab.through_mesh, lab.through_address], "UDP port 4789")
        lab.assert_only_the_cut_connection_ends(held)

    lab.until_all_serve(lab.through_mesh)


def test_dropped_esp_packets_fail_no_request_on_an_encrypted_network(lab):
    lab.swarmlet("network", "create", "--driver=overlay", "--opt=encrypted", "secret")
    lab.serve("vault", "--mode=global", "--network=secret")
    through_address = partial(lab.through_address, service="vault")

    for one_way in (False, True):
        lab.until_all_serve(through_address)
        with lab.dropping("ip protocol esp", one_way=one_way):
            lab.assert_avoided_and_named([through_address], "IP protocol 50 (ESP)")
            assert lab.through_mesh(NODES[0]) == set(NODES)


def test_without_a_leader_a_crashed_replica_is_avoided_until_it_serves_again(lab):
    assert_crash_is_avoided_until_restart(lab)
