"""Tests of published ports, for both nftables and IPVS."""

import asyncio
import re
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.namespace import HOST_END, INNER_END
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.traffic import Traffic
from tests.network.mesh import NODES, TARGET, Mesh, serving_mesh
from tests.network.namespace_hosts import (
    RESPONSE_TIMEOUT_SECONDS,
    SCTP,
    UDP,
    Client,
    again,
    can_make_namespaces,
    ip_batch,
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

PORT = 8080


@pytest.fixture(scope="module")
def built(backend: PortBackend) -> Iterator[Mesh]:
    with serving_mesh(backend) as built:
        yield built


@pytest.fixture(scope="module")
def container(built: Mesh) -> Client:
    """On node one, in no network of the cluster."""
    return built.add_container("blue", "one")


async def test_a_port_is_reachable_on_every_node_and_the_server_sees_the_entry_nodes_address(
    built: Mesh,
) -> None:
    await built.publish(built.port(PORT, "red"))

    for name in NODES:
        response = built.client.send_request(built.address_of(name), PORT)
        assert response == ("red", str(built.nodes[name].address.ip))


async def test_the_server_sees_the_client_address_if_the_port_preserves_the_source(built: Mesh) -> None:
    await built.publish(
        built.port(PORT, "red", preserves_source=True),
        built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP, preserves_source=True),
    )

    for name in NODES:
        response = ("red", built.client.host.address)
        assert built.client.send_request(built.address_of(name), PORT) == response
        assert built.client.send_request(built.address_of(name), PORT, UDP) == response


async def test_one_port_of_a_client_reaches_the_same_task_through_two_nodes(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=True))

    # Below the ephemeral ports, one of which an earlier connection may still hold.
    with from_port(built, 21_000, "one") as first, from_port(built, 21_000, "two") as second:
        for connection in (first, second, first):
            assert again(connection) == ("red", built.client.host.address)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
@pytest.mark.parametrize("preserves_source", [False, True])
async def test_one_port_of_a_client_reaches_two_ports_with_one_target(
    built: Mesh, protocol: str, preserves_source: bool
) -> None:
    first_port = replace(built.port(PORT, "red", preserves_source=preserves_source), protocol=protocol)
    await built.publish(first_port, replace(first_port, number=PORT + 1))
    seen_address = built.client.host.address if preserves_source else str(built.nodes["one"].address.ip)
    connect = partial(from_port, built, 30_000 + preserves_source, "one", protocol=protocol)

    with connect(to=PORT) as first, connect(to=PORT + 1) as second:
        for connection in (first, second, first, second):
            assert again(connection) == ("red", seen_address)


async def test_one_port_may_preserve_the_source_and_another_not(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=True), built.port(PORT + 1, "red"))

    requested = built.address_of("one")
    assert built.client.send_request(requested, PORT) == ("red", built.client.host.address)
    assert built.client.send_request(requested, PORT + 1) == ("red", str(built.nodes["one"].address.ip))


@pytest.mark.parametrize("preserves_source", [False, True])
async def test_a_node_reaches_ports_by_its_own_addresses_and_by_loopback(
    built: Mesh, preserves_source: bool
) -> None:
    await built.publish(
        *(
            built.port(PORT, "red", protocol=protocol, preserves_source=preserves_source)
            for protocol in (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP)
        )
    )

    for name in NODES:
        itself = Client(built.nodes[name].host)
        for address in (itself.host.address, "127.0.0.1", "172.18.0.1"):
            assert itself.send_request(address, PORT)[0] == "red"
            assert itself.send_request(address, PORT, UDP)[0] == "red"


@pytest.mark.parametrize("preserves_source", [False, True])
async def test_containers_and_the_tasks_themselves_reach_ports(
    built: Mesh, container: Client, preserves_source: bool
) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=preserves_source))

    for client in (container, Client(built.tasks["red"].host)):
        for address in ("172.18.0.1", built.address_of("one"), built.address_of("two")):
            assert client.send_request(address, PORT)[0] == "red"


