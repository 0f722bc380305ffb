"""Published ports by IPVS: what every back end must do, and what is IPVS's own."""

import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace

import pytest

from swarmlet.network.ingress import ipvs as ipvs_ingress
from swarmlet.network.ingress.backend import Forward, PortBackend
from swarmlet.network.ingress.ipvs import CHAIN, IPVS
from swarmlet.network.ingress.namespace import INNER_END, Names
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.routing_mesh import Ingress
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink import ipvs as ipvs_netlink
from swarmlet.network.netlink.ipvs import IpvsSocket, PortService, idle_tcp_seconds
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
from tests.network.ingress.upkeep_contract import (
    refuse,
    test_a_host_without_nftables_publishes_ports_by_iptables,
    test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one,
    test_a_saved_firewall_loads_at_boot_once_an_earlier_releases_rules_are_replaced,
    test_a_udp_flow_reaches_the_hosts_program_after_a_new_daemon_has_released_its_port,
    test_a_udp_flow_that_began_while_the_hosts_rules_were_missing_is_served,
    test_syncing_the_same_state_again_changes_nothing,
)
from tests.network.mesh import Mesh
from tests.network.namespace_hosts import TCP, Client, again, segment
from tests.network.watching import noticed

__all__ = [
    "built",
    "container",
    "own_mesh",
    "pytestmark",
    "test_a_client_that_reuses_the_port_of_an_unanswered_attempt_reaches_another_task",
    "test_a_containers_packet_passes_the_docker_user_chain_once",
    "test_a_flow_of_datagrams_from_before_the_port_was_published_reaches_it",
    "test_a_flow_of_datagrams_leaves_a_task_that_drains",
    "test_a_host_without_nftables_publishes_ports_by_iptables",
    "test_a_loopback_port_is_unreachable_through_the_ingress_link_address",
    "test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one",
    "test_a_node_reaches_its_ports_although_its_firewall_rejects_link_local_addresses",
    "test_a_node_reaches_ports_by_its_own_addresses_and_by_loopback",
    "test_a_port_bound_to_one_address_is_published_only_there",
    "test_a_port_is_reachable_on_every_node_and_the_server_sees_the_entry_nodes_address",
    "test_a_ports_traffic_is_counted_whichever_task_serves_it",
    "test_a_refused_udp_flow_reaches_the_first_task_once_it_starts",
    "test_a_saved_firewall_loads_at_boot_once_an_earlier_releases_rules_are_replaced",
    "test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones",
    "test_a_udp_flow_reaches_the_hosts_program_after_a_new_daemon_has_released_its_port",
    "test_a_udp_flow_that_began_while_the_hosts_rules_were_missing_is_served",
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
    "test_syncing_the_same_state_again_changes_nothing",
    "test_tasks_cannot_reach_the_host_through_the_ingress_namespace",
    "test_the_server_sees_the_client_address_if_the_port_preserves_the_source",
    "test_udp_is_published",
    "test_without_a_task_callers_are_refused_at_once",
]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return IPVS


SERVICE = PortService(TCP, INNER_END.ip, PORT)


def tell(command: ipvs_netlink.Command) -> None:
    with IpvsSocket() as ipvs:
        ipvs.run([command])


def run(words: str) -> None:
    subprocess.run(words.split(), check=True)


