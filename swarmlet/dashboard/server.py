"""Serves the pages: from the daemon's start if an address is configured, else on the first request.

Until then nothing listens, and only this file of the package is loaded. Without a configured
address it listens only on loopback; other addresses always use TLS.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import structlog
from cryptography.hazmat.primitives.hashes import SHA256

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.ca.root import split_certificates
from swarmlet.transport.addresses import join_address, listen_error, split_listen_address
from swarmlet.util import syscalls
from swarmlet.util.task_set import cancel

if TYPE_CHECKING:
    from aiohttp import web

    from swarmlet.control.serving.frontend import Node
    from swarmlet.dashboard.auth import Authenticator

NOWHERE: Final = "none"
"""Used instead of an address: no dashboard."""
DEFAULT_ADDRESS: Final = "127.0.0.1:8377"
_STOP_SECONDS: Final = 0.2
_RENEW_SECONDS: Final = 300.0
"""The interval between checks for a renewed certificate, or for a new root."""
_PROVISIONAL_SECONDS: Final = 1.0
"""The interval between those checks while the certificate is provisional."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Certificate:
    chain_pem: bytes
    """The server's own certificate first."""
    key_pem: bytes = field(repr=False)
    is_provisional: bool = False
    """Whether to look for a better certificate later: the node was in no swarm that could sign one."""

    @property
    def fingerprint(self) -> str:
        """The SHA-256 fingerprint, in the form that browsers show."""
        return split_certificates(self.chain_pem)[0].fingerprint(SHA256()).hex(":").upper()


type GetCertificate = Callable[[], Awaitable[Certificate]]
"""Returns the dashboard's current certificate. Raises SwarmletError."""


class Dashboard:
    """The dashboard's HTTP server. On one event loop, call `start`, `open` as needed, then `stop`."""

    def __init__(
        self,
        node: Node,
        *,
        address: str = "",
        names: tuple[str, ...] = (),
        certificate: GetCertificate | None = None,
        is_always_certified: bool = False,
        shared_key: Callable[[], bytes] = bytes,
    ) -> None:
        """Configures the server without listening yet.

        `address` is HOST:PORT or "none". If it is empty, the first `open` listens on DEFAULT_ADDRESS, or on
        any free port there. `names` are the host names that browsers may use, besides addresses. Without a
        `certificate` only loopback can be served; there, TLS is used only if `is_always_certified`.
        `shared_key` returns the managers' key for signing handoff tokens.
        """
        self._node = node
        self._address = address
        self._names = (node.hostname, *names)
        self._get_certificate = certificate
        self._is_always_certified = is_always_certified
        self._shared_key = shared_key
        self._certificate: Certificate | None = None
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._renewing: asyncio.Task[None] | None = None
        self._authenticator: Authenticator | None = None
        self._runner: web.AppRunner | None = None
        self._bound = ("", 0)
        self._starting = asyncio.Lock()

    async def start(self) -> None:
        """Starts serving if an address was set.

        Raises InvalidArgument or FailedPrecondition for an address that cannot be served.
        """
        if self._address not in ("", NOWHERE):
            # The local socket is served already, so somebody may have asked for a link.
            async with self._starting:
                if self._authenticator is None:
                    await self._serve()

    async def stop(self) -> None:
        await cancel(self._renewing)
        if self._runner is not None:
            await self._runner.cleanup()

    async def open(self, request: pb.OpenDashboardRequest) -> pb.OpenDashboardResponse:
        """Returns a link that logs a user in. Raises FailedPrecondition if the dashboard is disabled."""
        if self._address == NOWHERE:
            raise FailedPrecondition(
                "this daemon has no dashboard: it was started with --dashboard-addr none"
            )
        async with self._starting:
            if self._authenticator is None:
                await self._serve()
            elif self._certificate is not None and self._certificate.is_provisional:
                await self._reload_certificate()
        assert self._authenticator is not None
        from swarmlet.dashboard.auth import LINK_SECONDS

        access = pb.AccessToken(name=request.name or "local user", role=request.role, shell=request.shell)
        host, port = self._bound
        if host in ("0.0.0.0", "::"):
            host = self._node.info().node_addr or self._node.hostname
        scheme = "http" if self._certificate is None else "https"
        return pb.OpenDashboardResponse(
            # After the #: no server and no log ever sees it.
            url=f"{scheme}://{join_address(host, port)}/login#{self._authenticator.link(access)}",
            fingerprint="" if self._certificate is None else self._certificate.fingerprint,
            valid_seconds=LINK_SECONDS,
        )

    async def _serve(self) -> None:
        """Binds the address and starts the web application, with TLS where it is required."""
        expected = f'such as {DEFAULT_ADDRESS}, or "none"'
        host, port = split_listen_address(self._address or DEFAULT_ADDRESS, "--dashboard-addr", expected)
        listener = await asyncio.to_thread(_listen, host, port, is_free_choice=not self._address)
        try:
            host, port = listener.getsockname()[:2]
            if self._is_always_certified or not (host.startswith("127.") or host == "::1"):
                await self._reload_certificate()
                self._renewing = asyncio.create_task(
                    self._reload_certificate_periodically(), name="dashboard certificate"
                )
            runner, authenticator = await asyncio.to_thread(
                _make_runner, self._node, self._names, self._shared_key
            )
            self._runner = runner
            await runner.setup()
            from aiohttp import web

            context = None if self._certificate is None else self._context
            await web.SockSite(runner, listener, ssl_context=context).start()
        except BaseException:
            listener.close()
            raise
        self._authenticator, self._bound = authenticator, (host, port)
        log.info("the dashboard is served", address=join_address(host, port))

    async def _reload_certificate(self) -> None:
        """Loads the current certificate for new connections."""
        if self._get_certificate is None:
            raise FailedPrecondition("the dashboard needs a certificate to be served to other hosts")
        certificate = await self._get_certificate()
        if certificate != self._certificate:
            await asyncio.to_thread(_load, self._context, certificate)
            self._certificate = certificate

    async def _reload_certificate_periodically(self) -> None:
        while True:
            is_provisional = self._certificate is not None and self._certificate.is_provisional
            await asyncio.sleep(_PROVISIONAL_SECONDS if is_provisional else _RENEW_SECONDS)
            try:
                await self._reload_certificate()
            except SwarmletError as error:
                log.warning("the dashboard keeps its certificate", reason=error.message)


