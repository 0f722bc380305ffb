"""Bootstraps a joining node: two HTTPS requests fetch the root CA and the node's first certificate.

gRPC in Python can neither make a client certificate optional nor connect without
verifying, so joining has ports of its own: see `tls_ports`. TLS 1.3, the
messages of ca.proto as bodies:

    GET  /v1/root-certificate                          -> GetRootCertificateResponse
    POST /v1/certificate       IssueCertificateRequest -> IssueCertificateResponse

The joiner first reads the root without trusting anybody and compares it with the
digest in its token (while roots are rotated there are two, and it takes the one of its
token); only then, on a second connection that is verified against that
root, it sends the token and a certificate request. Its key stays where it was made.
A node whose certificate is not valid sends only the second request, with a proof: see `renew`.
Managers call each other on the same ports, as do agents in large swarms, with certificates: see `dialer`.

Errors travel as HTTP status, gRPC code (a header) and text; no log and no error
shows a token. `node` runs the server on managers and calls `join`; the server's `issue` decides
whether a token is valid, and which id the new node gets.
"""

import asyncio
import importlib
import math
import socket
import ssl
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, cast

import grpc
import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import (
    InvalidArgument,
    PermissionDenied,
    SwarmletError,
    Unauthenticated,
    Unavailable,
    from_code,
)
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca import renewal_proof, tokens
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, join_certificates, root_digest, split_certificates
from swarmlet.transport.addresses import PORT_OFFSET, join_address, plain_host, split_address, tls_ports
from swarmlet.transport.tls import (
    Acceptor,
    anonymous_context,
    caller_host,
    first_connected,
    rotating_server_context,
)
from swarmlet.util.task_set import TaskSet

if TYPE_CHECKING:
    from aiohttp import web

    from swarmlet.transport.http import HttpServer, Response

log = structlog.get_logger(__name__)

PEER_PROTOCOL = "swarmlet-raft/1"
"""Requested in the handshake (ALPN) by a manager that calls another one for raft: see `dialer`."""
AGENT_PROTOCOL = "swarmlet-agent/1"
"""Requested by an agent for its session."""
RELAY_PROTOCOL = "swarmlet-relay/1"
"""Requested from the leader by a manager that relays agents' sessions."""

ROOT_CERTIFICATE_PATH = "/v1/root-certificate"
CERTIFICATE_PATH = "/v1/certificate"

_CODE_HEADER = "Swarmlet-Code"
_CONTENT_TYPE = "application/x-protobuf"
# Clients that have sent no request by then are disconnected.
_CONNECTION_SECONDS = 30.0
_REFUSALS_RETRIED = 8
_RETRY_SECONDS = 0.25
# Long enough for a first packet that was lost.
_CONNECT_SECONDS = 4.0
# Guesses at a token: a burst per address, then one a second.
_FAILURES_BURST = 10
_FAILURES_PER_SECOND = 1.0
_FAILURES_PEERS_MAX = 4096
_ERROR_TEXT_MAX = 500

type Admit = Callable[[asyncio.BaseTransport], asyncio.Protocol]
"""Returns what handles the connection of a caller. Raises SwarmletErrors for refused callers."""
type Issue = Callable[[pb.IssueCertificateRequest, str], Awaitable[pb.IssueCertificateResponse]]


