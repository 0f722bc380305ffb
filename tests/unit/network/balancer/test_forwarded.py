"""A container that is a router has two balancers, which act as one."""

from ipaddress import IPv4Address
from unittest.mock import Mock

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer import forwarded
from swarmlet.network.balancer.forwarded import WithForwarded
from swarmlet.network.virtual_services import VirtualService

VIP = IPv4Address("10.0.1.2")
SERVICES = [VirtualService(VIP, IPv4Address("10.0.1.9"))]


@pytest.fixture
def parts(monkeypatch):
    parts = Mock(**{"own.sync.return_value": 1, "made.return_value.sync.return_value": 2})
    monkeypatch.setattr(forwarded, "_is_router", lambda: True)
    monkeypatch.setattr(forwarded, "NftablesOfFamily", parts.made)
    return parts


def test_repair_remove_and_close_reach_both_balancers(parts):
    balancer = WithForwarded(parts.own)

    assert [balancer.sync(each, verify=True) for each in ([], SERVICES, SERVICES)] == [1, 1, 3]
    balancer.remove()
    balancer.close()

    for each in (parts.own, parts.made.return_value):
        assert [call[0] for call in each.method_calls[-2:]] == ["remove", "close"]


def test_the_balancer_for_forwarded_traffic_is_not_retried_if_the_kernel_refuses_it(parts):
    parts.made.side_effect = FailedPrecondition("no nftables")
    balancer = WithForwarded(parts.own)

    assert [balancer.sync(SERVICES) for _ in range(2)] == [1, 1]
    balancer.close()

    assert parts.made.call_count == 1
