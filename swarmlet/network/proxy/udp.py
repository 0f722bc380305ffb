"""Published UDP ports: a client address keeps its backend for as long as its flow lasts.

If a backend refuses datagrams before it has answered any, the next one gets them.
"""

import asyncio
import socket
from collections import OrderedDict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import structlog

from swarmlet.network.proxy.backends import Backend, BackendPool

IDLE_SECONDS = 30.0
CLIENTS_MAX = 4096
REFUSAL_SECONDS = 1.0
"""How long a refusal takes at most."""
_REMEMBERED_MAX = 16
_DATAGRAM_BYTES_MAX = 65535
_IP_PKTINFO = 8
"""From linux/in.h."""

type Address = tuple[Any, ...]

log = structlog.get_logger(__name__)


class _Client(NamedTuple):
    address: Address
    packet_info: tuple[int, int, bytes]
    """This host's address that it expects answers from, as a control message for `sendmsg`."""


class UdpForwarder:
    """The listening side of one published port.

    Serves CLIENTS_MAX clients at once: the one that was silent for longest makes room for a new one. A client
    that asks from a new port each time, as for DNS, counts as many.
    """

    def __init__(self, pool: BackendPool, host: str, port: int, *, dualstack: bool = False) -> None:
        """Begins to listen; with `dualstack`, "::" stands for IPv4 too. Raises OSError."""
        self.pool = pool
        self._flows: OrderedDict[_Client, _Flow] = OrderedDict()
        """By client; the one that was silent for longest is the first."""
        self.socket = datagram_socket(host)
        try:
            if self.socket.family == socket.AF_INET6:
                self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
                self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dualstack)
            else:
                self.socket.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            self.socket.bind((host, port))
        except OSError:
            self.socket.close()
            raise
        self.port: int = self.socket.getsockname()[1]
        asyncio.get_running_loop().add_reader(self.socket, self._receive)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self.socket)
        self.socket.close()
        for flow in list(self._flows.values()):
            flow.close()

    def forward(
        self, data: bytes, client: _Client, tried: Sequence[Backend] = (), first: Backend | None = None
    ) -> None:
        """Sends a datagram to the client's backend; if it has none, to `first` or one not among `tried`."""
        flow = self._flows.get(client)
        if flow is not None and (
            not self.pool.is_active(flow.backend) or flow.preserves_source != self.pool.preserves_source
        ):
            flow.close()
            flow = None
        if flow is None:
            if not self.pool.admits(client.address[0]):
                return
            try:
                flow = _Flow(self, client, tried, first)
            except OSError as error:
                # UDP clients have to cope with lost datagrams anyway.
                log.debug("no backend for a datagram", error=str(error))
                return
            if len(self._flows) >= CLIENTS_MAX:
                next(iter(self._flows.values())).close()
            self._flows[client] = flow
        self._flows.move_to_end(client)
        flow.send(data)

    def answer(self, data: bytes, client: _Client) -> None:
        """Sends a backend's datagram to the client, from the address that the client sent to."""
        self._flows.move_to_end(client)
        try:
            self.socket.sendmsg([data], [client.packet_info], 0, client.address)
        except OSError as error:
            log.debug("datagram not delivered to client", error=str(error))

    def forget(self, client: _Client) -> None:
        del self._flows[client]

    def _receive(self) -> None:
        """Reads one datagram from a client, and forwards it."""
        try:
            data, [(level, kind, info)], _, address = self.socket.recvmsg(_DATAGRAM_BYTES_MAX, 64)
        except OSError:
            return
        # Without the interface's index, since answers may have to take another one.
        info = info[:16] + bytes(4) if level == socket.IPPROTO_IPV6 else bytes(4) + info[4:]
        self.forward(data, _Client(address, (level, kind, info)))


class _Flow:
    """One client and its backend."""

    def __init__(
        self, forwarder: UdpForwarder, client: _Client, tried: Sequence[Backend], first: Backend | None
    ) -> None:
        """Picks a backend for the client, and opens a socket to it. Raises OSError if there is none."""
        self._forwarder = forwarder
        self._client = client
        self._unanswered: deque[tuple[float, bytes]] | None = deque(maxlen=_REMEMBERED_MAX)
        """The last datagrams, and when each came; None once there was an answer."""
        backend = forwarder.pool.acquire(self, tried, first)
        if backend is None:
            raise ConnectionRefusedError("no task serves the port")
        self.backend = backend
        self._tried = (*tried, backend)
        self._loop = asyncio.get_running_loop()
        self.preserves_source = forwarder.pool.preserves_source
        """As the port was when the flow began."""
        try:
            self._open()
        except OSError:
            forwarder.pool.release(self, backend)
            raise
        self._idle = self._loop.call_later(IDLE_SECONDS, self.close)

    def _open(self) -> None:
        """Opens the socket to the backend, with the client's source address if that is to be preserved."""
        dialer, host, transparent = self._forwarder.pool.dialer, self.backend.host, None
        if dialer is None:
            self._socket = datagram_socket(host)
        else:
            if self.preserves_source:
                transparent = dialer.preserving(socket.SOCK_DGRAM, self.backend, self._client.address)
            self._socket, host = transparent or (dialer.masquerading(socket.SOCK_DGRAM), host)
        self._is_transparent = transparent is not None
        with suppress(OSError):
            # Without a route to the backend, sending fails as with a refusal.
            self._socket.connect((host, self.backend.port))
        self._loop.add_reader(self._socket, self._receive)

    def send(self, data: bytes) -> None:
        self._reset_idle_timer()
        if self._unanswered is not None:
            self._unanswered.append((self._loop.time(), data))
        try:
            self._socket.send(data)
        except BlockingIOError:
            log.debug("datagram not delivered to a task: too many wait", task=self.backend.task_id)
        except OSError:
            self._refused()

    def close(self) -> None:
        self._idle.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()
        self._forwarder.pool.release(self, self.backend)
        self._forwarder.forget(self._client)

    backend_gone = backend_unreachable = close

    def _receive(self) -> None:
        """Reads one datagram from the backend and sends it to the client, or handles a refusal."""
        try:
            data = self._socket.recv(_DATAGRAM_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            self._refused()
            return
        self._reset_idle_timer()
        self._unanswered = None
        self._forwarder.answer(data, self._client)

    def _refused(self) -> None:
        """Closes a flow that the backend has refused, and resends its recent datagrams.

        The refusal is usually an ICMP error from the backend's host: nothing listens there.
        """
        pool, tried, again = self._forwarder.pool, self._tried, None
        if self._is_transparent and pool.dialer is not None:
            # It may listen on IPv4 only: the same backend is next, without the client's address.
            pool.dialer.refused_datagram(self.backend)
            tried, again = tried[:-1], self.backend
        else:
            pool.penalise(self.backend)
        self.close()
        if self._unanswered:
            # A client that needs no answers may have been served for hours: only the newest are missing.
            since = self._unanswered[-1][0] - REFUSAL_SECONDS
            for at, data in self._unanswered:
                if at >= since:
                    self._forwarder.forward(data, self._client, tried, again)

    def _reset_idle_timer(self) -> None:
        self._idle.cancel()
        self._idle = self._loop.call_later(IDLE_SECONDS, self.close)


def datagram_socket(host: str) -> socket.socket:
    """A non-blocking UDP socket of the host address's family."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    sock.setblocking(False)
    return sock
