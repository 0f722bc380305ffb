"""What a stranger can send to the port where machines join: HTTP, tokens, certificate requests.

The real server of `transport.bootstrap` and the real certificate authority, with bytes given to
its protocol where TLS would have decrypted them. Nobody may get a certificate but for a
key that he has and with a token of the cluster, in the role of that token.

The input: pieces that arrive one after the other on one connection. In them `WORKER` and
`MANAGER` stand for the cluster's tokens, and a piece that begins with `=` is the body
of a well-formed request.
"""

import asyncio
import base64
import random
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.ca import tokens
from swarmlet.ca.identity import new_key_and_csr, subject_of
from swarmlet.transport.bootstrap import CERTIFICATE_PATH, ROOT_CERTIFICATE_PATH, BootstrapServer
from tests.fuzz.mutate import mutate_bytes, mutate_encoded, mutate_pieces, pack, unpack
from tests.fuzz.target import require
from tests.unit.ca.builders import Cluster as Certified
from tests.unit.control.fixtures import an_office

WORKER, MANAGER = b"@TOKEN-W".ljust(85, b"@"), b"@TOKEN-M".ljust(85, b"@")
"""As long as a token, so that the length in a head stays right."""
BODY = b"="
STUCK_SECONDS = 60.0
RESPONSE_BYTES_MAX = 1 << 20
OPEN_TURNS = 40
"""Turns of the loop that a request has to be answered, when it will be."""


class _Wire(asyncio.Transport):
    """A connection from a stranger; what the server writes is kept."""

    def __init__(self, address: str) -> None:
        super().__init__({"peername": (address, 4711)})
        self.written = bytearray()
        self.is_closed = False

    def write(self, data: Any) -> None:
        self.written += data
        require(len(self.written) < RESPONSE_BYTES_MAX, "an answer without end")

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    abort = close

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


