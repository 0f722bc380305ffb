"""Published ports in the kernel: repaired, taken over by a successor, and removed."""

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import closing
from ipaddress import IPv4Interface
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.network.ingress import nftables
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.routing_mesh import Ingress, IngressNetwork, choose_backend
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.ingress.upkeep_contract import (
    PORT,
    refuse,
    test_a_host_without_nftables_publishes_ports_by_iptables,
    test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one,
    test_a_saved_firewall_loads_at_boot_once_an_earlier_releases_rules_are_replaced,
    test_a_udp_flow_reaches_the_hosts_program_after_a_new_daemon_has_released_its_port,
    test_a_udp_flow_that_began_while_the_hosts_rules_were_missing_is_served,
    test_syncing_the_same_state_again_changes_nothing,
)
from tests.network.mesh import NETWORK_ID, NODES, Mesh, serving_mesh
from tests.network.namespace_hosts import UDP, Client, again, can_make_namespaces, ip_batch, segment
from tests.network.watching import noticed

__all__ = [
    "test_a_host_without_nftables_publishes_ports_by_iptables",
    "test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one",
    "test_a_saved_firewall_loads_at_boot_once_an_earlier_releases_rules_are_replaced",
    "test_a_udp_flow_reaches_the_hosts_program_after_a_new_daemon_has_released_its_port",
    "test_a_udp_flow_that_began_while_the_hosts_rules_were_missing_is_served",
    "test_syncing_the_same_state_again_changes_nothing",
]


pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


@pytest.fixture(scope="module")
def built() -> Iterator[Mesh]:
    with serving_mesh() as built:
        yield built


async def test_the_namespace_stays_available_for_probes_while_it_is_verified(built: Mesh) -> None:
    port, ingress = built.port(PORT, "red"), built.nodes["one"].ingress
    await built.publish(port)
    seen = set()

    verifying = asyncio.create_task(built.publish(port, verify=True))
    while not verifying.done():
        seen.add(ingress.namespace)
        await asyncio.sleep(0)

    assert (await verifying)["one"] == 0
    assert None not in seen


TABLE = "swarmlet_ingress"
NODE_DAMAGE = [
    f"nft flush table ip {TABLE}",
    f"nft delete table ip {TABLE}",
    f"nft delete element ip {TABLE} anywhere {{ tcp . {PORT} }}",
    "ip link del LINK",
    "ip addr flush dev LINK",
    "ip link set LINK down",
    "ip netns del NAMESPACE",
    "sysctl -qw net.ipv4.ip_forward=0",
    "sysctl -qw net.ipv4.conf.LINK.route_localnet=0",
    "iptables -F SWARMLET-INGRESS",
    "iptables -D FORWARD -j SWARMLET-INGRESS",
]
INNER_DAMAGE = [
    f"nft delete element ip {TABLE} ports {{ tcp . {PORT} }}",
    f"nft delete element ip {TABLE} backends_1 {{ tcp . {PORT} . 0 }}",
    f"nft flush chain ip {TABLE} pass",
    "ip link del host0",
    "ip link del ingress0",
    "ip link set ingress0 address 02:42:00:00:00:99",
    "ip addr flush dev ingress0",
    "ip route del default",
    "sysctl -qw net.ipv4.ip_forward=0",
]


@pytest.mark.parametrize(
    ("damage", "is_inside"),
    [*((each, False) for each in NODE_DAMAGE), *((each, True) for each in INNER_DAMAGE)],
)
async def test_external_damage_is_repaired(built: Mesh, damage: str, is_inside: bool) -> None:
    port = built.port(PORT, "red")
    await built.publish(port)
    names = built.names("one")
    command = damage.replace("LINK", names.link).replace("NAMESPACE", names.namespace.name).split()
    ingress = built.nodes["one"].ingress
    async with noticed([ingress.host_watch, ingress.inner_watch]):
        if is_inside:
            with closing(Namespace(names.namespace)) as inside:
                inside.call(lambda: subprocess.run(command, check=True))
        else:
            built.nodes["one"].host.run(lambda: subprocess.run(command, check=True))

    with capture_logs() as logged:
        repaired = await built.publish(port, verify=True)

    assert repaired["one"] >= 1
    if command[0] in ("ip", "sysctl") and "ingress0" not in command:
        assert "repaired the rules for published ports" in [each["event"] for each in logged]
    assert repaired["two"] == 0
    assert built.client.send_request(built.address_of("one"), PORT)[0] == "red"
    assert Client(built.nodes["one"].host).send_request("127.0.0.1", PORT)[0] == "red"
    assert (await built.publish(port, verify=True))["one"] == 0


@pytest.mark.parametrize(
    "damage",
    [
        "nft delete table ip swarmlet_returns",
        "ip rule del priority 1083",
        "ip route flush table 174194689",
        "sysctl -qw net.ipv4.conf.eth1.rp_filter=1",
    ],
)
async def test_a_damaged_return_path_is_repaired(built: Mesh, damage: str) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=True))
    task = built.tasks["red"]
    task.host.run(lambda: subprocess.run(damage.split(), check=True))

    repaired = built.sync_return_paths(task, verify=True)

    assert repaired >= 1
    for name in NODES:
        assert built.client.send_request(built.address_of(name), PORT) == ("red", built.client.host.address)
    assert built.sync_return_paths(task, verify=True) == 0


