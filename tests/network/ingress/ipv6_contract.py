"""Tests of ports published over IPv6, for both nftables and IPVS."""

import asyncio
import socket
import subprocess
import threading
from collections.abc import Coroutine, Iterator
from contextlib import closing
from ipaddress import IPv4Interface

import pytest
import uvloop

from swarmlet.api import pb
from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipv6_host_mode import ContainerDialer
from swarmlet.network.ingress.ipv6_ports import Ipv6Ports
from swarmlet.network.ingress.ipv6_returns import Ipv6ReturnPaths
from swarmlet.network.ingress.isolation import TargetPort, ingress_filter
from swarmlet.network.ingress.routing_mesh import IngressNetwork, ingress_ports
from swarmlet.network.netlink import namespaces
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
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
    pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6"),
]

PORT, UNPUBLISHED = 8080, 9000
TARGETS = [TargetPort("tcp", TARGET), TargetPort("udp", TARGET)]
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

    def run[T](self, work: Coroutine[object, object, T]) -> T:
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
def daemon(backend: PortBackend) -> Iterator[Daemon]:
    with mesh(backend) as built, closing(Daemon(built)) as daemon:
        for last, (name, family) in enumerate((("red", socket.AF_INET6), ("green", socket.AF_INET)), 11):
            task = built.add_task(name, "two", last)
            # As an engine leaves it.
            shell(task.host, "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
            own = IPv4Interface(f"{task.address}/24")
            task.host.run(lambda own=own: ingress_filter().write(own, TARGETS))
            built.sync_return_paths(task)
            daemon.give_ipv6(name)
            for protocol in (TCP, UDP):
                built.segment.serve(task.host, TARGET, protocol, family)
        yield daemon


@both_protocols
def test_external_and_local_clients_reach_every_task_which_sees_the_nodes_address(daemon, protocol):
    daemon.publish("red", "green")
    node = str(daemon.node.address.ip)

    assert {daemon.ask(protocol) for _ in range(4)} == {("red", node), ("green", node)}
    for address in ("::1", daemon.address):
        assert Client(daemon.node.host).send_request(address, PORT, protocol)[0] in ("red", "green")


@both_protocols
def test_an_ipv6_server_sees_the_client_address_and_an_ipv4_server_the_node_address(daemon, protocol):
    daemon.publish("red", "green", source=pb.PORT_SOURCE_PRESERVE)
    client, node = daemon.built.client.host.address6, str(daemon.node.address.ip)

    assert {daemon.ask(protocol) for _ in range(20)} == {("red", client), ("green", node)}
    assert Client(daemon.node.host).send_request("::1", PORT, protocol)[1].endswith(node)


@pytest.mark.parametrize("source", [pb.PORT_SOURCE_MASQUERADE, pb.PORT_SOURCE_PRESERVE])
def test_a_task_that_drains_keeps_its_connections_and_gets_no_new_ones(daemon, source):
    daemon.publish("red", source=source)
    client = daemon.built.client
    with client.connect(daemon.address, PORT) as held, client.connect(daemon.address, PORT, UDP) as flow:
        assert again(held)[0] == again(flow)[0] == "red"

        daemon.publish("green", draining=["red"], source=source)

        assert {daemon.ask()[0] for _ in range(3)} == {"green"}
        assert (again(held)[0], again(flow)[0]) == ("red", "green")


def test_connections_survive_changes_to_a_published_port_numbered_like_their_target_port(daemon):
    daemon.publish("red")
    inside = f"nsenter --net={daemon.built.names('one').namespace} "
    network = IngressNetwork(NETWORK_ID, daemon.node.address)
    with daemon.built.client.connect(daemon.address, PORT) as held:
        again(held)

        other = daemon.built.port(TARGET, "green")
        daemon.run(daemon.node.ingress.sync(network, {str(other): other}))

        assert int(shell(daemon.node.host, inside + "cat /proc/sys/net/netfilter/nf_conntrack_count"))
        assert again(held)[0] == "red"


@pytest.mark.parametrize("family", [socket.AF_INET6, socket.AF_INET])
def test_a_host_mode_port_follows_the_swarms_ipv6_setting(daemon, family):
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
