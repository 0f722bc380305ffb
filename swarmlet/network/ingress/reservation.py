"""Reserves the ports on the host that the kernel publishes, as Docker's swarm does.

Packets for a published port never reach a program on the host. Without the reservation, other servers, also
those of `docker run --publish`, could start on such a port all the same, and would wait for clients in vain.
On IPv6 this process listens on the ports anyway.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import Final

from swarmlet.api import pb
from swarmlet.network.proxy.backends import ANYWHERE
from swarmlet.rules.port_targets import is_ipv6_only

_KINDS: Final = {
    pb.PORT_PROTOCOL_TCP: socket.SOCK_STREAM,
    pb.PORT_PROTOCOL_UDP: socket.SOCK_DGRAM,
}


class Reservation:
    def __init__(self) -> None:
        self._sockets: dict[tuple[socket.SocketKind, str, int], socket.socket] = {}

    def replace(self, ports: Iterable[pb.PortConfig]) -> None:
        """Reserves these ports, and no others. Leaves out those that a program has already."""
        desired = {
            (_KINDS[port.protocol], port.host_ip or ANYWHERE, port.published_port)
            for port in ports
            if port.protocol in _KINDS and not is_ipv6_only(port)
        }
        for each in self._sockets.keys() - desired:
            self._sockets.pop(each).close()
        for kind, host, number in desired - self._sockets.keys():
            # It never listens: a client that gets here is refused.
            bound = socket.socket(socket.AF_INET, kind)
            try:
                bound.bind((host, number))
            except OSError:
                bound.close()
            else:
                self._sockets[kind, host, number] = bound