async def test_a_new_daemon_moves_udp_flows_off_a_task_that_is_gone(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP))
    with built.client.connect(built.address_of("one"), PORT, UDP) as flow:
        assert again(flow)[0] == "red"
        built.replace_daemon("one")

        await built.publish(built.port(PORT, "green", protocol=pb.PORT_PROTOCOL_UDP))

        assert again(flow)[0] == "green"


async def test_callers_are_refused_without_an_ingress_network_and_served_once_it_is_replaced(
    built: Mesh,
) -> None:
    node = built.nodes["one"]
    port = built.port(PORT, "red")
    await node.ingress.sync(None, {str(port): port})
    with pytest.raises(ConnectionRefusedError):
        built.client.connect(node.host.address, PORT)

    moved = IPv4Interface("10.98.0.9/24")
    await node.ingress.sync(IngressNetwork("another", moved), {str(port): port})

    assert built.client.send_request(node.host.address, PORT) == ("red", str(moved.ip))
    await built.publish(port)
    assert built.client.send_request(node.host.address, PORT) == ("red", str(node.address.ip))


async def test_a_new_address_on_the_ingress_network_gets_a_new_interface(built: Mesh) -> None:
    """An overlay forwards only the MAC address that an interface was made for."""
    node, port = built.nodes["one"], built.port(PORT, "red")
    await built.publish(port)
    built.attached.clear()

    await node.ingress.sync(IngressNetwork(NETWORK_ID, IPv4Interface("10.98.0.9/24")), {str(port): port})

    assert built.attached == [NETWORK_ID]
    assert built.client.send_request(node.host.address, PORT) == ("red", "10.98.0.9")


async def test_a_network_that_cannot_be_attached_is_tried_again(built: Mesh) -> None:
    node = built.nodes["one"]
    port = built.port(PORT, "red")
    await node.ingress.sync(None, {str(port): port})
    built.refusals = 1

    with pytest.raises(BalancerFailed):
        await built.publish(port)
    await built.publish(port)

    assert built.client.send_request(node.host.address, PORT)[0] == "red"


async def test_the_backend_is_chosen_only_if_the_kernel_accepts_its_rules(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await choose_backend("nftables") == (NFTABLES, "")

    monkeypatch.setattr(nftables, "PROTOCOLS", "{ tcp, unheard-of }")

    backend, reason = await choose_backend("nftables")
    assert backend is None
    assert "nftables refused a change" in reason


async def test_removal_leaves_nothing_in_the_kernel() -> None:
    with segment("one") as made:
        host = made.hosts["one"]
        host.run(lambda: FORWARDING.write_text("0"))
        host.run(lambda: subprocess.run(["iptables", "-P", "FORWARD", "DROP"], check=True))
        before = host.run(kernel_state)
        ingress = Ingress(host.namespace.path.name, refuse, host=host.namespace.path)
        names = Names.of(host.namespace.path.name)
        try:
            await ingress.sync(None, {f"{PORT}/tcp": Forward("tcp", PORT)})
            assert host.run(kernel_state) != before
            ingress.close()
            ingress = Ingress(host.namespace.path.name, refuse, host=host.namespace.path)

            await ingress.remove()

            assert host.run(kernel_state) == before
            assert not names.namespace.exists()
            await ingress.remove()
        finally:
            await ingress.remove()
            ingress.close()


async def test_ip_forwarding_stays_enabled_if_another_program_now_needs_it() -> None:
    with segment("one") as made:
        host = made.hosts["one"]
        host.run(lambda: FORWARDING.write_text("0"))
        ingress = Ingress(host.namespace.path.name, refuse, host=host.namespace.path)
        try:
            await ingress.sync(None, {})
            ip_batch(host.namespace.path.name, ["link add docker0 type bridge"])
        finally:
            await ingress.remove()
            ingress.close()

        assert host.run(FORWARDING.read_text).strip() == "1"


async def test_thousands_of_ports_are_stored_as_set_elements_instead_of_rules(built: Mesh) -> None:
    ports = [built.port(number, "red", "green") for number in range(20_000, 23_000)]
    await built.publish(*ports)
    node = built.nodes["one"]
    rules = node.host.run(lambda: rules_in(TABLE))

    await built.publish(*ports[:-1], built.port(22_999, "green"))

    assert built.client.send_request(node.host.address, 20_000)[0] in ("red", "green")
    assert built.client.send_request(node.host.address, 22_999)[0] == "green"
    assert node.host.run(lambda: rules_in(TABLE)) == rules < 20
    assert (await built.publish(*ports, verify=True))["one"] == 0


FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")


def rules_in(table: str) -> int:
    return sum("rule" in each for each in Nft().listed(f"list table ip {table}") or [])


def kernel_state() -> str:
    commands = (["ip", "-o", "addr"], ["ip", "-4", "rule"], ["nft", "list", "tables"])
    shown = [subprocess.check_output(command, text=True) for command in commands]
    filters = subprocess.check_output(["iptables-save", "-t", "filter"], text=True)
    # Until the kernel has seen that nobody else has an address, it is tentative.
    shown[0] = shown[0].replace(" tentative", "")
    return "\n".join([*shown, FORWARDING.read_text(), "SWARMLET" if "SWARMLET" in filters else ""])
