"""Sockets in other network namespaces, from which this process connects in the name of IPv6 clients."""

import socket
from ipaddress import IPv6Address, IPv6Network
from pathlib import Path
from typing import Any

from swarmlet.network.netlink.namespaces import Namespace

OWN_ADDRESSES = IPv6Network("fd73:776c:6574::/48")
"""Unique local (RFC 4193). Used only inside the namespaces of tasks and the ingress."""
_IPV6_TRANSPARENT, _IP_BIND_ADDRESS_NO_PORT = 75, 24
"""From linux/in6.h and linux/in.h."""
_SOCKETS_AT_ONCE = 16
"""Made ahead, since only the namespace's thread can make them."""


class SocketNamespace(Namespace):
    """A namespace that creates non-blocking sockets for the event loop. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._spare: dict[tuple[int, int], list[socket.socket]] = {}

    def new_socket(self, family: socket.AddressFamily, kind: socket.SocketKind) -> socket.socket:
        spare = self._spare.setdefault((family, kind), [])
        if not spare:
            new_sockets = (
                socket.socket(family, kind | socket.SOCK_NONBLOCK) for _ in range(_SOCKETS_AT_ONCE)
            )
            self.call(lambda: spare.extend(new_sockets))
        return spare.pop()

    def transparent_socket(self, kind: socket.SocketKind, client: tuple[Any, ...]) -> socket.socket:
        """Returns a socket that sends from the client's address."""
        sock = self.new_socket(socket.AF_INET6, kind)
        try:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_TRANSPARENT, 1)
            sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            try:
                # Protocols over UDP often tell the client's port to others.
                sock.bind((client[0], client[1] if kind == socket.SOCK_DGRAM else 0))
            except OSError:
                sock.bind((client[0], 0))
        except OSError:
            sock.close()
            raise
        return sock

    def close(self) -> None:
        while self._spare:
            for sock in self._spare.popitem()[1]:
                sock.close()
        super().close()


def can_be_preserved(client: str) -> bool:
    """Whether a client's IPv6 address can be kept as the source, so that a task can reply to it."""
    address = IPv6Address(client)
    is_local = address.is_loopback or address.is_link_local or address.is_unspecified
    return not (is_local or address.ipv4_mapped or address in OWN_ADDRESSES)
