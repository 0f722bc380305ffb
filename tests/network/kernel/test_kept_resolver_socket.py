"""A standalone container that keeps one socket for DNS follows `network connect` and `disconnect`."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from ipaddress import IPv4Address

import pytest
from dnslib import RCODE, DNSRecord

from swarmlet.api.networks import ENGINE_RESOLVER
from swarmlet.network.balancer.nftables import NftablesBalancer
from swarmlet.network.dns.names import NamedNetwork, NamedService, NameTable
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.sandbox import Sandbox
from tests.network.balancing import VIP
from tests.network.namespace_hosts import Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


class _Engine(asyncio.DatagramProtocol):
    """The engine's resolver, which knows no names of the cluster."""

    def connection_made(self, transport) -> None:
        self.transport = transport

    def datagram_received(self, data, address) -> None:
        reply = DNSRecord.parse(data).reply()
        reply.header.rcode = RCODE.NXDOMAIN
        self.transport.sendto(reply.pack(), address)


@pytest.fixture
async def container() -> AsyncIterator[Host]:
    """A running container on a network of its engine, with the engine's rules for DNS."""
    with segment("box") as made:
        box = made.hosts["box"]
        sock = box.run(lambda: socket.socket(type=socket.SOCK_DGRAM))
        sock.bind((ENGINE_RESOLVER, 35353))
        rules = (
            "add table ip engine\nadd chain ip engine out { type nat hook output priority -100; }\n"
            f"add rule ip engine out ip daddr {ENGINE_RESOLVER} udp dport 53 dnat to {ENGINE_RESOLVER}:35353"
        )
        box.run(lambda: Nft().run(rules))
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_Engine, sock=sock)
        yield box
        transport.close()


def guest(box: Host) -> Sandbox:
    rng = random.Random(1)
    responder = Responder(rng)
    web = NamedService("web", virtual_ips=(IPv4Address(VIP),))
    responder.use(NameTable([NamedNetwork("n1", "front", (web,))]))
    sandbox = Sandbox(
        box.namespace.path,
        make_balancer=NftablesBalancer,
        responder=responder,
        upstream=Upstream(rng=rng),
        nameservers=tuple,
        takes_names=True,
    )
    sandbox.admit("n1", IPv4Address(box.address), None)
    return sandbox


def resolver_socket(box: Host) -> socket.socket:
    """One socket for all queries, as HAProxy and nginx keep."""
    sock = box.run(lambda: socket.socket(type=socket.SOCK_DGRAM))
    sock.settimeout(10)
    sock.connect((ENGINE_RESOLVER, 53))
    return sock


async def resolve(sock: socket.socket) -> str:
    sock.send(DNSRecord.question("web").pack())
    try:
        response = DNSRecord.parse(await asyncio.to_thread(sock.recv, 4096))
    except OSError as error:
        return repr(error)
    return str(response.rr[0].rdata) if response.rr else RCODE[response.header.rcode]


async def test_a_kept_resolver_socket_resolves_cluster_names_while_its_container_is_connected(
    container,
) -> None:
    sandbox = guest(container)
    with resolver_socket(container) as sock:
        responses = [await resolve(sock)]
        for change in (sandbox.open, sandbox.clear):
            await change()
            responses.append(await resolve(sock))

    assert responses == ["NXDOMAIN", VIP, "NXDOMAIN"]