async def test_a_ports_traffic_is_counted_whichever_task_serves_it(built: Mesh) -> None:
    services = {f"{PORT + 7}/tcp": "web", f"{PORT + 7}/udp": "names"}
    udp = built.port(PORT + 7, "red", protocol=pb.PORT_PROTOCOL_UDP)

    for task in ("red", "green"):
        await built.publish(built.port(PORT + 7, task), udp)
        for _ in range(2):
            assert built.client.send_request(built.address_of("one"), PORT + 7)[0] == task
    # IPVS adds up every two seconds.
    deadline, web = time.monotonic() + RESPONSE_TIMEOUT_SECONDS, Traffic()
    while web.connections < 4 and time.monotonic() < deadline:
        counted = await built.nodes["one"].ingress.traffic(services)
        web, names = counted["web", f"{PORT + 7}/tcp"], counted["names", f"{PORT + 7}/udp"]
        await asyncio.sleep(0.05)

    assert web.connections == 4
    assert min(web.received_packets, web.sent_packets) >= 4 * 3
    assert min(web.received_bytes, web.sent_bytes) >= 4 * 3 * 40
    assert names == Traffic()


async def test_connections_go_to_every_task_in_turn(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", "green"))

    requested = [built.client.send_request(built.address_of("one"), PORT)[0] for _ in range(4)]

    assert sorted(requested) == ["green", "green", "red", "red"]


async def test_udp_is_published(built: Mesh) -> None:
    await built.publish(built.port(PORT, "green", protocol=pb.PORT_PROTOCOL_UDP))

    response = built.client.send_request(built.address_of("one"), PORT, UDP)

    assert response == ("green", str(built.nodes["one"].address.ip))


async def test_sctp_is_published(built: Mesh) -> None:
    try:
        built.segment.serve(built.tasks["green"].host, TARGET, SCTP)
    except OSError as error:
        pytest.skip(f"this kernel has no SCTP: {error}")
    await built.publish(built.port(PORT, "green", protocol=pb.PORT_PROTOCOL_SCTP))

    response = built.client.send_request(built.address_of("one"), PORT, SCTP)

    assert response == ("green", str(built.nodes["one"].address.ip))


async def test_without_a_task_callers_are_refused_at_once(built: Mesh) -> None:
    await built.publish(built.port(PORT), built.port(PORT, protocol=pb.PORT_PROTOCOL_UDP))

    for client, address in (
        (built.client, built.address_of("one")),
        (Client(built.nodes["one"].host), "127.0.0.1"),
    ):
        with pytest.raises(ConnectionRefusedError):
            client.connect(address, PORT)
        with pytest.raises(ConnectionRefusedError), client.connect(address, PORT, UDP) as asking:
            again(asking)


async def test_a_refused_udp_flow_reaches_the_first_task_once_it_starts(built: Mesh) -> None:
    await built.publish(built.port(PORT, protocol=pb.PORT_PROTOCOL_UDP))
    with built.client.connect(built.address_of("one"), PORT, UDP) as flow:
        with pytest.raises(ConnectionRefusedError):
            again(flow)

        await built.publish(built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP))

        assert again(flow)[0] == "red"


async def test_a_flow_of_datagrams_from_before_the_port_was_published_reaches_it(built: Mesh) -> None:
    await built.publish()
    with built.client.connect(built.address_of("one"), PORT, UDP) as flow:
        with pytest.raises(ConnectionRefusedError):
            again(flow)

        await built.publish(built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP))

        assert again(flow)[0] == "red"


async def test_a_flow_of_datagrams_leaves_a_task_that_drains(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", protocol=pb.PORT_PROTOCOL_UDP))
    with built.client.connect(built.address_of("one"), PORT, UDP) as flow:
        assert again(flow)[0] == "red"

        await built.publish(built.port(PORT, "green", protocol=pb.PORT_PROTOCOL_UDP, draining=["red"]))

        assert again(flow)[0] == "green"


@pytest.mark.parametrize("preserves_source", [False, True])
async def test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones(
    built: Mesh, preserves_source: bool
) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=preserves_source))
    with built.client.connect(built.address_of("one"), PORT) as held:
        assert again(held)[0] == "red"

        await built.publish(built.port(PORT, "green", draining=["red"], preserves_source=preserves_source))
        assert {built.client.send_request(built.address_of("one"), PORT)[0] for _ in range(3)} == {"green"}
        assert again(held)[0] == "red"

        await built.publish(built.port(PORT, draining=["red"], preserves_source=preserves_source))
        with pytest.raises(ConnectionRefusedError):
            built.client.connect(built.address_of("one"), PORT)
        assert again(held)[0] == "red"


