"""The truth table of connections with IPVS, in a swarm of which one node lacks overlays."""

from tests.network.reachability import scenarios
from tests.network.reachability.contract import ReachabilityContract


class TestWithoutOverlays(ReachabilityContract):
    acts = scenarios.WITHOUT_OVERLAYS
    workers = 2
    balancer = "ipvs"