async def test_connections_outlive_their_port_for_a_while(
    built: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    await built.publish(built.port(PORT + 2, "red"))
    with built.client.connect(built.address_of("one"), PORT + 2) as held:
        again(held)

        await built.publish()

        assert again(held)[0] == "red"
        later = time.monotonic() + ipvs_ingress.LINGER_SECONDS
        monkeypatch.setattr(ipvs_ingress, "time", SimpleNamespace(monotonic=lambda: later))
        await built.publish(verify=True)
        with pytest.raises(ConnectionResetError):
            again(held)


async def test_idle_connections_to_ports_are_kept_for_an_hour_at_least(built: Mesh) -> None:
    def kept_seconds() -> list[int]:
        with IpvsSocket() as ipvs:
            return [ipvs.tcp_timeout_seconds(), idle_tcp_seconds()]

    await built.publish(built.port(PORT, "red"))

    with closing(Namespace(built.names("one").namespace)) as inside:
        assert min(inside.call(kept_seconds)) >= 3600


async def test_connections_survive_changes_of_other_ports(built: Mesh) -> None:
    other = built.port(PORT + 1, "red", "green")
    await built.publish(built.port(PORT, "red"), other)
    requested = built.address_of("one")
    with built.client.connect(requested, PORT) as held, built.client.connect(requested, PORT) as idle:
        again(held)
        for ports in ([], [other], [built.port(PORT + 1, "green", draining=["red"])]):
            await built.publish(built.port(PORT, "red"), *ports)
            assert again(held)[0] == "red"
        assert again(idle)[0] == "red"


async def test_connections_survive_when_a_second_port_gets_their_target_and_loses_it(built: Mesh) -> None:
    port, requested = built.port(PORT, "red"), built.address_of("one")
    await built.publish(port)
    with built.client.connect(requested, PORT) as earlier:
        await built.publish(port, built.port(PORT + 1, "red"))
        with built.client.connect(requested, PORT) as later:
            assert again(earlier)[0] == again(later)[0] == "red"
            assert (await built.publish(port, built.port(PORT + 1, "red"), verify=True))["one"] == 0
            counted = await built.nodes["one"].ingress.traffic({f"{PORT}/tcp": "web"})
            assert counted["web", f"{PORT}/tcp"].connections == 1

            await built.publish(port)
            assert again(earlier)[0] == again(later)[0] == "red"

            await built.publish(built.port(PORT, "green"))
            with pytest.raises(ConnectionResetError):
                again(later)


@pytest.mark.parametrize(
    ("damage", "is_inside"),
    [
        (lambda: Nft().run("flush chain ip swarmlet_ingress leaving"), False),
        (lambda: tell(ipvs_netlink.delete_service(SERVICE)), True),
        (lambda: run("iptables -t nat -F POSTROUTING"), True),
        (lambda: run("sysctl -qw net.ipv4.vs.conntrack=0"), True),
    ],
    ids=["host", "service", "source", "sysctl"],
)
async def test_external_damage_is_repaired(built: Mesh, damage: Callable[[], None], is_inside: bool) -> None:
    port = built.port(PORT, "red")
    await built.publish(port)
    node = built.nodes["one"]
    ingress = built.nodes["one"].ingress
    async with noticed([ingress.host_watch, ingress.inner_watch]):
        if is_inside:
            with closing(Namespace(built.names("one").namespace)) as inside:
                inside.call(damage)
        else:
            node.host.run(damage)

    repaired = await built.publish(port, verify=True)

    assert repaired["one"] >= 1
    assert repaired["two"] == 0
    response = ("red", str(node.address.ip))
    assert built.client.send_request(built.address_of("one"), PORT) == response
    assert Client(node.host).send_request("127.0.0.1", PORT) == response
    assert (await built.publish(port, verify=True))["one"] == 0


async def test_leaving_the_ipvs_backend_removes_its_services_and_rules(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"))
    names = built.names("one")
    with closing(Namespace(names.namespace)) as inside:
        inside.call(IPVS.leave)

        assert inside.call(ipvs_netlink.services) == {}
        assert CHAIN not in inside.call(lambda: subprocess.check_output(["iptables-save"], text=True))
    built.replace_daemon("one")
    await built.publish(built.port(PORT, "red"))
    assert built.client.send_request(built.address_of("one"), PORT)[0] == "red"


async def test_a_node_switches_to_nftables_and_back_and_resets_the_inherited_connections(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"))
    built.replace_daemon("one", NFTABLES)
    await built.publish(built.port(PORT, "red"))
    with closing(Namespace(built.names("one").namespace)) as inside:
        assert inside.call(ipvs_netlink.services) == {}

    with built.client.connect(built.address_of("one"), PORT) as held:
        built.replace_daemon("one", IPVS)
        await built.publish(built.port(PORT, "red"))
        assert again(held)[0] == "red"

        await built.publish(built.port(PORT, "green"))

        with pytest.raises(ConnectionResetError):
            again(held)


async def test_removing_the_ingress_leaves_nothing_in_the_kernel() -> None:
    with segment("one") as made:
        host = made.hosts["one"]
        ingress = Ingress(host.namespace.path.name, refuse, backend=IPVS, host=host.namespace.path)
        try:
            await ingress.sync(None, {f"{PORT}/tcp": Forward("tcp", PORT)})
        finally:
            await ingress.remove()
            ingress.close()

        rules = host.run(lambda: subprocess.check_output(["iptables-save"], text=True))
        assert "SWARMLET" not in rules
        assert not Names.of(host.namespace.path.name).namespace.exists()
