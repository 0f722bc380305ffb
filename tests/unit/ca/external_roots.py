"""Valid and invalid root CAs of the kinds that users supply."""

import hashlib
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import NameOID

from swarmlet.ca.root import SigningKey

NOW = datetime.now(UTC).replace(microsecond=0)
PROVIDED = "the users' own root"


def ecdsa(curve: ec.EllipticCurve | None = None) -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(curve or ec.SECP256R1())


def rsa_key(bits: int = 2048) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, bits)


def pem_of(key: SigningKey | ed25519.Ed25519PrivateKey, *, password: bytes = b"") -> bytes:
    """Returns the key as OpenSSL writes it: "EC PRIVATE KEY" or "RSA PRIVATE KEY" where possible."""
    protection: serialization.KeySerializationEncryption = serialization.NoEncryption()
    if password:
        protection = serialization.BestAvailableEncryption(password)
    form = serialization.PrivateFormat.PKCS8
    if isinstance(key, SigningKey) and not password:
        form = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, form, protection)


def public_key_bytes(key: SigningKey) -> bytes:
    return key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def root_of(
    key: SigningKey,
    *,
    signer: SigningKey | None = None,
    is_ca: bool = True,
    path_length: int | None = None,
    signs: bool = True,
    begins: datetime = NOW - timedelta(hours=1),
    ends: datetime = NOW + timedelta(days=3650),
    extra: x509.ExtensionType | None = None,
    is_critical: bool = True,
    name: str = PROVIDED,
    identifier: bytes | None = None,
) -> bytes:
    """PEM of a root certificate for `key`; self-signed unless another signer is given.

    Its default key identifier differs from the one that most software would compute.
    """
    if identifier is None:
        identifier = hashlib.sha256(public_key_bytes(key)).digest()[:16]
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)] if name else [])
    issuer = subject
    if signer is not None:
        issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "somebody above")])
    usage = x509.KeyUsage(not signs, False, False, False, False, signs, signs, False, False)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=path_length), critical=True)
        .add_extension(usage, critical=True)
    )
    if identifier:
        builder = builder.add_extension(x509.SubjectKeyIdentifier(identifier), critical=False)
    if extra is not None:
        builder = builder.add_extension(extra, critical=is_critical)
    return builder.sign(signer or key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
