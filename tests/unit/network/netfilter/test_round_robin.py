"""How services are assigned to chains with round-robin counters."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.network.netfilter.round_robin import RoundRobinChains


def make_chains():
    return RoundRobinChains(len, lambda size: f"map {size}", lambda chain: f"chain {chain.name}")


@pytest.mark.integration
@given(st.lists(st.dictionaries(st.integers(0, 9), st.text("x", max_size=4)), max_size=8))
def test_no_two_services_share_a_counter_and_no_rule_is_ever_replaced(steps):
    chains, before = make_chains(), {}
    for services in steps:
        commands = chains.commands

        assigned = chains.assign(services)

        lines = chains.commands.splitlines()[1:]
        assert chains.commands.startswith(commands)
        assert len(lines) == len(set(lines))
        counting = [chain.name for _, chain in assigned.values() if chain.size > 1]
        assert len(counting) == len(set(counting))
        for key, (service, chain) in assigned.items():
            assert (service, chain.size) == (services[key], len(service))
            assert not service or lines.index(f"map {chain.size}") < lines.index(f"chain {chain.name}")
            assert len(before.get(key, ("", None))[0]) != chain.size or not service or before[key][1] == chain
        before = assigned


def test_successive_service_updates_need_no_new_chain():
    chains = make_chains()
    services = dict.fromkeys(range(100), "xxx")
    chains.assign(services)
    commands = chains.commands

    for key in services:
        for backends in ("xx", "xxx", "xxxx", "xxx"):
            chains.assign(services | {key: backends})

    assert chains.commands == commands
