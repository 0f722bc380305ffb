"""A new interface for a container that has lost its own, in a namespace of its own."""

import asyncio
import os
import threading
from ipaddress import IPv4Interface, IPv6Interface, ip_network
from pathlib import Path

import pytest
from pyroute2 import IPRoute

from swarmlet.network.attachments import Endpoint
from swarmlet.network.netlink import namespaces
from swarmlet.network.netlink.fdb import list_addresses
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.reattach import plug_in_again

NETWORK = "net1"
OWN, OWN6 = IPv4Interface("10.0.1.5/24"), IPv6Interface("fd00:1::5/64")
OTHER_SUBNETS = [ip_network("10.0.2.0/24"), ip_network("fd00:2::/64")]


async def attach(_network_id: str, _mac: str) -> str:
    return "swl1"


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_a_container_gets_its_addresses_of_both_families_and_its_routes_back() -> None:
    def lose_and_restore() -> None:
        # As the engine leaves the namespaces of its containers.
        Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")
        with IPRoute() as kernel:
            kernel.link("add", ifname="swl1", kind="veth", peer={"ifname": "port1"})
        here = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        joined = Endpoint("e1", NETWORK, str(OWN), here, address6=str(OWN6))
        lost = {(NETWORK, mac_of(OWN.ip))}

        assert (
            asyncio.run(plug_in_again(attach, lost, [joined], lambda _: OTHER_SUBNETS, host=Path(here))) == 1
        )

        with RouteSocket() as kernel:
            assert list_addresses(kernel).keys() == {OWN, OWN6}
        with IPRoute() as kernel:
            for subnet in OTHER_SUBNETS:
                assert kernel.route("get", dst=str(subnet[1]))

    namespaces.scratch(lose_and_restore)