class BootstrapServer:
    """The join server. `issue` gets the request and the peer's IP address, and raises SwarmletErrors.

    `identity_source` is asked at every handshake, so a renewed identity is shown at once.
    """

    def __init__(
        self,
        identity_source: Callable[[], Identity],
        issue: Issue,
        *,
        roots: Callable[[], bytes] | None = None,
        admit: Mapping[str, Admit] | None = None,
    ) -> None:
        """`roots` gives the PEM of every root that a token may name; by default what the node trusts.

        `admit` takes the connections of nodes that have a certificate, by the protocol that they ask for.
        """
        self._roots = roots or (lambda: identity_source().root_pem)
        self._issue = issue
        self._failures = _FailureLimit()
        self._http: HttpServer | None = None
        self._loading = TaskSet()
        admit = admit or {}
        context = rotating_server_context(identity_source, list(admit))
        self._acceptor = Acceptor(lambda: _AlpnRouter(self._accept_anonymous, admit), context)

    async def start(self, host: str, port: int) -> int:
        """Listens on one more port, and returns it (useful for 0). Raises Unavailable when it is taken."""
        try:
            return await self._acceptor.start(host, port)
        except OSError as error:
            raise Unavailable(
                f"cannot listen on {host}:{port} for joining nodes: {error.strerror or error}"
            ) from error

    async def stop(self) -> None:
        """Stops listening and ends open requests. May be called again, or without a start."""
        await self._acceptor.stop()
        await self._loading.cancel()
        if self._http is not None:
            await self._http.stop()

    def _accept_anonymous(self, transport: asyncio.Transport) -> None:
        """Pauses a joining node's connection, and passes it to the HTTP server in the background."""
        transport.pause_reading()
        self._loading.spawn(self._serve_anonymous(transport))

    async def _serve_anonymous(self, transport: asyncio.Transport) -> None:
        """Passes a paused connection to the HTTP server, once that is loaded."""
        try:
            http = await self._http_server()
        except BaseException:
            transport.abort()
            raise
        if not transport.is_closing():
            _switch_protocol(transport, http.protocol())
            transport.resume_reading()

    async def _http_server(self) -> HttpServer:
        if self._http is None:
            await _load_http()
        from swarmlet.transport.http import HttpServer

        self._http = self._http or HttpServer(self._respond, timeout_seconds=_CONNECTION_SECONDS)
        return self._http

    async def _respond(self, request: web.BaseRequest, body: bytes) -> Response:
        """Handles the request of a node without a certificate."""
        if (request.method, request.raw_path) == ("GET", ROOT_CERTIFICATE_PATH):
            return _respond(pb.GetRootCertificateResponse(certificate_pem=self._roots()))
        if (request.method, request.raw_path) == ("POST", CERTIFICATE_PATH):
            return await self._certificate(body, plain_host(request.remote or ""))
        return _error_response(404, grpc.StatusCode.NOT_FOUND, "this port serves only joining nodes")

    async def _certificate(self, body: bytes, peer: str) -> Response:
        """Handles a certificate request. Failed attempts are rate-limited by address."""
        now = asyncio.get_running_loop().time()
        wait_seconds = self._failures.wait_seconds(peer, now)
        if wait_seconds > 0:
            text = f"too many failed attempts to join from {peer}; try again in {math.ceil(wait_seconds)} s"
            return _error_response(429, grpc.StatusCode.UNAVAILABLE, text)
        try:
            response = await self._issue(_parse_request(body), peer)
        except SwarmletError as error:
            if isinstance(error, (InvalidArgument, Unauthenticated, PermissionDenied)):
                self._failures.note(peer, now)
            log.warning("join refused", peer=peer, reason=error.message, may_repeat=True)
            return _error_response(error.http_status, error.code, error.message)
        except Exception as error:
            # Formatted here: a log renderer may show local variables, and the token is among them.
            trace = "".join(traceback.format_exception(error))
            log.error("join failed", peer=peer, trace=trace)
            return _error_response(500, grpc.StatusCode.INTERNAL, "internal error; see the manager's log")
        return _respond(response)


class _AlpnRouter(asyncio.Protocol):
    """Passes each connection to the protocol that was agreed on in its handshake."""

    def __init__(self, joins: Callable[[asyncio.Transport], None], admit: Mapping[str, Admit]) -> None:
        self._joins = joins
        self._admit = admit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio.Transport.
        transport = cast(asyncio.Transport, transport)
        connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        agreed = connection.selected_alpn_protocol() if connection is not None else None
        admit = self._admit.get(agreed or "")
        if admit is None:
            self._joins(transport)
            return
        try:
            protocol = admit(transport)
        except SwarmletError as error:
            log.warning(
                "connection refused", peer=caller_host(transport), reason=error.message, may_repeat=True
            )
            # Not closed: that would wait for the other side to agree.
            transport.abort()
            return
        _switch_protocol(transport, protocol)


def _switch_protocol(transport: asyncio.Transport, protocol: asyncio.Protocol) -> None:
    transport.set_protocol(protocol)
    protocol.connection_made(transport)


async def _load_http() -> None:
    """Imports `transport.http` without blocking the event loop. Most runs of a daemon see no join."""
    await asyncio.to_thread(importlib.import_module, "swarmlet.transport.http")


