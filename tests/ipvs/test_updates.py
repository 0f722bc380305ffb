"""Endpoint tables and new containers, with IPVS."""

from tests.network.kernel.updates_contract import UpdatesContract


class TestIpvs(UpdatesContract):
    balancer = "ipvs"
