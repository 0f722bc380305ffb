"""Validates a root CA that the user provides, and whether a swarm can use it.

For `swarm init --ca-cert` and `swarm ca --rotate --ca-cert`. Errors are raised before anything is
changed, and never show the key.
"""

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.root import (
    NODE_PURPOSES,
    RootCA,
    SigningKey,
    join_certificates,
    key_to_pem,
    split_certificates,
)

LIFE_LEFT_MIN = timedelta(days=365)
"""SwarmKit's limit: a root that expires sooner would soon have to be rotated."""
RSA_BITS_MIN = 2048


_FILE_BYTES_MAX = 64 * 1024
_CURVES = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_CRITICAL_KNOWN = (x509.BasicConstraints, x509.KeyUsage)


def provided_root(certificate_pem: bytes, key_pem: bytes, now: datetime) -> RootCA:
    """The root CA from a certificate and its key, both PEM. Raises InvalidArgument if they cannot be one."""
    if not certificate_pem.strip():
        raise InvalidArgument("if a signing CA key is provided, the signing CA cert must also be provided")
    if not key_pem.strip():
        raise InvalidArgument(
            "the CA certificate needs its key: the swarm signs its nodes' certificates with it"
        )
    certificate = _parse_certificate(certificate_pem)
    _check_is_root(certificate)
    _check_dates(certificate, now)
    key = _parse_key(key_pem)
    if key.public_key() != certificate.public_key():
        raise InvalidArgument("the CA key does not belong to the CA certificate")
    return RootCA(join_certificates([certificate]), key_to_pem(key))


def supported_key(key: object, what: str) -> SigningKey:
    """Returns the key if its algorithm and size are supported. Raises InvalidArgument about `what`."""
    if isinstance(key, rsa.RSAPrivateKey) and key.key_size >= RSA_BITS_MIN:
        return key
    if isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, _CURVES):
        return key
    raise InvalidArgument(
        f"{what} must be RSA of at least {RSA_BITS_MIN} bits, or ECDSA on P-256, P-384 or P-521"
    )


def _parse_certificate(pem: bytes) -> x509.Certificate:
    if len(pem) > _FILE_BYTES_MAX:
        raise InvalidArgument(f"the CA certificate is larger than {_FILE_BYTES_MAX} bytes")
    try:
        certificates = split_certificates(pem)
    except ValueError as error:
        raise InvalidArgument("could not parse the desired CA certificate: it is not valid PEM") from error
    if len(certificates) != 1:
        raise InvalidArgument("the desired CA certificate cannot contain multiple certificates")
    return certificates[0]


def _check_is_root(certificate: x509.Certificate) -> None:
    try:
        certificate.verify_directly_issued_by(certificate)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm) as error:
        raise InvalidArgument(
            "the CA certificate is not self-signed: a swarm trusts one root, and nothing above it"
        ) from error
    if not list(certificate.subject):
        raise InvalidArgument("the CA certificate has no subject that others could name as their issuer")
    try:
        extensions = certificate.extensions
    except (ValueError, x509.DuplicateExtension) as error:
        raise InvalidArgument("the CA certificate has extensions that cannot be read") from error
    constraints = _extension(extensions, x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        raise InvalidArgument(
            "the CA certificate is not one of a CA: its basic constraints do not say so (CA:TRUE)"
        )
    if constraints.path_length == 0:
        raise InvalidArgument(
            "the CA certificate allows no CA below it (pathlen:0), which the rotation to a later root needs"
        )
    if _extension(extensions, x509.SubjectKeyIdentifier) is None:
        raise InvalidArgument(
            "the CA certificate has no subject key identifier, which tells roots of one name apart"
        )
    usage = _extension(extensions, x509.KeyUsage)
    if usage is not None and not usage.key_cert_sign:
        raise InvalidArgument("the CA certificate may not sign certificates: its key usage lacks keyCertSign")
    for extension in extensions:
        if extension.critical and not isinstance(extension.value, _CRITICAL_KNOWN):
            raise InvalidArgument(
                f"the CA certificate has a critical extension ({extension.oid.dotted_string}) "
                "that a swarm cannot honour"
            )
    _check_restrictions(extensions)


def _check_restrictions(extensions: x509.Extensions) -> None:
    """Refuses restrictions that exclude nodes' certificates. TLS enforces them even if not critical."""
    purposes = _extension(extensions, x509.ExtendedKeyUsage)
    if purposes is not None and not set(purposes).issuperset(NODE_PURPOSES):
        raise InvalidArgument(
            "nodes are TLS servers and clients: the CA certificate's extended key usage must be absent, or "
            "have both serverAuth and clientAuth"
        )
    constraints = _extension(extensions, x509.NameConstraints)
    permitted = constraints.permitted_subtrees if constraints else None
    if any(isinstance(name, x509.DNSName | x509.DirectoryName) for name in permitted or ()):
        raise InvalidArgument(
            "the CA certificate's name constraints do not permit the nodes' names: use a root without them"
        )


def _check_dates(certificate: x509.Certificate, now: datetime) -> None:
    """Raises InvalidArgument unless the certificate is valid now, and for at least LIFE_LEFT_MIN."""
    if certificate.not_valid_before_utc > now:
        raise InvalidArgument(
            f"the CA certificate is not valid before {certificate.not_valid_before_utc}; check the clock"
        )
    if certificate.not_valid_after_utc <= now:
        raise InvalidArgument(f"the CA certificate expired at {certificate.not_valid_after_utc}")
    if certificate.not_valid_after_utc < now + LIFE_LEFT_MIN:
        raise InvalidArgument(
            f"CA certificate expires too soon: at {certificate.not_valid_after_utc}, "
            f"less than {LIFE_LEFT_MIN.days} days from now"
        )


def _parse_key(pem: bytes) -> SigningKey:
    if len(pem) > _FILE_BYTES_MAX:
        raise InvalidArgument(f"the CA key is larger than {_FILE_BYTES_MAX} bytes")
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except TypeError as error:
        raise InvalidArgument("the CA key is encrypted: give it without a passphrase") from error
    except ValueError, UnsupportedAlgorithm:
        # Without its cause, which may quote what it read.
        raise InvalidArgument("the CA key is not a private key in PEM") from None
    return supported_key(key, "the CA key")


def _extension[Extension: x509.ExtensionType](
    extensions: x509.Extensions, kind: type[Extension]
) -> Extension | None:
    try:
        return extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None
