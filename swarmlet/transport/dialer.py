"""Dials managers without gRPC: mutual TLS 1.3 on their join ports.

A `Dialer` opens connections; `admit` and `admit_agent` identify the caller and check its role. A connection
carries the messages of `raft.transport`, or an agent's session. It keeps the certificates that it was made
with; the manager closes connections of removed nodes, and ignores managers that were demoted.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied, Unauthenticated
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import role_name
from swarmlet.transport.addresses import split_address, tls_ports
from swarmlet.transport.authorization import Peer, peer_from_certificate
from swarmlet.transport.bootstrap import PEER_PROTOCOL
from swarmlet.transport.tls import caller_host, client_context, first_connected
from swarmlet.util.sockets import create_transport

SILENT_SECONDS = 3
"""How long the other machine may leave data unacknowledged, or keepalive probes unanswered."""
CONNECT_SECONDS = 1.0
"""The TCP connect timeout, which detects a dead machine. A busy manager's TLS handshake may take longer."""
PEER_CONNECT_SECONDS = 2.0
"""The same between managers, which have no other machine to try: enough to repeat a lost packet once."""


class Dialer:
    """Connects to managers with the present identity."""

    def __init__(self, identity_source: Callable[[], Identity], protocol: str = PEER_PROTOCOL) -> None:
        """`protocol` is asked for in the handshake."""
        self._identity_source = identity_source
        self._protocol = protocol
        self._cached_context: tuple[Identity, ssl.SSLContext] | None = None

    async def __call__(
        self, peer: str, address: str, protocol: Callable[[], asyncio.Protocol]
    ) -> asyncio.BaseTransport:
        """Connects to the manager `peer`, and nobody else, at `address` (its cluster port's).

        `peer` may be `ca.root.MANAGER_NAME`, where any manager will do.

        Raises OSError (ssl.SSLError is one), InvalidArgument. The caller limits the time.
        """
        host, port = split_address(address)
        seconds_max = PEER_CONNECT_SECONDS if self._protocol == PEER_PROTOCOL else CONNECT_SECONDS
        sock = await first_connected(host, tls_ports(port), seconds_max=seconds_max)
        return await self.handshake(sock, peer, protocol)

    async def handshake(
        self, sock: socket.socket, peer: str, protocol: Callable[[], asyncio.Protocol]
    ) -> asyncio.BaseTransport:
        """Begins mutual TLS with the node `peer` on a connected socket. Raises OSError."""
        transport = await create_transport(sock, protocol, ssl=self._context(), server_hostname=peer)
        _keep_alive(transport)
        return transport

    def _context(self) -> ssl.SSLContext:
        """Returns the TLS client context, which is cached until the identity changes."""
        identity = self._identity_source()
        if self._cached_context is None or self._cached_context[0] != identity:
            self._cached_context = identity, client_context(identity, self._protocol)
        return self._cached_context[1]


def has_negotiated(transport: asyncio.BaseTransport, protocol: str) -> bool:
    """Whether the other side agreed to the protocol in the handshake."""
    connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return connection is not None and connection.selected_alpn_protocol() == protocol


def _keep_alive(transport: asyncio.BaseTransport) -> None:
    """Sets TCP keepalive and timeouts, so that a network partition ends even an idle connection."""
    connection = transport.get_extra_info("socket")
    if connection is None:
        return
    for level, option, value in (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENT_SECONDS),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, SILENT_SECONDS),
        (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENT_SECONDS * 1000),
    ):
        connection.setsockopt(level, option, value)


def admit(transport: asyncio.BaseTransport, *, cluster_id: str, is_removed: Callable[[Peer], bool]) -> Peer:
    """Authorizes and returns the calling manager. Raises Unauthenticated or PermissionDenied.

    It may have been demoted since and call because it does not know yet: see `node.security.peer_roles`.
    """
    peer = _authenticate_caller(transport, cluster_id)
    if is_removed(peer):
        raise PermissionDenied(f"node {peer.node_id} was removed from the swarm")
    if peer.role != pb.NODE_ROLE_MANAGER:
        raise PermissionDenied(f"node {peer.node_id} ({role_name(peer.role)}) is not a manager")
    _keep_alive(transport)
    return peer


def admit_agent(transport: asyncio.BaseTransport, *, cluster_id: str) -> tuple[Peer, str]:
    """Authenticates the calling node, and returns it with its IP address. Raises like `admit`.

    It may have been removed: its session tells it so, from state that is sure to be complete.
    """
    peer = _authenticate_caller(transport, cluster_id)
    _keep_alive(transport)
    return peer, caller_host(transport)


def _authenticate_caller(transport: asyncio.BaseTransport, cluster_id: str) -> Peer:
    connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    certificate = connection.getpeercert(binary_form=True) if connection is not None else None
    if certificate is None:
        raise Unauthenticated("a node's certificate is required")
    peer = peer_from_certificate(ssl.DER_cert_to_PEM_cert(certificate).encode("ascii"))
    if peer.cluster_id != cluster_id:
        raise PermissionDenied(f"node {peer.node_id} belongs to another swarm")
    return peer