async def join(
    address: str,
    token: str,
    *,
    availability: pb.NodeAvailability.ValueType = pb.NODE_AVAILABILITY_ACTIVE,
    hostname: str = "",
    advertise_address: str = "",
    timeout_seconds: float = 10.0,
) -> tuple[Identity, pb.IssueCertificateResponse]:
    """Gets this machine an identity from the manager at `address` (HOST:PORT of the cluster's port).

    Raises InvalidArgument for an invalid token or address, Unauthenticated when the manager is not
    of the token's cluster (the token was then not sent), Unavailable when it cannot be reached or
    does not answer in time, and the manager's own errors.
    """
    parsed = tokens.parse(token)
    async with _manager_client(address, timeout_seconds) as client:
        root_pem = await client.trusted_root(parsed.digest)
        key_pem, csr_pem = new_key_and_csr()
        request = pb.IssueCertificateRequest(
            token=token.strip(),
            csr_pem=csr_pem,
            availability=availability,
            hostname=hostname,
            advertise_address=advertise_address,
            feature_level=FEATURE_LEVEL,
        )
        response = await client.call(
            CERTIFICATE_PATH, anonymous_context(root_pem), pb.IssueCertificateResponse, request
        )
    return _verified_identity(address, response, key_pem, root_pem), response


async def renew(
    address: str, identity: Identity, token: str = "", *, timeout_seconds: float = 10.0
) -> tuple[Identity, pb.IssueCertificateResponse]:
    """Gets the next certificate for a node that cannot connect with its last one. Raises as `join`.

    The manager must have a certificate under the roots that the node trusts.
    """
    key_pem, csr_pem = new_key_and_csr()
    request = pb.IssueCertificateRequest(
        csr_pem=csr_pem,
        feature_level=FEATURE_LEVEL,
        renewal=renewal_proof.prove(identity, csr_pem, token.strip()),
    )
    async with _manager_client(address, timeout_seconds) as client:
        response = await client.call(
            CERTIFICATE_PATH, anonymous_context(identity.root_pem), pb.IssueCertificateResponse, request
        )
    return _verified_identity(address, response, key_pem, identity.root_pem), response


@asynccontextmanager
async def _manager_client(address: str, timeout_seconds: float) -> AsyncGenerator[_Client]:
    """Yields a client that has found the manager's port, and limits the time of the block."""
    host, port = split_address(address)
    if port + PORT_OFFSET > 65535:
        raise InvalidArgument(f"invalid address {address!r}: nodes join at the port after {port}")
    client = _Client(host, port, shown_as=address.strip())
    await _load_http()
    try:
        async with asyncio.timeout(timeout_seconds):
            await client.find_port()
            yield client
    except TimeoutError as error:
        raise Unavailable(
            f"the manager at {address} did not answer within {timeout_seconds:g} s; {client.what_to_check}"
        ) from error


class _Client:
    """The joiner's two requests to one manager; every error names the address that the user gave."""

    def __init__(self, host: str, cluster_port: int, *, shown_as: str) -> None:
        self._host = host
        self._ports = tls_ports(cluster_port)
        self._port = self._ports[0]
        self._address = shown_as
        alternates = "".join(f" (or {port})" for port in self._ports[1:])
        self.what_to_check = (
            "check the address, that a manager runs there, and that its TCP ports "
            f"{cluster_port} and {self._port}{alternates} can be reached from here"
        )

    async def find_port(self) -> None:
        """Chooses the port that the firewall lets through. Raises Unavailable."""
        try:
            with await self._connect() as connection:
                self._port = connection.getpeername()[1]
        except OSError as error:
            raise Unavailable(
                f"cannot connect to the manager at {self._address}: {error.strerror or error}; "
                f"{self.what_to_check}"
            ) from error

    async def trusted_root(self, digest: str) -> bytes:
        """The manager's root certificate that matches the digest. Raises Unauthenticated if none does."""
        response = await self.call(
            ROOT_CERTIFICATE_PATH, _unverified_context(), pb.GetRootCertificateResponse
        )
        try:
            roots = [join_certificates([c]) for c in split_certificates(response.certificate_pem)]
        except ValueError as error:
            raise self._not_a_manager() from error
        digests = [root_digest(root) for root in roots]
        if digest not in digests:
            raise Unauthenticated(
                f"remote CA does not match fingerprint. Expected: {digest}, got {', '.join(digests)}. "
                f"The token belongs to another swarm than the manager at {self._address}, "
                "or to a root CA that was rotated since, or someone is intercepting the connection"
            )
        return roots[digests.index(digest)]

    async def call[R: (pb.GetRootCertificateResponse, pb.IssueCertificateResponse)](
        self,
        path: str,
        context: ssl.SSLContext,
        response: type[R],
        request: pb.IssueCertificateRequest | None = None,
    ) -> R:
        """Sends a GET, or a POST of `request`, and decodes the response. Raises SwarmletErrors."""
        from swarmlet.transport.http import fetch

        try:
            status, headers, body = await fetch(
                "POST" if request else "GET",
                f"https://{join_address(self._host, self._port)}{path}",
                {"Content-Type": _CONTENT_TYPE},
                request.SerializeToString() if request else b"",
                context=context,
                # Managers are known by their role, which is in their certificate, not by their address.
                server_name=MANAGER_NAME,
            )
        except ssl.SSLCertVerificationError as error:
            raise Unauthenticated(
                f"the manager at {self._address} could not prove that it is one of the token's swarm "
                f"({error.verify_message}); the token was not sent. "
                "Check the address, and that the clocks of both machines agree"
            ) from error
        except OSError as error:
            raise self._not_a_manager() from error
        if status != 200:
            secret = (request.token or request.renewal.token) if request else ""
            raise self._error_from_response(headers.get(_CODE_HEADER), body, secret)
        try:
            return response.FromString(body)
        except DecodeError as error:
            raise self._not_a_manager() from error

    async def _connect(self) -> socket.socket:
        """Connects to a join port. Retries refusals briefly: a restarting manager closes its ports."""
        for _ in range(_REFUSALS_RETRIED):
            try:
                return await first_connected(self._host, self._ports, seconds_max=_CONNECT_SECONDS)
            except ConnectionRefusedError:
                await asyncio.sleep(_RETRY_SECONDS)
        return await first_connected(self._host, self._ports, seconds_max=_CONNECT_SECONDS)

    def _error_from_response(self, code_name: str | None, body: bytes, secret: str) -> SwarmletError:
        """Returns the manager's error, with the token redacted."""
        code = next((c for c in grpc.StatusCode if c.name == code_name), None)
        if code is None:
            return self._not_a_manager()
        text = body.decode("utf-8", "replace")
        if secret:
            text = text.replace(secret, "(token)").replace(secret.rpartition("-")[2], "(secret)")
        return from_code(code, "".join(c for c in text if c.isprintable())[:_ERROR_TEXT_MAX])

    def _not_a_manager(self) -> Unavailable:
        return Unavailable(f"the server at {self._address} is not a Swarmlet manager; {self.what_to_check}")


