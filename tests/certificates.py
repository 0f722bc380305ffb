"""Certificates as public authorities issue them: a root, an intermediate, and leaves."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.api import pb
from swarmlet.ca.root import SigningKey, join_certificates, key_to_pem
from swarmlet.transport.addresses import is_ip_address

DAY = timedelta(days=1)


@dataclass(frozen=True)
class Pair:
    certificate: x509.Certificate
    key: SigningKey

    @property
    def pem(self):
        return join_certificates([self.certificate])

    @property
    def key_pem(self):
        return key_to_pem(self.key)


def an_authority(name="Test Root", issuer=None):
    return _signed(
        name, issuer, None, datetime(2020, 1, 1, tzinfo=UTC), 36500 * DAY, x509.BasicConstraints(True, None)
    )


def a_leaf(*names, issuer=None, key=None, start=None, days=90, usage=ExtendedKeyUsageOID.SERVER_AUTH):
    """Returns a leaf certificate for `names`, with its key. `key` may be a key object or PEM."""
    if isinstance(key, bytes):
        key = serialization.load_pem_private_key(key, None)
    alternative = [x509.IPAddress(ip_address(n)) if is_ip_address(n) else x509.DNSName(n) for n in names]
    extensions = [
        x509.ExtendedKeyUsage([usage]),
        *([x509.SubjectAlternativeName(alternative)] if names else []),
    ]
    start = start or datetime.now(UTC) - timedelta(minutes=1)
    return _signed(names[0] if names else "old.example.com", issuer, key, start, days * DAY, *extensions)


def a_certificate(*, days_left=None, **fields):
    """The stored object of shop.example.com; with `days_left` one was issued for 90 days."""
    certificate = pb.Certificate(id="certificate", **fields)
    certificate.spec.name = "shop.example.com"
    if days_left is not None:
        certificate.issued.not_after.FromDatetime(datetime.now(UTC) + days_left * DAY)
        certificate.issued.not_before.FromDatetime(datetime.now(UTC) + (days_left - 90) * DAY)
    return certificate


def _signed(name, issuer, key, start, lifetime, *extensions):
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    signer = issuer.key if issuer else key
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
    )
    builder = builder.not_valid_before(start).not_valid_after(start + lifetime)
    identifiers = (
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
    )
    for extension in (*extensions, *identifiers):
        builder = builder.add_extension(extension, critical=False)
    return Pair(builder.sign(signer, hashes.SHA256()), key)
