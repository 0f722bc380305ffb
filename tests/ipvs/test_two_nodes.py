"""Two nodes joined by VXLAN, all balanced by IPVS: service addresses in containers, ports on the nodes.

The ingress network is the same overlay here, so that one of them is enough.
"""

import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface

import pytest
import pytest_asyncio

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.network.balancer.ipvs import IpvsBalancer
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.ingress.ipvs import IPVS
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.policy_routing import ReturnPaths
from swarmlet.network.ingress.routing_mesh import Ingress, IngressNetwork
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.virtual_services import VirtualService
from tests.network.namespace_hosts import TCP, UDP, Client, Host, again, ip_batch
from tests.network.overlaying import NETWORK, Cluster, Container, Node, cluster

pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]

HERE, THERE = Container("one", 5), Container("two", 6)
PLACES = {"one": Container("one", 201), "two": Container("two", 202)}
"""Of the nodes' ingress."""
VIP, PORT, TARGET = "10.0.1.2", 8080, 80


@dataclass
class TwoNodes:
    made: Cluster
    ingress: dict[str, Ingress]
    balancer: IpvsBalancer
    outside: Client = field(init=False)

    def __post_init__(self) -> None:
        self.outside = Client(self.made.segment.hosts["outside"])

    @property
    def here(self) -> Host:
        return self.made.nodes["one"].containers[HERE.address]

    def address_of(self, node: str) -> str:
        return self.made.segment.hosts[node].address

    def serve(self, *active: Container, draining: Sequence[Container] = ()) -> None:
        """Has the virtual IP lead to these containers."""
        service = VirtualService(
            IPv4Address(VIP),
            IPv4Address(HERE.address),
            tuple(IPv4Address(each.address) for each in active),
            tuple(IPv4Address(each.address) for each in draining),
        )
        self.here.run(lambda: self.balancer.sync([service]))

    async def publish(
        self,
        *active: Container,
        draining: Sequence[Container] = (),
        protocol: pb.PortProtocol.ValueType = pb.PORT_PROTOCOL_TCP,
        preserves_source: bool = False,
    ) -> None:
        """Has the published port of both nodes lead to these containers."""
        port = Forward(
            word_of(pb.PortProtocol, protocol),
            PORT,
            targets=tuple((IPv4Address(each.address), TARGET) for each in active),
            draining=tuple((IPv4Address(each.address), TARGET) for each in draining),
            preserves_source=preserves_source,
        )
        for name, ingress in self.ingress.items():
            network = IngressNetwork(NETWORK, IPv4Interface(f"{PLACES[name].address}/24"))
            await ingress.sync(network, {str(port): port})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def two() -> AsyncIterator[TwoNodes]:
    async with cluster(HERE, THERE, *PLACES.values(), nodes=("one", "two", "outside")) as made:
        ingress = {}
        for name in PLACES:
            await made.sync(name)
            ingress[name] = _ingress(made.nodes[name])
        for each in (HERE, THERE):
            container = await made.nodes[each.node].start(each)
            ip_batch(container.namespace.path.name, ["link set lo up"])
            for protocol in (TCP, UDP):
                made.segment.serve(container, TARGET, protocol)
        try:
            here = made.nodes["one"].containers[HERE.address]
            yield TwoNodes(made, ingress, here.run(IpvsBalancer))
        finally:
            for daemon in ingress.values():
                await daemon.remove()
                daemon.close()


def _ingress(node: Node) -> Ingress:
    return Ingress(node.owner, node.overlays.attach, backend=IPVS, host=node.host.namespace.path)


@pytest.mark.parametrize("protocol", [TCP, UDP])
async def test_a_service_address_leads_to_containers_of_both_nodes(two: TwoNodes, protocol: int) -> None:
    two.serve(HERE, THERE)

    responses = [Client(two.here).send_request(VIP, TARGET, protocol) for _ in range(4)]

    assert sorted(responses) == sorted([(each.address, HERE.address) for each in (HERE, THERE)] * 2)
    assert Client(two.here).pings(VIP)


async def test_a_container_on_another_node_is_drained_and_removed(two: TwoNodes) -> None:
    two.serve(THERE)
    with Client(two.here).connect(VIP, TARGET) as held:
        again(held)

        two.serve(HERE, draining=[THERE])

        assert {Client(two.here).send_request(VIP, TARGET)[0] for _ in range(3)} == {HERE.address}
        assert again(held)[0] == THERE.address
    two.serve()
    with pytest.raises(ConnectionRefusedError):
        Client(two.here).connect(VIP, TARGET)


@pytest.mark.parametrize(
    ("kind", "protocol"), [(pb.PORT_PROTOCOL_TCP, TCP), (pb.PORT_PROTOCOL_UDP, UDP)], ids=["tcp", "udp"]
)
async def test_a_port_of_one_node_is_answered_by_a_container_of_the_other(
    two: TwoNodes, kind: pb.PortProtocol.ValueType, protocol: int
) -> None:
    await two.publish(THERE, protocol=kind)

    for node, place in PLACES.items():
        response = (THERE.address, place.address)
        assert two.outside.send_request(two.address_of(node), PORT, protocol) == response
        assert Client(two.made.segment.hosts[node]).send_request("127.0.0.1", PORT, protocol) == response


async def test_a_draining_port_keeps_open_connections_and_refuses_new_ones(two: TwoNodes) -> None:
    await two.publish(THERE)
    with two.outside.connect(two.address_of("one"), PORT) as held:
        again(held)

        await two.publish(draining=[THERE])

        with pytest.raises(ConnectionRefusedError):
            two.outside.connect(two.address_of("one"), PORT)
        assert again(held)[0] == THERE.address
    await two.publish()
    with pytest.raises(ConnectionRefusedError):
        two.outside.connect(two.address_of("one"), PORT)


async def test_the_server_on_the_other_node_sees_the_client_address_if_the_port_preserves_it(
    two: TwoNodes,
) -> None:
    there = two.made.nodes["two"].containers[THERE.address]
    nodes = [IPv4Address(place.address) for place in PLACES.values()]
    paths = there.run(lambda: ReturnPaths(IPv4Address(THERE.address)))
    there.run(lambda: paths.sync(nodes))

    await two.publish(THERE, preserves_source=True)

    for node in PLACES:
        response = (THERE.address, two.outside.host.address)
        assert two.outside.send_request(two.address_of(node), PORT) == response


@pytest.mark.skipif(shutil.which("ipvsadm") is None, reason="ipvsadm is not installed")
async def test_ipvsadm_shows_service_addresses_and_ports(two: TwoNodes) -> None:
    two.serve(HERE, draining=[THERE])
    await two.publish(HERE, THERE)

    service = two.here.run(shown)
    with closing(Namespace(Names.of(two.made.nodes["one"].owner).namespace)) as inside:
        port = inside.call(shown)

    assert service == [
        f"FWM {int(IPv4Address(VIP))} rr",
        f"-> {HERE.address}:0 Masq 1",
        f"-> {THERE.address}:0 Masq 0",
    ]
    assert port == [
        "TCP 169.254.74.2:8080 rr",
        f"-> {HERE.address}:80 Masq 1",
        f"-> {THERE.address}:80 Masq 1",
    ]


def shown() -> list[str]:
    """What `ipvsadm -Ln` says below its heading, less the numbers of connections."""
    text = subprocess.check_output(["ipvsadm", "-Ln"], text=True)
    return [" ".join(line.split()[:4]) for line in text.splitlines()[3:]]