class _FailureLimit:
    """How many failed attempts an address has left: a token bucket each, for a bounded number of them."""

    def __init__(self) -> None:
        # Address -> (failures not yet forgiven, when counted), the most recent last.
        self._failures: dict[str, tuple[float, float]] = {}

    def wait_seconds(self, peer: str, now: float) -> float:
        """How long the address must wait before its next attempt; 0 if it need not."""
        over = self._count(peer, now) + 1 - _FAILURES_BURST
        return max(0.0, over / _FAILURES_PER_SECOND)

    def note(self, peer: str, now: float) -> None:
        """Counts a failed attempt from this address."""
        count = self._count(peer, now) + 1
        self._failures.pop(peer, None)
        self._failures[peer] = (count, now)
        if len(self._failures) > _FAILURES_PEERS_MAX:
            del self._failures[next(iter(self._failures))]

    def _count(self, peer: str, now: float) -> float:
        """Returns the address's failure count, which decays with time."""
        count, at = self._failures.get(peer, (0.0, now))
        return max(0.0, count - (now - at) * _FAILURES_PER_SECOND)


def _verified_identity(
    address: str, response: pb.IssueCertificateResponse, key_pem: bytes, root_pem: bytes
) -> Identity:
    """Builds the identity from the response. Raises Unavailable for an unusable or mismatched certificate."""
    try:
        identity = Identity.from_pem(
            certificate_pem=response.certificate_pem,
            key_pem=key_pem,
            root_pem=response.trusted_roots_pem or root_pem,
        )
    except InvalidArgument as error:
        raise Unavailable(
            f"the manager at {address} answered with an unusable certificate: {error}"
        ) from error
    stated = (response.node_id, response.role, response.cluster_id)
    if (identity.node_id, identity.role, identity.cluster_id) != stated:
        raise Unavailable(f"the manager at {address} answered with the certificate of another node")
    return identity


def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _parse_request(body: bytes) -> pb.IssueCertificateRequest:
    try:
        return pb.IssueCertificateRequest.FromString(body)
    except DecodeError as error:
        raise InvalidArgument("the request is not an IssueCertificateRequest") from error


def _respond(message: pb.GetRootCertificateResponse | pb.IssueCertificateResponse) -> Response:
    return 200, {"Content-Type": _CONTENT_TYPE}, message.SerializeToString()


def _error_response(status: int, code: grpc.StatusCode, text: str) -> Response:
    return status, {"Content-Type": "text/plain; charset=utf-8", _CODE_HEADER: code.name}, text.encode()
