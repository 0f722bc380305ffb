"""Calls of virtual IPs are counted by the kernel of each container, and told by service and network."""

import asyncio
import random
import socket
from contextlib import closing
from ipaddress import IPv4Address

import pytest

from swarmlet.network.balancer.ipvs import IpvsBalancer
from swarmlet.network.desired_state import DesiredState
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream
from swarmlet.network.netlink import conntrack
from swarmlet.network.refusals import Refusals
from swarmlet.network.sandbox import Sandbox, SandboxSpec
from swarmlet.network.sandboxes import VipTraffic
from swarmlet.network.traffic import AtAddress, Traffic
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, Client, Host, segment
from tests.unit.network.endpoints import make_endpoint, make_service, make_table, read

pytestmark = pytest.mark.root

VIP, PORT = "10.99.0.100", 80
WEB = AtAddress("web", "front")
PACKETS_MIN = 3
"""Of a connection, in each direction."""
HEADERS_BYTES = 40


async def opened(host: Host, desired: DesiredState) -> Sandbox:
    """The host as a container on the network."""
    rng = random.Random(1)
    sandbox = Sandbox(
        host.namespace.path,
        make_balancer=IpvsBalancer,
        responder=Responder(rng),
        upstream=Upstream(rng=rng),
        nameservers=lambda: (),
    )
    sandbox.admit("n1", IPv4Address(host.address), None)
    await sandbox.open()
    await sandbox.sync(lambda: SandboxSpec(desired.virtual_services(sandbox.callers)), verify=False)
    return sandbox


async def test_a_services_traffic_total_sums_all_callers_and_outlives_them() -> None:
    desired = read(make_table(make_service(make_endpoint("t1", "there", "10.99.0.1"), vip=f"{VIP}/24")))
    calls = VipTraffic()
    with segment("server", "one", "two") as made:
        server, one, two = made.hosts.values()
        made.serve(server, PORT)
        sandboxes = [await opened(host, desired) for host in (one, two)]

        async def counted(connections: int) -> Traffic:
            """IPVS adds up every two seconds, maybe in the middle of a connection."""
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                while True:
                    total = (await calls.traffic(sandboxes, desired)).get(WEB, Traffic())
                    packets = min(total.received_packets, total.sent_packets)
                    if total.connections >= connections and packets >= PACKETS_MIN * connections:
                        return total
                    await asyncio.sleep(0.05)

        try:
            assert await calls.traffic(sandboxes, desired) == {}
            for host in (one, one, two):
                assert Client(host).send_request(VIP, PORT)[0] == "server"
            first = await counted(3)

            await sandboxes.pop().close()
            Client(one).send_request(VIP, PORT)
            second = await counted(4)

            # As a daemon that comes anew.
            await sandboxes.pop().close()
            sandboxes.append(await opened(one, desired))
            third = (await calls.traffic(sandboxes, desired))[WEB]
        finally:
            for sandbox in sandboxes:
                await sandbox.close()

    assert [total.connections for total in (first, second, third)] == [3, 4, 4]
    assert first.received_bytes >= HEADERS_BYTES * first.received_packets
    assert first.sent_bytes >= HEADERS_BYTES * first.sent_packets


async def test_the_callers_namespace_shows_calls_and_refusals_by_the_virtual_ip():
    desired = read(make_table(make_service(make_endpoint("t1", "there", "10.99.0.1"), vip=f"{VIP}/24")))
    with segment("server", "caller") as made:
        server, caller = made.hosts.values()
        made.serve(server, PORT)
        sandbox, inside = await opened(caller, desired), caller.namespace.call
        try:
            with closing(inside(Refusals)) as refusals:
                Client(caller).send_request(VIP, PORT)
                with pytest.raises(ConnectionRefusedError):
                    inside(lambda: socket.create_connection((VIP, PORT + 1), RESPONSE_TIMEOUT_SECONDS))

                assert refusals.read() == {(VIP, PORT + 1)}
                assert inside(lambda: conntrack.destinations(())) == {(IPv4Address(VIP).packed, PORT)}
        finally:
            await sandbox.close()
