"""Published ports for clients that come over IPv6, on a node whose IPv4 clients IPVS balances."""

from __future__ import annotations

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipvs import IPVS
from tests.network.ingress.ipv6_contract import (
    daemon,
    pytestmark,
    test_a_port_in_host_mode_follows_the_swarms_setting,
    test_a_server_on_ipv6_sees_the_client_and_one_on_ipv4_the_node,
    test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones,
    test_clients_outside_and_on_the_host_reach_every_task_which_sees_the_node,
    test_connections_survive_a_change_of_the_port_that_has_their_targets_number,
)

__all__ = [
    "daemon",
    "pytestmark",
    "test_a_port_in_host_mode_follows_the_swarms_setting",
    "test_a_server_on_ipv6_sees_the_client_and_one_on_ipv4_the_node",
    "test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones",
    "test_clients_outside_and_on_the_host_reach_every_task_which_sees_the_node",
    "test_connections_survive_a_change_of_the_port_that_has_their_targets_number",
]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return IPVS
