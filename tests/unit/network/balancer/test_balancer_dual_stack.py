from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

import pytest

from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, BalancerFailed, DualStack, VirtualService

FOUR = VirtualService(ip_address("10.0.1.2"), ip_address("10.0.1.9"))
SIX = VirtualService(ip_address("fd00:1::2"), ip_address("fd00:1::9"))


@dataclass
class FakeBalancer:
    name: str = "ipvs"
    refuses: bool = False
    told: list[VirtualService] = field(default_factory=list)

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        if self.refuses:
            raise BalancerFailed("refused")
        self.told = list(services)
        return int(verify)

    def traffic(self) -> Mapping[Address, Traffic]:
        return {service.address: Traffic(connections=1) for service in self.told}

    def remove(self) -> None:
        self.told = []

    def close(self) -> None:
        return


def test_each_balancer_gets_only_the_services_of_its_address_family() -> None:
    four, six = FakeBalancer(), FakeBalancer("nftables")
    both = DualStack(four, six)

    assert both.sync([SIX, FOUR], verify=True) == 2

    assert both.name == "ipvs"
    assert (four.told, six.told) == ([FOUR], [SIX])
    assert both.traffic().keys() == {FOUR.address, SIX.address}
    both.remove()
    assert (four.told, six.told) == ([], [])


def test_ipv6_is_synced_even_if_the_ipv4_balancer_fails() -> None:
    four, six = FakeBalancer(refuses=True), FakeBalancer()

    with pytest.raises(BalancerFailed):
        DualStack(four, six).sync([FOUR, SIX])

    assert six.told == [SIX]
