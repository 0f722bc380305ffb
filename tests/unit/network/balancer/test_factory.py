"""Which balancer a node takes, where its kernel has IPVS."""

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer import factory


class Found:
    def __init__(self, name):
        self.name = name


@pytest.fixture(autouse=True)
def kernel_with_both(monkeypatch):
    monkeypatch.setattr(factory, "why_no_ipv6", lambda: "")
    monkeypatch.setattr(factory, "IpvsBalancer", lambda **_: Found("ipvs"))
    monkeypatch.setattr(factory, "NftablesBalancer", lambda: Found("nftables"))
    monkeypatch.setattr(factory, "DualStack", lambda ipv4, _ipv6: ipv4)
    monkeypatch.setattr(factory, "NftablesOfFamily", lambda _family: Found("nftables"))
    monkeypatch.setattr(factory, "has_settings", lambda: True)
    monkeypatch.setattr(factory, "has_iptables", lambda: True)
    monkeypatch.setattr(factory, "has_ipvs_rules", lambda: False)
    monkeypatch.setattr(factory, "has_nftables_rules", lambda: False)
    monkeypatch.setattr(factory.subprocess, "run", lambda *_, **__: None)


def test_ipvs_is_chosen_if_its_requirements_are_met():
    chosen = factory.choose_balancer()

    assert (chosen.name, chosen.make().name) == ("ipvs", "ipvs")


def test_without_nftables_for_ipv6_services_are_balanced_by_their_ipv4_addresses_alone(monkeypatch):
    monkeypatch.setattr(factory, "why_no_ipv6", lambda: "the kernel has none")

    chosen = factory.choose_balancer()

    assert (chosen.make().name, chosen.balances_ipv6) == ("ipvs", False)


def test_nftables_is_chosen_when_explicitly_requested():
    chosen = factory.choose_balancer("nftables")

    assert (chosen.name, chosen.make().name) == ("nftables", "nftables")


def test_explicitly_requested_ipvs_fails_without_iptables(monkeypatch):
    monkeypatch.setattr(factory, "has_iptables", lambda: False)

    with pytest.raises(FailedPrecondition, match="install the package iptables"):
        factory.choose_balancer("ipvs")


def test_nftables_is_chosen_if_iptables_is_not_installed(monkeypatch):
    monkeypatch.setattr(factory, "has_iptables", lambda: False)

    chosen = factory.choose_balancer()

    assert (chosen.name, chosen.make().name) == ("nftables", "nftables")


@pytest.mark.parametrize("without_ipv6", ["", "the kernel has none"])
def test_nftables_is_chosen_in_a_container_with_remapped_users(monkeypatch, without_ipv6):
    monkeypatch.setattr(factory, "why_no_ipv6", lambda: without_ipv6)
    monkeypatch.setattr(factory, "has_settings", lambda: False)

    assert factory.choose_balancer().make().name == "nftables"