async def test_a_client_that_reuses_the_port_of_an_unanswered_attempt_reaches_another_task(
    built: Mesh,
) -> None:
    green = built.port(PORT, "green")
    silent = ((built.tasks["green"].address + 100, TARGET),)

    def connect(timeout: float) -> tuple[str, str]:
        with socket.socket() as connection:
            connection.settimeout(timeout)
            connection.bind(("", 20000))
            connection.connect((built.address_of("one"), PORT))
            return again(connection)

    await built.publish(replace(green, targets=silent))
    with pytest.raises(TimeoutError):
        built.client.host.run(lambda: connect(0.1))

    await built.publish(replace(green, draining=silent))

    assert built.client.host.run(lambda: connect(RESPONSE_TIMEOUT_SECONDS))[0] == "green"


@pytest.mark.parametrize("others", [(), ("green",)], ids=["last", "one of two"])
@pytest.mark.parametrize("preserves_source", [False, True])
async def test_connections_to_a_task_that_is_gone_are_reset(
    built: Mesh, others: tuple[str, ...], preserves_source: bool
) -> None:
    await built.publish(built.port(PORT, "red", preserves_source=preserves_source))
    with built.client.connect(built.address_of("one"), PORT) as held:
        again(held)

        await built.publish(built.port(PORT, *others, preserves_source=preserves_source))

        with pytest.raises(ConnectionResetError):
            again(held)


@pytest.mark.parametrize("preserves_source", [False, True])
async def test_an_abandoned_connection_is_reset_even_if_its_task_has_returned(
    built: Mesh, preserves_source: bool
) -> None:
    port = built.port(PORT, "red", preserves_source=preserves_source)
    await built.publish(port)
    with built.client.connect(built.address_of("one"), PORT) as held:
        again(held)

        await built.publish(built.port(PORT, "green", preserves_source=preserves_source))
        await built.publish(port)

        with pytest.raises(ConnectionResetError):
            again(held)


async def test_a_port_bound_to_one_address_is_published_only_there(built: Mesh, container: Client) -> None:
    await built.publish(
        built.port(PORT, "red", host_address=built.address_of("one")),
        built.port(PORT + 1, "red", host_address="127.0.0.1"),
    )

    assert built.client.send_request(built.address_of("one"), PORT)[0] == "red"
    assert Client(built.nodes["one"].host).send_request("127.0.0.1", PORT + 1)[0] == "red"
    for client, address, port in (
        (built.client, built.address_of("two"), PORT),
        (container, "172.18.0.1", PORT),
        (Client(built.nodes["one"].host), "127.0.0.1", PORT),
        (built.client, built.address_of("one"), PORT + 1),
    ):
        with pytest.raises(ConnectionRefusedError):
            client.connect(address, port)


