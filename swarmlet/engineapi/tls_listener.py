"""The API over TCP, for clients with a certificate: mutual TLS, like Docker's own `--tlsverify`.

TLS ends here. The event loop's own TLS would close a connection as soon as the client has closed
its direction, which `docker run -i` does before it reads the answer.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import structlog

from swarmlet.api.errors import FailedPrecondition
from swarmlet.engineapi.clients import certificate_name
from swarmlet.util.task_set import cancel, first_of

HANDSHAKE_TIMEOUT_SECONDS: Final = 10.0
KEEPALIVE_SECONDS: Final = 15
"""Without data for this long the kernel asks whether the client is still there."""
AUTHORITY_CHECK_SECONDS: Final = 1.0
CHUNK_BYTES: Final = 64 * 1024
NAME_LENGTH_MAX: Final = 256
FILES: Final = ("ca.pem", "cert.pem", "key.pem")
"""As in the directories of certificates that Docker's clients have."""

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

log = structlog.get_logger(__name__)


def server_context(directory: Path) -> ssl.SSLContext:
    """Builds the TLS context from the directory's files.

    Raises FailedPrecondition for certificates that cannot be used.
    """
    authority, certificate, key = (directory / name for name in FILES)
    for file in (authority, certificate, key):
        if not file.is_file():
            raise FailedPrecondition(
                f"there is no {file}: Docker's clients are served over TCP with {', '.join(FILES)} only"
            )
    # create_default_context refuses many private certificates since Python 3.13; the engine takes them.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(authority)
        context.load_cert_chain(certificate, key)
    except (ssl.SSLError, OSError) as error:
        raise FailedPrecondition(f"the certificates in {directory} cannot be used: {error}") from error
    return context


class TlsListener:
    """Terminates mutual TLS, and proxies each client to a connection from `connect`.

    It follows the files in `directory`, because replacing ca.pem is the only way to lock a client out.
    """

    def __init__(self, directory: Path, connect: Callable[[], Awaitable[Streams]]) -> None:
        """Loads the certificates. Raises FailedPrecondition if they cannot be used."""
        self._directory = directory
        self._loaded = _read_files(directory), server_context(directory)
        self._connect = connect
        self._server: asyncio.Server | None = None
        self._clients: set[asyncio.Task[None]] = set()

    async def start(self, host: str, port: int) -> None:
        """Starts listening. Raises FailedPrecondition when it cannot listen at the address."""
        try:
            self._server = await asyncio.start_server(self._serve, host, port, limit=CHUNK_BYTES)
        except OSError as error:
            raise FailedPrecondition(f"cannot listen on {host}:{port}: {error.strerror or error}") from error

    @property
    def port(self) -> int:
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        await cancel(*self._clients)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Makes the TLS handshake with one client, and proxies its connection to the API."""
        task = asyncio.current_task()
        assert task is not None
        self._clients.add(task)
        connection = writer.get_extra_info("socket")
        # A client that vanishes while it follows a log would never be noticed.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
        try:
            authority, context = await asyncio.to_thread(self._reload)
            client = _TlsConnection(context, reader, writer)
            for finished_task in await first_of(self._proxy(client), self._watch_authority(authority)):
                finished_task.result()
        except (OSError, TimeoutError, FailedPrecondition) as error:
            # ssl's errors are OSErrors too.
            log.info("a Docker client over TCP was refused or lost", reason=str(error) or repr(error))
        finally:
            self._clients.discard(task)
            writer.close()

    async def _proxy(self, client: _TlsConnection) -> None:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
            await client.handshake()
        certificate_name.set(client.peer_name())
        await _splice(client, *await self._connect())

    def _reload(self) -> tuple[bytes, ssl.SSLContext]:
        """Returns the present ca.pem and a context for it. Blocking. Raises FailedPrecondition."""
        (loaded_files, context), files = self._loaded, _read_files(self._directory)
        if files != loaded_files:
            try:
                context = server_context(self._directory)
                self._loaded = files, context
            except FailedPrecondition as error:
                # The server's certificate and its key are not replaced at the same moment.
                if files[0] != loaded_files[0]:
                    raise
                log.warning("Docker's clients still get the previous certificate", reason=error.message)
        return files[0], context

    async def _watch_authority(self, authority: bytes) -> None:
        """Raises FailedPrecondition once ca.pem is no longer the one that has admitted a client."""
        while True:
            await asyncio.sleep(AUTHORITY_CHECK_SECONDS)
            if (await asyncio.to_thread(_read_files, self._directory))[0] != authority:
                raise FailedPrecondition("ca.pem was replaced")


def _read_files(directory: Path) -> list[bytes]:
    """Returns the contents of `FILES`. That of a missing or unreadable file is empty."""
    contents = dict.fromkeys(FILES, b"")
    for name in FILES:
        with suppress(OSError):
            contents[name] = (directory / name).read_bytes()
    return list(contents.values())


async def _splice(client: _TlsConnection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies data both ways between the TLS client and the API's streams, until the API closes its side."""

    async def copy_inbound() -> None:
        try:
            while data := await client.read():
                writer.write(data)
                await writer.drain()
            writer.write_eof()
        except OSError:
            # That was not the end of a request: nobody waits for the answer any more.
            writer.close()

    inbound = asyncio.ensure_future(copy_inbound())
    try:
        while data := await reader.read(CHUNK_BYTES):
            await client.write(data)
        await client.end()
    finally:
        await cancel(inbound)
        writer.close()


class _TlsConnection:
    """The server side of a TLS connection that supports half-close."""

    def __init__(
        self, context: ssl.SSLContext, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._received = ssl.MemoryBIO()
        self._to_send = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._to_send, server_side=True)

    async def handshake(self) -> None:
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._receive()
            finally:
                # After a failure, this sends the alert with the reason.
                self._writer.write(self._to_send.read())
        await self._writer.drain()

    def peer_name(self) -> str:
        """The common name in the client's certificate; else its first other name, or its serial number."""
        certificate: dict[str, Any] = self._tls.getpeercert() or {}
        subject = dict(pair for part in certificate.get("subject", ()) for pair in part)
        others = (name for _, name in certificate.get("subjectAltName", ()) if isinstance(name, str))
        name = subject.get("commonName") or next(others, "") or certificate.get("serialNumber", "")
        return str(name)[:NAME_LENGTH_MAX]

    async def read(self) -> bytes:
        """Returns the next decrypted bytes; empty at the end of the stream."""
        while True:
            try:
                return self._tls.read(CHUNK_BYTES)
            except ssl.SSLWantReadError:
                await self._receive()
            except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                return b""

    async def write(self, data: bytes) -> None:
        self._tls.write(data)
        self._writer.write(self._to_send.read())
        await self._writer.drain()

    async def end(self) -> None:
        """Sends TLS close_notify, without waiting for the client's."""
        try:
            self._tls.unwrap()
        except ssl.SSLError:
            # The client has not sent its own close_notify, and need not.
            pass
        self._writer.write(self._to_send.read())
        await self._writer.drain()

    async def _receive(self) -> None:
        """Flushes pending TLS output, and feeds the next bytes from the socket to the TLS layer."""
        self._writer.write(self._to_send.read())
        data = await self._reader.read(CHUNK_BYTES)
        self._received.write(data) if data else self._received.write_eof()
