"""The host's firewall rules for the ingress when the engine starts after the daemon."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmlet.network.ingress import namespace as ingress_namespace
from swarmlet.network.ingress.namespace import HostSide, Names
from swarmlet.network.netfilter.iptables import Rules
from swarmlet.network.netfilter.rulestate import RuleState
from swarmlet.network.virtual_services import BalancerFailed


class Firewall:
    """Implements what is used of `iptables.Iptables`; refuses jumps to a chain that is not there."""

    def __init__(self) -> None:
        self.has_engine = False
        self.rules: frozenset[str] = frozenset()
        self.writes = 0

    def differing(self) -> int:
        return 0

    def settle(self, tables: Mapping[str, Rules]) -> int:
        if self.rules != set(tables["filter"].rules):
            self.write(tables)
        return 0

    def write(self, tables: Mapping[str, Rules]) -> frozenset[str]:
        self.writes += 1
        if "-j DOCKER-USER" in tables["filter"].rules and not self.has_engine:
            raise BalancerFailed("no chain by that name")
        self.rules = frozenset(tables["filter"].rules)
        return self.rules


def test_jump_to_docker_user_chain_is_added_if_the_engine_starts_after_the_daemon(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    firewall, generation = Firewall(), 1
    monkeypatch.setattr(ingress_namespace, "has_iptables", lambda: True)
    monkeypatch.setattr(ingress_namespace, "rule_state", lambda: RuleState(generation, ()))
    host = HostSide(Names("swi-1", Path("/run/netns/1")))
    monkeypatch.setattr(host, "_iptables", firewall)

    assert host._allow_forwarding() == 0
    writes = firewall.writes
    assert host._allow_forwarding() == 0
    assert firewall.writes == writes
    assert "-j DOCKER-USER" not in firewall.rules

    firewall.has_engine, generation = True, 2

    assert host._allow_forwarding() == 0
    assert "-j DOCKER-USER" in firewall.rules
