"""Published ports in the kernel: who reaches what from where, and whom the server sees.

All of it is asked of every back end: of nftables here, of IPVS in `tests.ipvs.test_ingress`.
"""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.routing_mesh import IngressNetwork
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink.namespaces import Namespace
from tests.network.ingress.ingress_contract import (
    PORT,
    built,
    container,
    own_mesh,
    pytestmark,
    test_a_client_that_reuses_the_port_of_an_unanswered_attempt_reaches_another_task,
    test_a_containers_packet_passes_the_docker_user_chain_once,
    test_a_flow_of_datagrams_from_before_the_port_was_published_reaches_it,
    test_a_flow_of_datagrams_leaves_a_task_that_drains,
    test_a_loopback_port_is_unreachable_through_the_ingress_link_address,
    test_a_node_reaches_its_ports_although_its_firewall_rejects_link_local_addresses,
    test_a_node_reaches_ports_by_its_own_addresses_and_by_loopback,
    test_a_port_bound_to_one_address_is_published_only_there,
    test_a_port_is_reachable_on_every_node_and_the_server_sees_the_entry_nodes_address,
    test_a_ports_traffic_is_counted_whichever_task_serves_it,
    test_a_refused_udp_flow_reaches_the_first_task_once_it_starts,
    test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones,
    test_an_abandoned_connection_is_reset_even_if_its_task_has_returned,
    test_an_unpublished_port_is_released_to_the_host,
    test_connections_go_to_every_task_in_turn,
    test_connections_to_a_task_that_is_gone_are_reset,
    test_containers_and_the_tasks_themselves_reach_ports,
    test_large_answers_fit_the_smaller_packets_of_the_ingress_network,
    test_one_port_may_preserve_the_source_and_another_not,
    test_one_port_of_a_client_reaches_the_same_task_through_two_nodes,
    test_one_port_of_a_client_reaches_two_ports_with_one_target,
    test_rules_in_the_docker_user_chain_apply_to_published_ports,
    test_sctp_is_published,
    test_segments_fit_the_link_to_the_host_on_a_network_with_jumbo_frames,
    test_tasks_cannot_reach_the_host_through_the_ingress_namespace,
    test_the_server_sees_the_client_address_if_the_port_preserves_the_source,
    test_udp_is_published,
    test_without_a_task_callers_are_refused_at_once,
)
from tests.network.mesh import NETWORK_ID, Mesh
from tests.network.namespace_hosts import (
    RESPONSE_TIMEOUT_SECONDS,
)

__all__ = [
    "built",
    "container",
    "own_mesh",
    "pytestmark",
    "test_a_client_that_reuses_the_port_of_an_unanswered_attempt_reaches_another_task",
    "test_a_containers_packet_passes_the_docker_user_chain_once",
    "test_a_flow_of_datagrams_from_before_the_port_was_published_reaches_it",
    "test_a_flow_of_datagrams_leaves_a_task_that_drains",
    "test_a_loopback_port_is_unreachable_through_the_ingress_link_address",
    "test_a_node_reaches_its_ports_although_its_firewall_rejects_link_local_addresses",
    "test_a_node_reaches_ports_by_its_own_addresses_and_by_loopback",
    "test_a_port_bound_to_one_address_is_published_only_there",
    "test_a_port_is_reachable_on_every_node_and_the_server_sees_the_entry_nodes_address",
    "test_a_ports_traffic_is_counted_whichever_task_serves_it",
    "test_a_refused_udp_flow_reaches_the_first_task_once_it_starts",
    "test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones",
    "test_an_abandoned_connection_is_reset_even_if_its_task_has_returned",
    "test_an_unpublished_port_is_released_to_the_host",
    "test_connections_go_to_every_task_in_turn",
    "test_connections_to_a_task_that_is_gone_are_reset",
    "test_containers_and_the_tasks_themselves_reach_ports",
    "test_large_answers_fit_the_smaller_packets_of_the_ingress_network",
    "test_one_port_may_preserve_the_source_and_another_not",
    "test_one_port_of_a_client_reaches_the_same_task_through_two_nodes",
    "test_one_port_of_a_client_reaches_two_ports_with_one_target",
    "test_rules_in_the_docker_user_chain_apply_to_published_ports",
    "test_sctp_is_published",
    "test_segments_fit_the_link_to_the_host_on_a_network_with_jumbo_frames",
    "test_tasks_cannot_reach_the_host_through_the_ingress_namespace",
    "test_the_server_sees_the_client_address_if_the_port_preserves_the_source",
    "test_udp_is_published",
    "test_without_a_task_callers_are_refused_at_once",
]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return NFTABLES


async def test_each_port_has_its_own_round_robin(built: Mesh) -> None:
    ports = (PORT, PORT + 1)
    await built.publish(*(built.port(port, "red", "green") for port in ports))

    answers = [built.client.send_request(built.address_of("one"), port)[0] for port in ports * 2]

    assert set(answers[::2]) == set(answers[1::2]) == {"red", "green"}


async def test_a_connection_begun_before_its_return_path_exists_succeeds(own_mesh: Mesh) -> None:
    # In the shared mesh, earlier tests leave return paths.
    built = own_mesh
    task = built.tasks["green"]
    # Otherwise the kernel drops what comes from clients that it would not answer there.
    task.host.run(lambda: Path("/proc/sys/net/ipv4/conf/eth1/rp_filter").write_text("2"))
    task.host.run(lambda: Nft().run(CONNTRACK))
    port = built.port(PORT, "green", preserves_source=True)
    for node in built.nodes.values():
        await node.ingress.sync(IngressNetwork(NETWORK_ID, node.address), {str(port): port})

    with ThreadPoolExecutor(1) as clients:
        requested = clients.submit(built.client.send_request, built.address_of("one"), PORT)
        await asyncio.to_thread(task.host.run, until_half_open)
        built.sync_return_paths(task)

        assert requested.result() == ("green", built.client.host.address)


def until_half_open() -> None:
    """Returns when a server of the thread's namespace has answered a connection that is not confirmed."""
    deadline = time.monotonic() + RESPONSE_TIMEOUT_SECONDS
    while not any(line.split()[3] == SYN_RECEIVED for line in TCP_TABLE.read_text().splitlines()):
        assert time.monotonic() < deadline, "nobody has asked"
        time.sleep(0.01)


CONNTRACK = """
add table ip other
add chain ip other any { type filter hook prerouting priority 0; }
add rule ip other any ct state established accept
"""
TCP_TABLE = Path("/proc/thread-self/net/tcp")
SYN_RECEIVED = "03"


async def test_a_closed_connection_frees_its_source_port_soon_after_the_servers_time_wait(
    built: Mesh,
) -> None:
    await built.publish(built.port(PORT, "red"))
    with built.client.connect(built.address_of("one"), PORT) as connection:
        source = f"sport={connection.getsockname()[1]} "
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)

    with closing(Namespace(built.names("one").namespace)) as ingress:
        entries = ingress.call(Path("/proc/thread-self/net/nf_conntrack").read_text).splitlines()

    seconds_left = max(int(entry.split()[4]) for entry in entries if source in entry and "TIME_WAIT" in entry)
    assert 55 < seconds_left <= 65
