"""Published ports for clients that come over IPv6, on a node whose IPv4 clients IPVS balances."""

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipvs import IPVS
from tests.network.ingress.ipv6_contract import (
    daemon,
    pytestmark,
    test_a_host_mode_port_follows_the_swarms_ipv6_setting,
    test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones,
    test_an_ipv6_server_sees_the_client_address_and_an_ipv4_server_the_node_address,
    test_connections_survive_changes_to_a_published_port_numbered_like_their_target_port,
    test_external_and_local_clients_reach_every_task_which_sees_the_nodes_address,
)

__all__ = [
    "daemon",
    "pytestmark",
    "test_a_host_mode_port_follows_the_swarms_ipv6_setting",
    "test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones",
    "test_an_ipv6_server_sees_the_client_address_and_an_ipv4_server_the_node_address",
    "test_connections_survive_changes_to_a_published_port_numbered_like_their_target_port",
    "test_external_and_local_clients_reach_every_task_which_sees_the_nodes_address",
]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return IPVS
