"""Overlay tests that also run on a kernel with VLAN filtering."""

import socket
from ipaddress import ip_interface

import pytest

from swarmlet.network.overlay_spec import Repairs
from tests.network.namespace_hosts import Host, can_make_namespaces, ip
from tests.network.overlaying import (
    A,
    B,
    C,
    Cluster,
    reaches,
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

PORT = 8080


async def test_a_restarted_daemon_adopts_overlays_and_removes_stale_interfaces(
    pair: Cluster,
) -> None:
    two = pair.nodes["two"]
    before = two.tables()
    await two.overlays.close()
    two.restart()

    untouched = await pair.sync("two")
    assert untouched == Repairs()
    assert two.tables() == before
    collected = await pair.sync("two", attachments=frozenset([B.mac]))

    assert collected == Repairs(changed=1)
    assert reaches(pair, A, B)
    assert "eth0" not in list_links(two.containers[C.address])


async def test_containers_on_two_hosts_connect_over_ipv6(bare: Cluster) -> None:
    await bare.start()
    gateways = frozenset([ip_interface("10.0.1.1/24"), ip_interface("fd00:1::1/64")])
    for node, mine, theirs in (("one", A, B), ("two", B, A)):
        host = bare.nodes[node].containers[mine.address].namespace.path.name
        address = f"fd00:1::{mine.number}"
        ip("-n", host, "addr", "add", f"{address}/64", "dev", "eth0", "nodad")
        peer = bare.peer(theirs)
        sixth = type(peer)(ip_interface(f"fd00:1::{theirs.number}").ip, peer.mac, peer.vtep)
        await bare.sync(node, gateways=gateways, peers=frozenset([peer, sixth]))

    receiver = bare.nodes["two"].containers[B.address]
    listener = receiver.run(lambda: socket.create_server(("::", PORT), family=socket.AF_INET6))
    with listener:
        sender = bare.nodes["one"].containers[A.address]
        sender.run(lambda: socket.create_connection((f"fd00:1::{B.number}", PORT), 10)).close()
        accepted, peer_address = listener.accept()
        accepted.close()

    assert peer_address[0] == f"fd00:1::{A.number}"


def list_links(host: Host) -> list[str]:
    return host.run(lambda: [name for _, name in socket.if_nameindex()])
