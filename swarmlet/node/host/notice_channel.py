"""Carries notices of crashed tasks: mutual TLS between the nodes' own addresses on the ingress network.

Workers have no port on their hosts, so this is the one way between all nodes that needs no firewall rule.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.api.networks import NOTICE_PORT
from swarmlet.ca.identity import Identity
from swarmlet.transport.dialer import PEER_CONNECT_SECONDS, Dialer, admit_agent
from swarmlet.transport.tls import BACKLOG, Acceptor, connect_socket, rotating_server_context

PROTOCOL: Final = "swarmlet-notices/1"

log = structlog.get_logger(__name__)


class IngressChannel:
    """Implements `agent.crash_notices.NoticeChannel`."""

    def __init__(
        self,
        identity: Callable[[], Identity],
        ingress_socket: Callable[[str], Awaitable[tuple[socket.socket, str]]],
    ) -> None:
        """`ingress_socket`: see `NodeNetwork.ingress_socket`."""
        self._identity = identity
        self._ingress_socket = ingress_socket
        self._dialer = Dialer(identity, PROTOCOL)

    async def listen(self, accept: Callable[[str], asyncio.Protocol]) -> None:
        sock, address = await self._ingress_socket(self._identity().node_id)
        with sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address, NOTICE_PORT))
            sock.listen(BACKLOG)
            admission = partial(_Admission, self._identity().cluster_id, accept)
            acceptor = Acceptor(admission, rotating_server_context(self._identity, [PROTOCOL]))
            try:
                acceptor.accept_on(sock)
                await asyncio.Future()
            finally:
                await acceptor.stop()

    async def dial(self, node_id: str, protocol: Callable[[], asyncio.Protocol]) -> asyncio.BaseTransport:
        sock, address = await self._ingress_socket(node_id)
        await connect_socket(sock, (address, NOTICE_PORT), PEER_CONNECT_SECONDS)
        return await self._dialer.handshake(sock, node_id, protocol)


class _Admission(asyncio.Protocol):
    """Hands a connection on if its caller has the certificate of a node of this swarm."""

    def __init__(self, cluster_id: str, accept: Callable[[str], asyncio.Protocol]) -> None:
        self._cluster_id = cluster_id
        self._accept = accept

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            peer, _ = admit_agent(transport, cluster_id=self._cluster_id)
        except SwarmletError as error:
            log.debug("refused a notice of crashed tasks", reason=str(error))
            transport.close()
            return
        protocol = self._accept(peer.node_id)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
