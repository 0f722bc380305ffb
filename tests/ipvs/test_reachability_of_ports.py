"""The truth table of connections with IPVS, while ports change."""

from tests.network.reachability import scenarios
from tests.network.reachability.contract import ReachabilityContract


class TestPorts(ReachabilityContract):
    acts = scenarios.PORTS
    balancer = "ipvs"
