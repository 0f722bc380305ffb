"""The TCP probes between two nodes' ingress namespaces, with real packets."""

from functools import partial

import pytest

from swarmlet.api import pb
from swarmlet.network import tcp_probes
from swarmlet.network.diagnostics import probes
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.path_probes import Source
from swarmlet.network.table import EndpointTable
from swarmlet.network.tcp_probes import FAILURES_MIN, TcpProbes
from tests.network.mesh import serving_mesh
from tests.network.namespace_hosts import can_make_namespaces

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


@pytest.fixture
def mesh(monkeypatch):
    monkeypatch.setattr(probes, "CONNECT_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(tcp_probes, "WAITS_SECONDS", (0.05,) * 3)
    with serving_mesh(NFTABLES) as made:
        yield made


async def drop(mesh, packets):
    """Makes the second node drop these packets, and no others."""
    chain = f"chain bad {{ type filter hook prerouting priority -300; {packets} drop; }}"
    script = f"add table ip fault\nflush table ip fault\ntable ip fault {{ {chain}; }}"
    await mesh.nodes["two"].ingress.namespace.run(lambda: Nft().run(script))


async def failing_after(mesh, prober, rounds):
    nodes = {
        name: pb.NodeAddress(node_id=name, ingress_address=str(node.address))
        for name, node in mesh.nodes.items()
    }
    own = mesh.nodes["one"]
    for _ in range(rounds):
        await prober.probe(EndpointTable(nodes=nodes), Source(own.ingress.namespace.run, own.address.ip))
    return prober.failing


async def test_a_node_that_keeps_answering_only_pings_is_reported_until_tcp_passes(mesh):
    await mesh.publish()
    after = partial(failing_after, mesh, TcpProbes("one"))
    await drop(mesh, "ip protocol tcp")

    assert await after(FAILURES_MIN - 1) == []
    assert await after(1) == ["two"]
    await drop(mesh, "ip protocol udp")
    assert await after(1) == []


@pytest.mark.parametrize("packets", ["", "ip protocol tcp numgen inc mod 5 != 4"], ids=["dead", "lossy"])
async def test_a_dead_or_lossy_link_is_not_reported(mesh, packets):
    await mesh.publish()
    await drop(mesh, packets)

    assert await failing_after(mesh, TcpProbes("one"), FAILURES_MIN) == []


async def test_a_node_without_a_daemon_is_not_reported(mesh):
    await mesh.publish()
    mesh.replace_daemon("two")

    assert await failing_after(mesh, TcpProbes("one"), FAILURES_MIN) == []
