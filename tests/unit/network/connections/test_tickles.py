"""A tickle is a valid TCP segment from a connection's peer, in either family."""

import socket
import struct
from ipaddress import ip_address
from unittest.mock import MagicMock

import pytest

from swarmlet.network.connections.tickles import tickle_clients, tickle_sockets
from swarmlet.network.netlink.sockets import Ends

FIN, SYN, ACK = 0x01, 0x02, 0x10


def ends(own, peer):
    return Ends(ip_address(own).packed, 40000, ip_address(peer).packed, 80)


@pytest.fixture
def sent(monkeypatch):
    """The packets of all raw sockets, by destination. There is no route to 192.0.2.99."""
    packets = {}

    def raw_socket(family, *_):
        def send(packet, address):
            socket.inet_pton(family, address[0])
            if address[0] == "192.0.2.99":
                raise OSError("no route")
            packets[address[0]] = packet

        return MagicMock(**{"__enter__.return_value.sendto": send, "__exit__.return_value": False})

    monkeypatch.setattr(socket, "socket", raw_socket)
    return packets


@pytest.mark.parametrize(("tickle", "flags"), [(tickle_sockets, SYN | FIN), (tickle_clients, SYN | ACK)])
def test_each_connection_that_has_a_route_gets_an_empty_segment_from_its_peer(sent, tickle, flags):
    four, six = ends("192.0.2.1", "192.0.2.2"), ends("2001:db8::1", "2001:db8::2")

    tickle([ends("192.0.2.99", "192.0.2.2"), six, four])

    old, new = sent["192.0.2.1"], sent["2001:db8::1"]
    assert (old[0], old[9], old[12:20]) == (0x45, socket.IPPROTO_TCP, four.peer + four.own)
    assert (new[0], new[4:7], new[8:40]) == (0x60, b"\0\x14\x06", six.peer + six.own)
    for addresses, segment in ((old[12:20], old[20:]), (new[8:40], new[40:])):
        assert struct.unpack("!HH8xBB6x", segment) == (80, 40000, 5 << 4, flags)
        summed = addresses + struct.pack("!HH", socket.IPPROTO_TCP, len(segment)) + segment
        assert int.from_bytes(summed, "big") % 0xFFFF == 0