def _load(context: ssl.SSLContext, certificate: Certificate) -> None:
    """Loads the certificate through an in-memory file, as OpenSSL needs a file. Raises FailedPrecondition."""
    file = syscalls.memfd_create("certificate")
    try:
        os.write(file, certificate.key_pem + b"\n" + certificate.chain_pem)
        # Try a scratch context first: one that refuses a certificate has lost its former one.
        for target in (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), context):
            target.load_cert_chain(f"/proc/self/fd/{file}")
    except (ssl.SSLError, OSError) as error:
        raise FailedPrecondition(
            f"the dashboard's certificate cannot be used: {error.strerror or error}"
        ) from error
    finally:
        os.close(file)


def _make_runner(
    node: Node, names: tuple[str, ...], shared_key: Callable[[], bytes]
) -> tuple[web.AppRunner, Authenticator]:
    """Builds the application's runner and authenticator. Blocks for a third of a second while loading."""
    from aiohttp import web

    from swarmlet.dashboard.application import make_application
    from swarmlet.dashboard.assets import Assets
    from swarmlet.dashboard.auth import Authenticator

    authenticator = Authenticator(node, shared_key)
    application = make_application(node, authenticator, Assets(), names)
    runner = web.AppRunner(
        application, access_log=None, handler_cancellation=True, shutdown_timeout=_STOP_SECONDS
    )
    return runner, authenticator


def _listen(host: str, port: int, *, is_free_choice: bool) -> socket.socket:
    """Opens the listening socket. If that fails and `is_free_choice`, falls back to any free port."""
    try:
        return _bind(host, port)
    except OSError as error:
        if is_free_choice:
            return _bind(host, 0)
        raise listen_error("the dashboard", host, port, "--dashboard-addr", error) from error


def _bind(host: str, port: int) -> socket.socket:
    family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
    return socket.create_server((host, port), family=family, dualstack_ipv6=family == socket.AF_INET6)
