"""The truth table of connections, with the balancer of this machine's kernel."""

import subprocess

import pytest

from swarmlet.lab import hosts
from tests.network.reachability import scenarios
from tests.network.reachability.contract import ReachabilityContract
from tests.network.reachability.model import Endpoint
from tests.network.reachability.table_lab import WORKER, running_table_lab
from tests.network.reachability.truth_table import TruthTable, documented_ports


class TestShort(ReachabilityContract):
    acts = scenarios.SHORT


@pytest.mark.slow
class TestPorts(ReachabilityContract):
    acts = scenarios.PORTS


@pytest.mark.slow
class TestNetworksAndNodes(ReachabilityContract):
    acts = scenarios.NETWORKS_AND_NODES


@pytest.mark.slow
class TestWithoutOverlays(ReachabilityContract):
    acts = scenarios.WITHOUT_OVERLAYS
    workers = 2


@pytest.mark.slow
@pytest.mark.engine
@pytest.mark.root
@pytest.mark.timeout(600)
def test_the_reachability_check_detects_a_rule_and_a_listener_that_no_spec_declares():
    with running_table_lab() as lab:
        scenarios.deploying(lab)
        addresses = lab.survey().addresses.by_endpoint[Endpoint(WORKER, "db")]
        (on_bridge,) = (address for address in addresses if str(address).startswith("172."))
        rule = f"OUTPUT -t nat -p udp --dport 9001 -j DNAT --to-destination {on_bridge}:7002"
        lab.on(WORKER, "iptables", "-A", *rule.split())
        on_worker = hosts.in_network_of(lab.switch.hosts[WORKER].first_pid)

        with subprocess.Popen(
            [*on_worker, "busybox", "httpd", "-f", "-p", "9002", "-h", "/proc/fs"]
        ) as server:
            try:
                lab.commands.until(lambda: 9002 in lab.survey().ports, "the server listens")
                with pytest.raises(AssertionError) as failure:
                    TruthTable(lab).check(settle_seconds=0)
            finally:
                server.kill()

    assert "9001/udp: got db@worker1:7002, expected nothing" in str(failure.value)
    assert "9002/tcp: got " in str(failure.value)
    assert "worker1 listens on 9002/tcp" in str(failure.value)


def test_only_the_first_column_of_the_manual_lists_ports():
    page = (
        "TCP 1 is in no table.\n"
        "| TCP 2378 or 7946, on request | TCP 2 |\n"
        "| IP protocol 50 and UDP 4793 (`--port`) | |\n"
        "| TCP and UDP 23000-23001 | |\n"
    )

    assert documented_ports(page) == {
        *(("tcp", port) for port in (2378, 7946, 23000, 23001)),
        *(("udp", port) for port in (4793, 23000, 23001)),
    }
