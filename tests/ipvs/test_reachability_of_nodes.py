"""The truth table of connections with IPVS, while networks and nodes change."""

from tests.network.reachability import scenarios
from tests.network.reachability.contract import ReachabilityContract


class TestNetworksAndNodes(ReachabilityContract):
    acts = scenarios.NETWORKS_AND_NODES
    balancer = "ipvs"
