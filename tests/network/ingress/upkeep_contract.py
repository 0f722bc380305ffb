"""Tests of reapplying and taking over published ports, for both nftables and IPVS."""

import subprocess
from ipaddress import IPv4Network
from socket import IPPROTO_TCP, SOCK_DGRAM, create_connection, socket
from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.ingress import host_rules
from swarmlet.network.ingress.ipvs import CHAIN
from swarmlet.network.ingress.namespace import INNER_END
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink.ipset import PORTS, IpSet, Port
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.mesh import Mesh
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, UDP, Client, again, ip_batch, segment

PORT = 8080


async def test_syncing_the_same_state_again_changes_nothing(built: Mesh) -> None:
    ports = [
        built.port(PORT, "red", "green", preserves_source=True),
        built.port(PORT, protocol=pb.PORT_PROTOCOL_UDP, host_address="127.0.0.1"),
        built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_SCTP),
    ]
    await built.publish(*ports)

    for verify in (False, True):
        assert set((await built.publish(*ports, verify=verify)).values()) == {0}
        assert built.sync_return_paths(built.tasks["red"], verify=verify) == 0


async def test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"), built.port(PORT + 1, "red"))
    with built.client.connect(built.address_of("one"), PORT) as held:
        assert again(held)[0] == "red"
        built.attached.clear()
        built.replace_daemon("one")

        repaired = await built.publish(built.port(PORT, "green", draining=["red"]))

        assert again(held)[0] == "red"
    assert built.client.send_request(built.address_of("one"), PORT)[0] == "green"
    assert built.attached == []
    assert repaired["one"] == 0
    with pytest.raises(ConnectionRefusedError):
        built.client.connect(built.address_of("one"), PORT + 1)


async def test_a_saved_firewall_loads_at_boot_once_an_earlier_releases_rules_are_replaced(
    built: Mesh,
) -> None:
    def write_earlier_rules() -> None:
        IpSet(CHAIN, PORTS).make()
        IpSet(CHAIN, PORTS).change([], {Port(IPv4Network("0.0.0.0/1"), IPPROTO_TCP, PORT): 0})
        published = f"-m set --match-set {CHAIN} dst,dst"
        Iptables(CHAIN).write(
            {"nat PREROUTING": Rules(published, [f"-j DNAT --to-destination {INNER_END.ip}"])}
        )

    node = built.nodes["one"].host
    built.replace_daemon("one")
    node.run(write_earlier_rules)

    await built.publish(built.port(PORT, "red"))

    assert built.client.send_request(node.address, PORT)[0] == "red"
    assert node.run(IpSet(CHAIN, PORTS).present) is None
    assert_saved_firewall_loads(built)


async def test_a_host_without_nftables_publishes_ports_by_iptables(
    built: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, client = built.nodes["one"].host, built.client.host.namespace.path.name
    await built.nodes["one"].ingress.remove()
    with monkeypatch.context() as patched:
        patched.setattr(host_rules.RuleTable, "write", Mock(side_effect=FailedPrecondition("no nftables")))
        rules = host_rules.HostRules(built.names("one").link)
        node.run(lambda: rules.write({}))
    monkeypatch.setattr(built.nodes["one"].ingress, "_host_rules", rules)
    ports = built.port(PORT, "red"), built.port(PORT + 1, "red", host_address="127.0.0.1")

    await built.publish(*ports)

    assert not node.run(lambda: Nft().has_table("ip swarmlet_ingress"))
    assert built.client.send_request(node.address, PORT)[0] == "red"
    assert Client(node).send_request("127.0.0.1", PORT + 1)[0] == "red"
    with pytest.raises(ConnectionRefusedError):
        built.client.connect(node.address, PORT + 1)
    ip_batch(client, [f"route add {INNER_END.ip} via {node.address}"])
    with pytest.raises(TimeoutError):
        built.client.host.run(lambda: create_connection((str(INNER_END.ip), PORT + 1), timeout=0.3).close())
    ip_batch(client, [f"route del {INNER_END.ip}"])
    assert (await built.publish(*ports, verify=True))["one"] == 0
    assert_saved_firewall_loads(built)
    await built.nodes["one"].ingress.remove()
    assert not node.run(Iptables(CHAIN).read)


async def test_a_udp_flow_that_began_while_the_hosts_rules_were_missing_is_served(built: Mesh) -> None:
    port, node = built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP), built.nodes["one"].host
    await built.publish(port)
    node.run(lambda: Nft().run("delete table ip swarmlet_ingress"))
    with built.client.connect(node.address, PORT, UDP) as flow:
        with pytest.raises((ConnectionRefusedError, TimeoutError)):
            again(flow)

        await built.publish(port, verify=True)

        assert again(flow)[0] == "red"


@pytest.mark.parametrize("node_leaves", [False, True])
async def test_a_udp_flow_reaches_the_hosts_program_after_a_new_daemon_has_released_its_port(
    built: Mesh, node_leaves: bool
) -> None:
    node = built.nodes["one"]
    await built.publish(built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP))
    with built.client.connect(node.host.address, PORT, UDP) as flow:
        assert again(flow)[0] == "red"
        built.replace_daemon("one")

        await (node.ingress.remove() if node_leaves else built.publish())

        with node.host.run(lambda: socket(type=SOCK_DGRAM)) as program:
            program.settimeout(RESPONSE_TIMEOUT_SECONDS)
            program.bind((node.host.address, PORT))
            flow.send(b"hello")
            assert program.recv(100) == b"hello"


def assert_saved_firewall_loads(built: Mesh) -> None:
    saved = built.nodes["one"].host.run(lambda: subprocess.check_output([f"{built.iptables}-save"]))
    with segment("rebooted") as made:
        restore = [f"{built.iptables}-restore"]
        made.hosts["rebooted"].run(lambda: subprocess.run(restore, input=saved, check=True))


async def refuse(network_id: str, mac: str) -> str:
    raise BalancerFailed(f"no network {network_id}")