async def test_rules_in_the_docker_user_chain_apply_to_published_ports(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"))
    rule = f"DOCKER-USER -s {built.client.host.address} -p tcp -j REJECT --reject-with tcp-reset".split()
    firewalled = built.nodes["one"].host
    firewalled.run(lambda: subprocess.run([built.iptables, "-I", *rule], check=True))

    try:
        with pytest.raises(ConnectionRefusedError):
            built.client.connect(firewalled.address, PORT)
        assert built.client.send_request(built.address_of("two"), PORT)[0] == "red"
    finally:
        firewalled.run(lambda: subprocess.run([built.iptables, "-D", *rule], check=True))


async def test_a_containers_packet_passes_the_docker_user_chain_once(own_mesh: Mesh) -> None:
    node, container = own_mesh.nodes["one"].host, own_mesh.add_container("blue", "one")
    own_mesh.segment.serve(own_mesh.client.host, PORT)
    await own_mesh.publish()
    counting = [own_mesh.iptables, "-I", "DOCKER-USER", "-p", "tcp", "--syn"]
    node.run(lambda: subprocess.run(counting, check=True))

    container.send_request(own_mesh.client.host.address, PORT)

    saved = node.run(lambda: subprocess.check_output([f"{own_mesh.iptables}-save", "-c"], text=True))
    assert re.findall(r"\[(\d+):\d+\] -A DOCKER-USER -p tcp", saved) == ["1"]


async def test_a_loopback_port_does_not_answer_a_neighbour_that_routes_there(own_mesh: Mesh) -> None:
    node, neighbour = own_mesh.nodes["one"].host, own_mesh.client.host
    await own_mesh.publish(own_mesh.port(PORT, "red", host_address="127.0.0.1"))
    neighbour.run(lambda: Path("/proc/sys/net/ipv4/conf/eth0/route_localnet").write_text("1"))
    commands = ["addr del 127.0.0.1/8 dev lo", f"route add 127.0.0.1/32 via {node.address}"]
    ip_batch(neighbour.namespace.path.name, commands)

    assert Client(node).send_request("127.0.0.1", PORT)[0] == "red"
    with pytest.raises(TimeoutError):
        neighbour.run(lambda: socket.create_connection(("127.0.0.1", PORT), timeout=0.3).close())


async def test_a_loopback_port_is_unreachable_through_the_ingress_link_address(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red", host_address="127.0.0.1"))
    name = built.client.host.namespace.path.name
    around = f"{INNER_END.ip}/32 via {built.address_of('one')}"
    ip_batch(name, [f"route add {around}"])

    try:
        with pytest.raises(ConnectionRefusedError):
            built.client.connect(str(INNER_END.ip), PORT)
    finally:
        ip_batch(name, [f"route del {around}"])


async def test_tasks_cannot_reach_the_host_through_the_ingress_namespace(built: Mesh) -> None:
    await built.publish(built.port(PORT, "green"))
    task = built.tasks["red"].host
    node = built.nodes["one"]
    there = task.namespace.path.name, f"{HOST_END.ip}/32 via {node.address.ip}"
    back = node.host.namespace.path.name, f"{node.address.network} via {INNER_END.ip}"
    for name, route in (there, back):
        ip_batch(name, [f"route add {route}"])

    try:
        assert not Client(task).pings(str(HOST_END.ip))
    finally:
        for name, route in (there, back):
            ip_batch(name, [f"route del {route}"])


async def test_an_unpublished_port_is_released_to_the_host(built: Mesh) -> None:
    await built.publish(built.port(PORT, "red"))
    built.segment.serve(built.nodes["one"].host, PORT)
    assert built.client.send_request(built.address_of("one"), PORT)[0] == "red"

    await built.publish()

    assert built.client.send_request(built.address_of("one"), PORT)[0] == "one"


async def test_large_answers_fit_the_smaller_packets_of_the_ingress_network(built: Mesh) -> None:
    for task in built.tasks.values():
        ip_batch(task.host.namespace.path.name, ["link set eth1 mtu 1400"])
    with closing(Namespace(built.names("one").namespace)) as inside:
        inside.call(lambda: subprocess.run(["ip", "link", "set", "ingress0", "mtu", "1400"], check=True))
    ports = [built.port(PORT, "red", preserves_source=True), built.port(PORT + 1, "red")]

    await built.publish(*ports)

    for port in ports:
        with built.client.connect(built.address_of("one"), port.number) as asking:
            segment = asking.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            assert 1300 <= segment <= 1360


@pytest.fixture
def own_mesh(backend: PortBackend) -> Iterator[Mesh]:
    """For a test that changes the hosts."""
    with serving_mesh(backend) as built:
        yield built


async def test_segments_fit_the_link_to_the_host_on_a_network_with_jumbo_frames(own_mesh: Mesh) -> None:
    built = own_mesh
    await built.publish()
    ip_batch(built.client.host.namespace.path.name, ["link set eth0 mtu 9001"])
    ip_batch(built.tasks["red"].host.namespace.path.name, ["link set eth1 mtu 8951"])
    ip_batch(built.names("one").namespace.name, ["link set ingress0 mtu 8951"])

    await built.publish(built.port(PORT, "red"))

    with built.client.connect(built.address_of("one"), PORT) as asking:
        assert 1400 <= asking.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1460


async def test_a_node_reaches_its_ports_although_its_firewall_rejects_link_local_addresses(
    own_mesh: Mesh,
) -> None:
    built = own_mesh
    host = built.nodes["one"].host
    # As the images of Oracle Cloud do.
    rule = [built.iptables, "-A", "OUTPUT", "-d", "169.254.0.0/16", "-p", "tcp", "-j", "REJECT"]
    host.run(lambda: subprocess.run(rule, check=True))

    await built.publish(built.port(PORT, "red"))

    for address in ("127.0.0.1", host.address):
        assert Client(host).send_request(address, PORT)[0] == "red"


def from_port(built: Mesh, port: int, node: str, *, to: int = PORT, protocol: str = "tcp") -> socket.socket:
    """A connection of the client's from this port of its own."""

    def connect() -> socket.socket:
        connection = socket.socket(type=socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM)
        connection.settimeout(RESPONSE_TIMEOUT_SECONDS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            connection.bind(("", port))
            connection.connect((built.address_of(node), to))
        except BaseException:
            connection.close()
            raise
        return connection

    return built.client.host.run(connect)
