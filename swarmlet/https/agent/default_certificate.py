"""The self-signed certificate that a router shows for names without a certificate.

Without one, Traefik generates an RSA key at every change of its configuration, which tasks would wait for.
"""

from __future__ import annotations

import functools
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from swarmlet.api import pb

# No client trusts the certificate, so its dates do not matter. The end means "no expiry" (RFC 5280, 4.1.2.5).
_NOT_BEFORE, _NOT_AFTER = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


@functools.cache
def default_certificate() -> pb.KeyPair:
    """Generates the self-signed certificate and key that are used for host names without their own."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Swarmlet has no certificate for this name")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
    )
    pem = serialization.Encoding.PEM
    return pb.KeyPair(
        chain_pem=builder.sign(key, hashes.SHA256()).public_bytes(pem).decode(),
        key_pem=key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
