"""Published ports for clients that come over IPv6, beside the kernel's rules: nftables' here, IPVS's in
`tests.ipvs.test_ipv6_ports`. Node one publishes, in this process; `red` listens on both families, `green` on
IPv4 only."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from ipaddress import IPv4Address

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipv6_host_mode import ContainerDialer
from swarmlet.network.ingress.ipv6_ports import IngressDialer
from swarmlet.network.ingress.ipv6_returns import ipv6_of
from swarmlet.network.ingress.ipv6_sockets import SocketNamespace
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.netlink import namespaces
from swarmlet.network.proxy import server, tcp
from swarmlet.network.proxy.backends import Backend
from swarmlet.network.proxy.port_probes import NOBODY
from tests.network.ingress.ipv6_contract import (
    PORT,
    UNPUBLISHED,
    daemon,
    pytestmark,
    shell,
    test_a_host_mode_port_follows_the_swarms_ipv6_setting,
    test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones,
    test_an_ipv6_server_sees_the_client_address_and_an_ipv4_server_the_node_address,
    test_connections_survive_changes_to_a_published_port_numbered_like_their_target_port,
    test_external_and_local_clients_reach_every_task_which_sees_the_nodes_address,
)
from tests.network.mesh import TARGET
from tests.network.namespace_hosts import (
    TCP,
    UDP,
    Client,
    again,
    ip_batch,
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
    return NFTABLES


def test_the_probe_reports_why_a_server_does_not_see_client_addresses(daemon):
    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE)
    assert daemon.probe() == pb.PortProbe(answered=True)

    daemon.publish("red", "green", source=pb.PORT_SOURCE_PRESERVE)
    assert daemon.probe() == pb.PortProbe(answered=True, ipv6_masqueraded="it listens on IPv4 only")

    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE, has_ipv6=False)
    assert "a task has no IPv6" in daemon.probe().ipv6_masqueraded
    assert daemon.ask() == ("red", str(daemon.node.address.ip))


def test_a_port_that_only_ipv6_clients_have_is_probed_at_its_tasks(daemon):
    daemon.publish("green", host_ip="::")
    assert daemon.probe(is_over_ipv4=False) == pb.PortProbe(answered=True)

    daemon.publish(host_ip="::")
    assert daemon.probe(is_over_ipv4=False) == pb.PortProbe(error=NOBODY)
    assert daemon.probe() == pb.PortProbe(answered=True)


def test_transparent_sockets_bind_the_clients_port_only_for_udp_and_if_free(daemon):
    client = ("2001:db8::7", 5060)
    with (
        closing(SocketNamespace(daemon.node.host.namespace.path)) as namespace,
        namespace.transparent_socket(socket.SOCK_DGRAM, client) as first,
        namespace.transparent_socket(socket.SOCK_DGRAM, client) as second,
        namespace.transparent_socket(socket.SOCK_STREAM, client) as stream,
    ):
        assert [each.getsockname()[:2] for each in (first, second, stream)] == [client, *[(client[0], 0)] * 2]


async def test_without_a_namespace_clients_are_refused_or_see_the_node(tmp_path):
    ingress, container = IngressDialer(tmp_path / "gone"), ContainerDialer(str(tmp_path / "gone"), [TARGET])

    with pytest.raises(NotFound):
        await ingress.settle(IPv4Address("10.0.0.2"), frozenset(), verify=False)
    with pytest.raises(ConnectionRefusedError):
        ingress.masquerading(socket.SOCK_STREAM)
    await container.prepare()
    assert (
        container.preserving(socket.SOCK_STREAM, Backend("t", "10.0.0.3", TARGET), ("2001:db8::7", 1)) is None
    )


@pytest.mark.parametrize(
    ("host_ip", "is_on", "reached"),
    [
        ("", True, {"ipv4", "outside", "loopback"}),
        ("", False, {"ipv4"}),
        ("0.0.0.0", True, {"ipv4"}),
        ("::", False, {"outside", "loopback"}),
        ("::1", True, {"loopback"}),
        ("fd00:99::2", False, {"outside"}),
        ("fd00:99::77", True, set()),
    ],
)
def test_a_port_is_published_only_on_the_requested_addresses(daemon, host_ip, is_on, reached):
    daemon.publish("red", host_ip=host_ip, is_on=is_on)
    client, host = daemon.built.client, daemon.node.host
    ways = {
        "ipv4": (client, host.address),
        "outside": (client, host.address6),
        "loopback": (Client(host), "::1"),
    }

    found = set()
    for way, (who, address) in ways.items():
        with suppress(ConnectionRefusedError):
            who.send_request(address, PORT)
            found.add(way)

    assert found == reached
    assert daemon.ports.errors() == []


def test_connections_to_a_task_that_is_gone_are_reset_and_so_are_new_ones(daemon):
    daemon.publish("green")
    green = daemon.built.tasks["green"].host
    with daemon.built.client.connect(daemon.address, PORT) as held:
        again(held)
        shell(green, "nft 'table ip gone { chain in { type filter hook input priority 0; drop; }; }'")
        try:
            daemon.publish()

            with pytest.raises(ConnectionResetError):
                again(held)
        finally:
            shell(green, "nft delete table ip gone")
    with pytest.raises(ConnectionError):
        daemon.ask()


def test_a_daemon_that_stops_refuses_new_clients_and_lets_open_connections_finish(daemon, monkeypatch):
    monkeypatch.setattr(server, "DRAIN_SECONDS", 60)
    daemon.publish("red")
    with ThreadPoolExecutor() as background, daemon.built.client.connect(daemon.address, PORT) as held:
        again(held)

        stopping = background.submit(daemon.run, daemon.ports.close())

        with pytest.raises(ConnectionError):
            while not stopping.done():
                daemon.ask()
        assert again(held)[0] == "red"
        assert not stopping.done()


def test_clients_past_the_limit_are_reset(daemon, monkeypatch):
    daemon.publish("red")
    monkeypatch.setattr(tcp, "IPV6_CLIENTS_MAX", 0)

    with pytest.raises(ConnectionError):
        daemon.ask()


def test_a_port_that_another_program_has_on_ipv6_is_reported(daemon):
    daemon.publish("red", is_on=False)
    with daemon.node.host.run(lambda: socket.create_server(("::", PORT), family=socket.AF_INET6)):
        daemon.publish("red")

        probe = daemon.probe()

    assert not probe.answered
    assert "8080/tcp is taken on IPv6 by another program" in probe.error
    daemon.publish("red", is_on=False)


def test_ipv6_publishing_changes_no_host_setting_and_tolerates_disabled_ipv6(daemon):
    settings = "cd /proc/sys/net/ipv6/conf; cat all/forwarding eth0/forwarding eth0/accept_ra"
    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE)
    assert shell(daemon.node.host, settings).split() == ["0", "0", "1"]

    daemon.publish("red", is_on=False)
    shell(daemon.node.host, "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    try:
        daemon.publish("red", "green", source=pb.PORT_SOURCE_PRESERVE)

        assert daemon.built.client.send_request(daemon.node.host.address, PORT)[0] in ("red", "green")
        assert (daemon.ports.errors(), daemon.probe()) == ([], pb.PortProbe(answered=True))
    finally:
        shell(daemon.node.host, "echo 0 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
        ip_batch(daemon.node.host.namespace.path.name, [f"addr add {daemon.address}/64 dev eth0 nodad"])


def test_a_task_with_ipv6_exposes_no_other_port_and_gets_no_outbound_route(daemon):
    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE)
    red = daemon.built.tasks["red"]
    daemon.built.segment.serve(red.host, UNPUBLISHED, TCP, socket.AF_INET6)
    with closing(namespaces.Namespace(daemon.built.names("one").namespace)) as inside:
        with inside.call(lambda: socket.socket(socket.AF_INET6)) as attempt, pytest.raises(TimeoutError):
            attempt.settimeout(0.3)
            attempt.connect((str(ipv6_of(red.address)), UNPUBLISHED))

    with pytest.raises(OSError, match="unreachable"):
        Client(red.host).connect(daemon.built.client.host.address6, PORT)
    with pytest.raises(PermissionError):
        Client(red.host).send_request(str(ipv6_of(daemon.node.address.ip)), PORT, UDP)


@pytest.mark.parametrize(
    "damage",
    [
        "nft flush table ip6 swarmlet_returns",
        "ip -6 rule del priority 32800",
        "ip -6 route flush table 83",
        "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
    ],
)
def test_external_changes_to_a_tasks_ipv6_configuration_are_repaired(daemon, damage):
    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE)
    assert daemon.give_ipv6("red", verify=True) == 0
    shell(daemon.built.tasks["red"].host, damage)

    assert daemon.give_ipv6("red", verify=True) > 0

    assert {daemon.ask(each) for each in (TCP, UDP)} == {("red", daemon.built.client.host.address6)}


def test_datagrams_are_answered_by_a_task_that_has_an_ipv6_default_route_of_its_own(daemon):
    daemon.publish("red", source=pb.PORT_SOURCE_PRESERVE)
    red = daemon.built.tasks["red"].host
    shell(red, "echo 0 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6")
    route = "default via fd00:18::1"
    ip_batch(red.namespace.path.name, ["addr add fd00:18::2/64 dev eth0 nodad", f"route add {route}"])
    try:
        daemon.give_ipv6("red", verify=True)

        assert {daemon.ask(each) for each in (TCP, UDP)} == {("red", daemon.built.client.host.address6)}
    finally:
        shell(red, "echo 1 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6")
        daemon.give_ipv6("red", verify=True)