class JoinRequests:
    about = "HTTP, tokens and certificate requests at the port where machines join"

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._office = self._loop.run_until_complete(an_office())
        self._problems: list[BaseException] = []
        server = BootstrapServer(lambda: Certified().manager("m1"), self._issue)
        self._server = server
        self._loop.set_exception_handler(lambda _, context: self._note(context))
        self._loop.run_until_complete(server.start("127.0.0.1", 0))
        self._number = 0

    def seeds(self) -> list[bytes]:
        root = b"GET " + ROOT_CERTIFICATE_PATH.encode() + b" HTTP/1.1\r\nHost: m\r\n\r\n"
        csr_pem = new_key_and_csr()[1]
        request = pb.IssueCertificateRequest(token=WORKER.decode(), csr_pem=csr_pem, hostname="beta")
        request.advertise_address = "10.0.0.2:2377"
        as_manager = pb.IssueCertificateRequest(token=MANAGER.decode(), csr_pem=csr_pem)
        whole = _http(request.SerializeToString())
        chunked = (
            b"POST "
            + CERTIFICATE_PATH.encode()
            + b" HTTP/1.1\r\nHost: m\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"5\r\nhello\r\n0\r\n\r\n"
        )
        return [
            pack([root, root]),
            pack([BODY + request.SerializeToString()]),
            pack([BODY + as_manager.SerializeToString(), root]),
            *(
                pack(
                    [BODY + pb.IssueCertificateRequest(token=request.token, csr_pem=csr).SerializeToString()]
                )
                for csr in (
                    _csr_of(ec.generate_private_key(ec.SECP384R1())),
                    _csr_of(ed25519.Ed25519PrivateKey.generate()),
                    _csr_of(rsa.generate_private_key(65537, 2048)),
                    _with_unknown_curve(csr_pem),
                    csr_pem.replace(b"CERTIFICATE REQUEST", b"PRIVATE KEY"),
                )
            ),
            pack([whole]),
            pack([whole[:100], whole[100:]]),
            pack([chunked]),
        ]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_pieces(data, rng, _mutate_piece)

    def check(self, data: bytes) -> None:
        self._problems.clear()
        self._number += 1
        pieces = [self._with_tokens(piece) for piece in unpack(data)]
        self._loop.run_until_complete(asyncio.wait_for(self._connection(pieces), STUCK_SECONDS))
        if self._problems:
            raise self._problems[0]
        self._forget_nodes()

    def close(self) -> None:
        self._loop.run_until_complete(self._server.stop())
        self._loop.close()

    def _note(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self._problems.append(error if error is not None else AssertionError(str(context.get("message"))))

    def _with_tokens(self, piece: bytes) -> bytes:
        cluster_tokens = self._office.cluster.join_tokens
        known: dict[bytes, bytes] = {
            WORKER: cluster_tokens.worker.encode(),
            MANAGER: cluster_tokens.manager.encode(),
        }
        if not piece.startswith(BODY):
            for name, token in known.items():
                piece = piece.replace(name, token)
            return piece
        body = piece[len(BODY) :]
        try:
            requested = pb.IssueCertificateRequest.FromString(body)
        except DecodeError:
            return _http(body)
        if requested.token.encode() in known:
            requested.token = known[requested.token.encode()].decode()
        return _http(requested.SerializeToString())

    async def _connection(self, pieces: list[bytes]) -> None:
        # Another address each time: who guesses is slowed down, and would only be refused.
        number = self._number % (1 << 24)
        wire = _Wire(f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}")
        protocol = (await self._server._http_server()).protocol()
        protocol.connection_made(wire)
        await _turns()
        for piece in pieces:
            if wire.is_closed:
                break
            protocol.data_received(piece)
            await _turns()
        protocol.connection_lost(None)
        await _turns()
        status = bytes(wire.written[:12])
        require(not status or status.startswith(b"HTTP/"), "not HTTP")
        require(b" 500 " not in status, f"an internal error: {bytes(wire.written[-300:])!r}")

    async def _issue(self, request: pb.IssueCertificateRequest, peer: str) -> pb.IssueCertificateResponse:
        response = await self._office.authority.issue(request, peer)
        try:
            self._judge(request, response)
        except Exception as error:
            self._problems.append(error)
        return response

    def _judge(self, request: pb.IssueCertificateRequest, response: pb.IssueCertificateResponse) -> None:
        known = self._office.cluster.join_tokens
        role = {known.worker: pb.NODE_ROLE_WORKER, known.manager: pb.NODE_ROLE_MANAGER}.get(
            request.token.strip()
        )
        require(role is not None, "a certificate without a token")
        require(response.role == role, "another role than the token's")
        leaf = x509.load_pem_x509_certificates(response.certificate_pem)[0]
        require(subject_of(leaf) == (response.node_id, role, self._office.cluster.id), "another subject")
        requested = x509.load_pem_x509_csr(request.csr_pem)
        require(requested.is_signature_valid, "a request that nobody signed")
        require(leaf.public_key() == requested.public_key(), "a certificate for another key")
        node = self._office.store.view.nodes.get(response.node_id)
        require(node is not None and node.ByteSize() < 100_000, "a node too large to keep")
        require(tokens.role_for(request.token, known) == role, "tokens read in two ways")

    def _forget_nodes(self) -> None:
        if len(self._office.store.view.nodes) > 50:
            self._office = self._loop.run_until_complete(an_office())


async def _turns() -> None:
    for _ in range(OPEN_TURNS):
        await asyncio.sleep(0)


def _http(body: bytes) -> bytes:
    head = f"POST {CERTIFICATE_PATH} HTTP/1.1\r\nHost: m\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


def _with_another_csr(body: bytes, rng: random.Random) -> bytes:
    """With what is inside the PEM changed, which a change to its text hardly ever reaches."""
    try:
        requested = pb.IssueCertificateRequest.FromString(body)
        der = base64.b64decode(b"".join(requested.csr_pem.split(b"\n")[1:-2]))
    except DecodeError, ValueError:
        return mutate_bytes(body, rng)
    requested.csr_pem = _pem(mutate_bytes(der, rng))
    return requested.SerializeToString()


def _pem(der: bytes) -> bytes:
    name = b"CERTIFICATE REQUEST-----\n"
    return b"-----BEGIN " + name + base64.encodebytes(der) + b"-----END " + name


def _with_unknown_curve(csr_pem: bytes) -> bytes:
    der = base64.b64decode(b"".join(csr_pem.split(b"\n")[1:-2]))
    return _pem(der.replace(bytes.fromhex("2a8648ce3d030107"), bytes.fromhex("2a8648ce3d030177")))


def _csr_of(key: Any) -> bytes:
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.sign(key, algorithm).public_bytes(serialization.Encoding.PEM)


def _mutate_piece(piece: bytes, rng: random.Random) -> bytes:
    if piece.startswith(BODY) and rng.random() < 0.4:
        return BODY + _with_another_csr(piece[len(BODY) :], rng)
    if piece.startswith(BODY) and rng.random() < 0.95:
        return BODY + mutate_encoded(piece[len(BODY) :], pb.IssueCertificateRequest, rng)
    return mutate_bytes(piece, rng)
