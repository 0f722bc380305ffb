"""Makes one end of a TCP connection send an acknowledgement, as Samba's "tickle ACK" does. Blocking.

An open connection answers any SYN with its true sequence numbers, and is otherwise unchanged (RFC 5961). If
the other end is alive, that is all. If it no longer knows the connection, it answers with a reset that every
NAT on the way accepts. Works in the calling thread's namespace, and raises OSError.
"""

import socket
import struct
from collections.abc import Collection
from contextlib import suppress

from swarmlet.network.diagnostics.probes import internet_checksum
from swarmlet.network.netlink.sockets import Ends

_FIN, _SYN, _ACK = 0x01, 0x02, 0x10
_TCP = struct.Struct("!HHIIBBHHH")
_HOPS = 64


def tickle_sockets(connections: Collection[Ends]) -> None:
    """Makes local sockets send an ACK by injecting a SYN+FIN. Connections are as the sockets see them.

    No TCP sends SYN with FIN. So conntrack neither records nor translates the segment, and a listener would
    discard it. It never leaves the namespace.
    """
    _send(connections, _SYN | _FIN)


def tickle_clients(connections: Collection[Ends]) -> None:
    """Makes the clients of forwarded connections send an ACK. Connections are as the clients see them.

    A NAT drops an acknowledgement whose numbers are wrong, but takes this for a repeated SYN-ACK.
    """
    _send(connections, _SYN | _ACK)


def _send(connections: Collection[Ends], flags: int) -> None:
    """Sends each connection's own end an empty TCP segment with these flags, as if from its peer."""
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        if in_family := [ends for ends in connections if len(ends.own) == size]:
            with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
                for ends in in_family:
                    # One client without a route must not stop the others' tickles.
                    with suppress(OSError):
                        raw.sendto(_packet(ends, flags), (socket.inet_ntop(family, ends.own), 0))


def _packet(ends: Ends, flags: int) -> bytes:
    """Returns an IP packet with an empty segment from the peer."""

    def segment(checksum: int) -> bytes:
        return _TCP.pack(ends.peer_port, ends.own_port, 0, 0, _TCP.size // 4 << 4, flags, 0, checksum, 0)

    addresses = ends.peer + ends.own
    # The pseudo-headers of both families have the same sum.
    checksum = internet_checksum(addresses + struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size) + segment(0))
    if len(ends.own) == 4:
        # The kernel fills in the length, the id and the checksum.
        header = struct.pack("!B7xBB2x", 0x45, _HOPS, socket.IPPROTO_TCP)
    else:
        header = struct.pack("!B3xHBB", 0x60, _TCP.size, socket.IPPROTO_TCP, _HOPS)
    return header + addresses + segment(checksum)
