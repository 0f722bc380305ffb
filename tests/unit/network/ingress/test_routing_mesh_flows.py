"""Which UDP flows are deleted when published ports change, on the host and in the ingress namespace."""

from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from swarmlet.network.ingress import routing_mesh
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.ingress.routing_mesh import Ingress, IngressNetwork
from tests.unit.network.conntrack import Conntrack, Flow

HOST, PLACE, RESOLVER = "127.0.0.1", "169.254.74.2", "198.51.100.53"
TASK, OTHER = (IPv4Address("10.255.0.6"), 53), (IPv4Address("10.255.0.7"), 53)
NETWORK = IngressNetwork("ingress", IPv4Interface("10.255.0.2/16"))


class Node:
    """An ingress whose rules nobody looks at."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.host, self.inside = Conntrack(), Conntrack()
        place = MagicMock()
        for name in ("hold", "settle", "settle_network"):
            getattr(place, name).return_value = 0
        node = self

        class Namespace:
            def __init__(self, path: Path) -> None:
                self._conntrack = node.inside if path.name.endswith("-ingress") else node.host

            async def run[T](self, work: Callable[[], T]) -> T:
                self._conntrack.install(monkeypatch, directory)
                return work()

        monkeypatch.setattr(routing_mesh, "Namespace", Namespace)
        monkeypatch.setattr(routing_mesh, "HostSide", lambda *_: place)
        monkeypatch.setattr(routing_mesh, "NamespaceSide", lambda *_: place)
        backend = MagicMock()
        backend.inside.return_value.write.return_value = place.write.return_value = 0
        monkeypatch.setattr(routing_mesh, "HostRules", lambda *_: place)
        self._ingress = Ingress("node", MagicMock(), backend=backend)

    async def publish(self, *ports: Forward) -> None:
        await self._ingress.sync(NETWORK, {str(port): port for port in ports})


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Node:
    monkeypatch.setattr(routing_mesh, "BACKENDS", ())
    return Node(monkeypatch, tmp_path)


def a_port(
    *targets: tuple[IPv4Address, int], host_address: str = "", preserves_source: bool = False
) -> Forward:
    address = IPv4Address(host_address) if host_address else None
    return Forward("udp", 53, targets, host_address=address, preserves_source=preserves_source)


async def test_outbound_dns_flows_survive_publishing_and_unpublishing_port_53(node: Node) -> None:
    query, published = Flow(RESOLVER, RESOLVER), Flow(HOST, PLACE, client_port=40001)
    before = Flow(HOST, HOST, client_port=40002)
    node.host.flows = {query, published, before}

    await node.publish(a_port(TASK))

    assert node.host.flows == {query, published}

    await node.publish()

    assert node.host.flows == {query}


async def test_flows_are_deleted_when_their_port_moves_to_another_host_address(node: Node) -> None:
    await node.publish(a_port(TASK))
    node.host.flows = {Flow(HOST, PLACE)}

    await node.publish(a_port(TASK, host_address="127.0.0.2"))

    assert node.host.flows == set()


async def test_flows_to_a_task_are_kept_until_its_target_port_or_the_source_mode_changes(node: Node) -> None:
    flow = Flow(PLACE, str(TASK[0]))
    await node.publish(a_port(TASK))
    node.inside.flows = {flow}

    await node.publish(a_port(TASK, OTHER))
    assert node.inside.flows == {flow}

    await node.publish(a_port(TASK, OTHER, preserves_source=True))
    assert node.inside.flows == set()

    node.inside.flows = {flow}
    await node.publish(a_port((TASK[0], 54), preserves_source=True))
    assert node.inside.flows == set()
