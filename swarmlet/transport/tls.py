"""Connections that the event loop handles itself, for joining nodes and the managers' streams: TCP and TLS.

Certificates are checked against the roots that the node trusts; `authorization` decides what their holders
may do.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import structlog

from swarmlet.ca.identity import Identity
from swarmlet.transport.addresses import plain_host
from swarmlet.util import syscalls
from swarmlet.util.task_set import TaskSet

HANDSHAKE_SECONDS = 5.0
"""The time limit for a handshake, after which a silent client is disconnected."""
BACKLOG = 4096
HEAD_START_SECONDS = 0.1
"""How long a port may be silent before the next one is tried as well."""
RETRY_SECONDS = 0.1
"""The pause after an error while accepting, such as too many open files."""

log = structlog.get_logger(__name__)


async def first_connected(host: str, ports: Sequence[int], *, seconds_max: float) -> socket.socket:
    """Connects to the first of `ports` that answers: a firewall may drop or refuse the others.

    Raises the OSError of the first port.
    """
    attempts: list[asyncio.Task[socket.socket]] = []
    untried = list(ports)
    try:
        while untried or not all(attempt.done() for attempt in attempts):
            if untried:
                attempts.append(asyncio.create_task(connected(host, untried.pop(0), seconds_max=seconds_max)))
            await asyncio.wait(
                [attempt for attempt in attempts if not attempt.done()],
                timeout=HEAD_START_SECONDS if untried else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for attempt in filter(_has_connected, attempts):
                attempts.remove(attempt)
                return attempt.result()
        return attempts[0].result()
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_if_connected)


def _has_connected(attempt: asyncio.Task[socket.socket]) -> bool:
    return attempt.done() and not attempt.cancelled() and attempt.exception() is None


def _close_if_connected(attempt: asyncio.Task[socket.socket]) -> None:
    if _has_connected(attempt):
        attempt.result().close()


async def connected(host: str, port: int, *, seconds_max: float) -> socket.socket:
    """Connects to the first address of `host` that answers within its time limit.

    Raises the OSError of the first one: the resolver puts those last that this machine cannot reach at all.
    """
    refusals: list[OSError] = []
    candidates = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, kind, protocol, _, address in candidates:
        try:
            return await connect_socket(socket.socket(family, kind, protocol), address, seconds_max)
        except TimeoutError:
            refusals.append(OSError(errno.EHOSTUNREACH, f"{host}:{port} does not answer"))
        except OSError as error:
            # The event loop's message names its internal calls.
            refusals.append(OSError(error.errno, os.strerror(error.errno)) if error.errno else error)
    raise refusals[0]


async def connect_socket(connection: socket.socket, address: Any, seconds_max: float) -> socket.socket:
    """Connects the socket and returns it, or closes it and raises OSError."""
    try:
        connection.setblocking(False)
        async with asyncio.timeout(seconds_max):
            await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection


def caller_host(transport: asyncio.BaseTransport) -> str:
    """The caller's IP address; empty if the connection has already broken."""
    peer = transport.get_extra_info("peername")
    return plain_host(peer[0]) if peer else ""


class Acceptor:
    """Accepts TLS connections, one per iteration of the event loop.

    A handshake takes milliseconds of processor time, and a thousand nodes connect at once when a manager
    returns. Handled together, the handshakes would block everything else for seconds, and all nodes would
    give up before the first was done. So connections wait in the listening socket, where that costs nothing.
    """

    def __init__(self, protocol: Callable[[], asyncio.Protocol], context: ssl.SSLContext) -> None:
        self._protocol = protocol
        self._context = context
        self._listening: list[socket.socket] = []
        self._background = TaskSet()

    async def start(self, host: str, port: int) -> int:
        """Listens on one more port, and returns it (useful when 0 was requested). Raises OSError."""
        loop = asyncio.get_running_loop()
        candidates = await loop.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        opened: list[socket.socket] = []
        with ExitStack() as on_error:
            for family, kind, protocol, _, address in dict.fromkeys(candidates):
                listening = on_error.enter_context(socket.socket(family, kind, protocol))
                opened.append(listening)
                listening.setblocking(False)
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    # Alone, "::" takes both families, as at gRPC's port.
                    listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, len(candidates) > 1)
                listening.bind(address)
                listening.listen(BACKLOG)
            on_error.pop_all()
        for listening in opened:
            self.accept_on(listening)
        bound: int = opened[0].getsockname()[1]
        return bound

    def accept_on(self, listening: socket.socket) -> None:
        """Takes over a non-blocking socket that listens already."""
        self._listening.append(listening)
        self._background.spawn(self._accept(listening))

    async def stop(self) -> None:
        """Stops listening and ends unfinished handshakes. Callers close established connections."""
        await self._background.cancel()
        for listening in self._listening:
            listening.close()
        self._listening.clear()

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, _ = await loop.sock_accept(listening)
            except Exception as error:
                # Whatever it was, a manager that nobody can call any more is worse.
                log.warning("cannot accept a connection", reason=repr(error))
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._background.spawn(self._handshake(connection))
            # Connections that wait already are accepted without a pause.
            await asyncio.sleep(0)

    async def _handshake(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(
                self._protocol, connection, ssl=self._context, ssl_handshake_timeout=HANDSHAKE_SECONDS
            )
        except OSError as error:
            log.debug("no connection", reason=str(error))


def rotating_server_context(
    identity_source: Callable[[], Identity], protocols: Sequence[str]
) -> ssl.SSLContext:
    """A context that always presents the present identity, because a listening socket cannot switch contexts.

    Clients need no certificate, but one that they present must be signed by a root of the identity.
    `protocols`: what a client may request in the handshake (ALPN); most request none.
    """
    presented = identity_source()
    current = _server_context(presented, protocols)

    def choose(connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> None:
        nonlocal presented, current
        identity = identity_source()
        if identity != presented:
            presented, current = identity, _server_context(identity, protocols)
        connection.context = current

    # Called in every handshake, also when the client names no server.
    listening_context = _server_context(presented, protocols)
    listening_context.sni_callback = choose
    return listening_context


def anonymous_context(root_pem: bytes) -> ssl.SSLContext:
    """Returns a context for a client without a certificate, which accepts only servers under the roots."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=root_pem.decode("ascii"))
    return context


def client_context(identity: Identity, protocol: str) -> ssl.SSLContext:
    """Returns a TLS context that presents the identity, trusts only its roots, and requests `protocol`."""
    context = anonymous_context(identity.root_pem)
    _set_group(context)
    _load_identity(context, identity)
    context.set_alpn_protocols([protocol])
    return context


def _server_context(identity: Identity, protocols: Sequence[str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    _set_group(context)
    _load_identity(context, identity)
    context.set_alpn_protocols([*protocols])
    context.load_verify_locations(cadata=identity.root_pem.decode("ascii"))
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def _set_group(context: ssl.SSLContext) -> None:
    """Sets the key exchange to the group of the certificates' own keys.

    Some systems begin with larger ones, which take ten times as long, and a new leader has thousands of
    handshakes.
    """
    context.set_ecdh_curve("prime256v1")


def _load_identity(context: ssl.SSLContext, identity: Identity) -> None:
    # OpenSSL's Python binding reads keys from files only; this one is in memory.
    descriptor = syscalls.memfd_create("identity")
    with os.fdopen(descriptor, "wb") as file:
        file.write(identity.key_pem + identity.certificate_pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
