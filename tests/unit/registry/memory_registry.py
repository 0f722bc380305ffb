"""A fake registry with scripted responses, and a CA for its certificate."""

import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

type Answer = tuple[int, dict[str, str], bytes]


@contextmanager
def answering(
    response: Callable[[str, BaseHTTPRequestHandler], Answer], tls: ssl.SSLContext | None = None
) -> Iterator[str]:
    """Runs an HTTP server on loopback that calls `response` for each request. Yields its address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, headers, body = response(self.path, self)
            self.send_response(status)
            for name, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        do_HEAD = do_POST = do_GET  # noqa: N815

        def log_message(self, format: str, *args: Any) -> None:
            """Suppresses the access log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def authority(path: Path, *, is_strict: bool = False) -> Callable[[Path], ssl.SSLContext]:
    """Creates a CA, and writes its certificate to `path`.

    Returns a function that issues a certificate for 127.0.0.1 into a directory, and returns the server's TLS
    context. Unless `is_strict`, they lack extensions that RFC 5280 demands, as many private certificates do.
    """
    now = datetime.now(UTC)
    key = ec.generate_private_key(ec.SECP256R1())

    def certificate(name: str, public_key: ec.EllipticCurvePublicKey, extension: x509.ExtensionType) -> bytes:
        builder = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, path.stem)]))
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(hours=1))
            .not_valid_after(now + timedelta(hours=1))
            .add_extension(extension, critical=True)
        )
        if is_strict:
            may_sign = isinstance(extension, x509.BasicConstraints)
            for required in (
                x509.SubjectKeyIdentifier.from_public_key(public_key),
                x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()),
                x509.KeyUsage(True, False, False, False, False, may_sign, False, False, False),
            ):
                builder = builder.add_extension(required, critical=False)
        return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def issue(directory: Path) -> ssl.SSLContext:
        own = ec.generate_private_key(ec.SECP256R1())
        address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
        file = directory / f"{path.stem}-server.pem"
        private = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        file.write_bytes(private + certificate("server", own.public_key(), address))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        return context

    constraints = x509.BasicConstraints(ca=True, path_length=None)
    path.write_bytes(certificate(path.stem, key.public_key(), constraints))
    return issue
