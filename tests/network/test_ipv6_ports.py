"""Published ports for clients that come over IPv6, beside the kernel's rules: nftables' here, IPVS's in
`tests.ipvs.test_ipv6_ports`. Node one publishes, in this process; `red` listens on both families, `green` on
IPv4 only."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv4Interface
from typing import TypeVar

import pytest
import uvloop

from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipv6_host_mode import ContainerDialer
from swarmlet.network.ingress.ipv6_ports import IngressDialer, Ipv6Ports
from swarmlet.network.ingress.ipv6_returns import Ipv6ReturnPaths, ipv6_of
from swarmlet.network.ingress.ipv6_sockets import SocketNamespace
from swarmlet.network.ingress.isolation import TargetPort, ingress_filter
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.routing_mesh import IngressNetwork, ingress_ports
from swarmlet.network.netlink import namespaces
from swarmlet.network.proxy import server, tcp
from swarmlet.network.proxy.backends import Backend
from swarmlet.network.proxy.port_probes import NOBODY
from swarmlet.network.proxy.task_ports import TaskPorts
from swarmlet.network.table import EndpointTable
from tests.network.mesh import NETWORK_ID, TARGET, Mesh, mesh
from tests.network.namespace_hosts import (
    TCP,
    UDP,
    Client,
    Host,
    again,
    can_make_namespaces,
    has_ipv6,
    ip_batch,
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
    pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6"),
]

PORT, UNPUBLISHED = 8080, 9000
TARGETS = [TargetPort("tcp", TARGET), TargetPort("udp", TARGET)]
T = TypeVar("T")
both_protocols = pytest.mark.parametrize("protocol", [TCP, UDP], ids=["tcp", "udp"])


class Daemon:
    """An event loop on node one."""

    def __init__(self, built: Mesh) -> None:
        self.built = built
        self.node = built.nodes["one"]
        self.address = self.node.host.address6
        self.ports = Ipv6Ports(built.names("one").namespace)
        self.paths: dict[str, Ipv6ReturnPaths] = {}
        # As in the daemon. asyncio's own loop leaks a client that it accepts just before the listener closes.
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        namespaces.enter(self.node.host.namespace.path)
        self._loop.run_forever()

    def run(self, work: Coroutine[object, object, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def close(self) -> None:
        self.run(self.ports.close())
        self.run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def publish(self, *active, draining=(), is_on=True, has_ipv6=True, **settings) -> None:
        """PORT, over TCP and UDP."""
        ports = [
            pb.PortConfig(protocol=each, published_port=PORT, target_port=TARGET, **settings)
            for each in (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP)
        ]
        service = pb.ServiceEndpoints(service_id="web", ports=ports)
        for name in (*active, *draining):
            state = pb.ENDPOINT_STATE_ACTIVE if name in active else pb.ENDPOINT_STATE_DRAINING
            endpoint = service.endpoints.add(task_id=name, node_id="two", state=state)
            endpoint.networks.add(network_id=NETWORK_ID, addresses=[f"{self.built.tasks[name].address}/24"])
        table = EndpointTable(
            [service],
            {NETWORK_ID: pb.Network(id=NETWORK_ID, spec=pb.NetworkSpec(ingress=True))},
            {"two": pb.NodeAddress(ingress_ipv6=has_ipv6)},
            publish_ipv6=is_on,
        )
        network = IngressNetwork(NETWORK_ID, self.node.address)
        self.run(self.node.ingress.sync(network, ingress_ports([service], NETWORK_ID)))
        self.run(self.ports.sync(table, network, verify=False))

    def give_ipv6(self, name: str, *, verify: bool = False) -> int:
        task = self.built.tasks[name]
        if name not in self.paths:
            self.paths[name] = task.host.run(lambda: Ipv6ReturnPaths(task.address))
        nodes = [node.address.ip for node in self.built.nodes.values()]
        return task.host.run(lambda: self.paths[name].sync(nodes, TARGETS, verify=verify))

    def ask(self, protocol: int = TCP) -> tuple[str, str]:
        name, seen = self.built.client.send_request(self.address, PORT, protocol)
        return name, seen.removeprefix("::ffff:")

    def probe(self, *, is_over_ipv4: bool = True) -> pb.PortProbe:
        probe = pb.PortProbe(answered=is_over_ipv4, is_elsewhere=not is_over_ipv4)
        self.run(self.ports.probe(pb.PortConfig(published_port=PORT), probe))
        return probe


def shell(host: Host, command: str) -> str:
    return host.run(lambda: subprocess.check_output(["sh", "-ec", command], text=True))


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return NFTABLES


@pytest.fixture(scope="module")
def daemon(backend: PortBackend) -> Iterator[Daemon]:
    with mesh(backend) as built, closing(Daemon(built)) as daemon:
        for last, (name, family) in enumerate((("red", socket.AF_INET6), ("green", socket.AF_INET)), 11):
            task = built.add_task(name, "two", last)
            # As an engine leaves it.
            shell(task.host, "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
            own = IPv4Interface(f"{task.address}/24")
            task.host.run(lambda own=own: ingress_filter().write(own, TARGETS))
            built.give_way_back(task)
            daemon.give_ipv6(name)
            for protocol in (TCP, UDP):
                built.segment.serve(task.host, TARGET, protocol, family)
        yield daemon


@both_protocols
def test_clients_outside_and_on_the_host_reach_every_task_which_sees_the_node(daemon, protocol):
    daemon.publish("red", "green")
    node = str(daemon.node.address.ip)

    assert {daemon.ask(protocol) for _ in range(4)} == {("red", node), ("green", node)}
    for address in ("::1", daemon.address):
        assert Client(daemon.node.host).send_request(address, PORT, protocol)[0] in ("red", "green")


@both_protocols
def test_a_server_on_ipv6_sees_the_client_and_one_on_ipv4_the_node(daemon, protocol):
    daemon.publish("red", "green", source=pb.PORT_SOURCE_PRESERVE)
    client, node = daemon.built.client.host.address6, str(daemon.node.address.ip)

    assert {daemon.ask(protocol) for _ in range(20)} == {("red", client), ("green", node)}
    assert Client(daemon.node.host).send_request("::1", PORT, protocol)[1].endswith(node)


def test_the_probe_says_why_a_server_does_not_see_its_clients(daemon):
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


def test_a_datagram_keeps_its_clients_port_unless_that_is_taken_and_a_connection_takes_none_early(daemon):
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
def test_a_port_is_published_where_it_is_asked_for_and_nowhere_else(daemon, host_ip, is_on, reached):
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


@pytest.mark.parametrize("source", [pb.PORT_SOURCE_MASQUERADE, pb.PORT_SOURCE_PRESERVE])
def test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones(daemon, source):
    daemon.publish("red", source=source)
    client = daemon.built.client
    with client.connect(daemon.address, PORT) as held, client.connect(daemon.address, PORT, UDP) as flow:
        assert again(held)[0] == again(flow)[0] == "red"

        daemon.publish("green", draining=["red"], source=source)

        assert {daemon.ask()[0] for _ in range(3)} == {"green"}
        assert (again(held)[0], again(flow)[0]) == ("red", "green")


def test_connections_survive_a_change_of_the_port_that_has_their_targets_number(daemon):
    daemon.publish("red")
    inside = f"nsenter --net={daemon.built.names('one').namespace} "
    network = IngressNetwork(NETWORK_ID, daemon.node.address)
    with daemon.built.client.connect(daemon.address, PORT) as held:
        again(held)

        other = daemon.built.port(TARGET, "green")
        daemon.run(daemon.node.ingress.sync(network, {str(other): other}))

        assert int(shell(daemon.node.host, inside + "cat /proc/sys/net/netfilter/nf_conntrack_count"))
        assert again(held)[0] == "red"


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


def test_the_host_stays_as_it_is_and_works_with_ipv6_disabled(daemon):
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


def test_a_task_with_ipv6_opens_no_other_port_and_gets_no_way_out(daemon):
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
def test_what_another_program_broke_in_a_task_is_repaired(daemon, damage):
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


@pytest.mark.parametrize("family", [socket.AF_INET6, socket.AF_INET])
def test_a_port_in_host_mode_follows_the_swarms_setting(daemon, family):
    container = daemon.built.add_container(f"plain{family.value}", "one").host
    shell(container, "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    ports, client = TaskPorts("0.0.0.0", daemon.node.host.address), daemon.built.client
    ports.dialer_of = ContainerDialer
    addresses = []
    for protocol, word in ((TCP, pb.PORT_PROTOCOL_TCP), (UDP, pb.PORT_PROTOCOL_UDP)):
        daemon.built.segment.serve(container, TARGET, protocol, family)
        addresses.append(
            pb.EndpointAddress(
                address=container.address,
                port=TARGET,
                host_ports=[pb.PortConfig(protocol=word, published_port=UNPUBLISHED)],
                is_ipv6_only=True,
                sandbox=str(container.namespace.path),
            )
        )

    async def withdraw() -> None:
        ports.withdraw("task")

    daemon.run(ports.expose("task", addresses))
    try:
        with pytest.raises(ConnectionRefusedError):
            client.connect(daemon.address, UNPUBLISHED)
        daemon.run(ports.publish_ipv6(True))

        seen = client.host.address6 if family == socket.AF_INET6 else "172.18.0.1"
        assert client.send_request(daemon.address, UNPUBLISHED) == (container.name, seen)
        assert client.send_request(daemon.address, UNPUBLISHED, UDP)[0] == container.name
        with pytest.raises(OSError, match="unreachable"):
            Client(container).connect(client.host.address6, TARGET)
    finally:
        daemon.run(withdraw())
    with pytest.raises(ConnectionRefusedError):
        client.connect(daemon.address, UNPUBLISHED)
