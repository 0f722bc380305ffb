"""The cluster's root of trust: one self-signed certificate and the key that signs nodes' certificates.

Made at `swarm init` or when roots are rotated, and kept in the replicated state; the leader signs
with it. Only this module decides what a node's certificate states (node, role, cluster). It never
sees a node's private key.
"""

import hashlib
import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.api import ids, pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument

ROOT_COMMON_NAME = "swarm-ca"
ROOT_LIFETIME = timedelta(days=20 * 365)
NODE_LIFETIME = timedelta(days=90)
CERT_EXPIRY_MIN = timedelta(hours=1)
"""The shortest lifetime that a cluster may set for its nodes' certificates, as in Docker."""
PAGES_COMMON_NAME = "swarmlet dashboard"
# What browsers accept at most.
PAGES_LIFETIME = timedelta(days=397)
# Certificates that do not begin with their root are dated back by this much, for clocks that are behind.
CLOCK_SKEW = timedelta(hours=1)
# A root cannot be renewed. Its machine's clock may be a time zone ahead when it is made, and set later.
ROOT_CLOCK_SKEW = timedelta(days=1)
# Base-36 digits of a SHA-256.
DIGEST_LENGTH = 50

# Made from a random UUID, as X.667 allows everybody.
ROLE_VERSION = x509.ObjectIdentifier("2.25.112531767128995624040932249107883469032")
SIGNED_AT = x509.ObjectIdentifier(f"{ROLE_VERSION.dotted_string}.1")

WORKER_NAME = "swarm-worker"
MANAGER_NAME = "swarm-manager"
NODE_PURPOSES = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH)

SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

_CSR_BYTES_MAX = 16 * 1024
_NODE_ID = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NAMES: dict[pb.NodeRole.ValueType, str] = {
    pb.NODE_ROLE_WORKER: WORKER_NAME,
    pb.NODE_ROLE_MANAGER: MANAGER_NAME,
}


def role_name(role: pb.NodeRole.ValueType) -> str:
    """The role's name in certificates. Raises InvalidArgument for an unknown role."""
    name = _NAMES.get(role)
    if name is None:
        raise InvalidArgument(f"{role} is not a node role")
    return name


def role_from_name(name: str) -> pb.NodeRole.ValueType | None:
    """The role that a certificate's organizational unit names; None for an unknown name."""
    return next((role for role, role_name in _NAMES.items() if role_name == name), None)


def split_certificates(pem: bytes) -> list[x509.Certificate]:
    """The certificates of a PEM text, in order. Raises ValueError when there is none or one is damaged."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error


def join_certificates(certificates: list[x509.Certificate]) -> bytes:
    return b"".join(c.public_bytes(serialization.Encoding.PEM) for c in certificates)


def key_to_pem(key: SigningKey) -> bytes:
    """Returns the key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def public_key_to_der(key: CertificatePublicKeyTypes) -> bytes:
    """Encodes the key as a DER SubjectPublicKeyInfo."""
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def root_digest(certificate_pem: bytes) -> str:
    """The digest of the root in join tokens: SHA-256 over its PEM, in 50 base-36 digits.

    As in SwarmKit it is taken over the normalised PEM text (no comments, no headers, 64 columns),
    not over the DER. Raises ValueError when the text holds no certificate.
    """
    normal = join_certificates(split_certificates(certificate_pem))
    return ids.to_base36(int.from_bytes(hashlib.sha256(normal).digest(), "big"), DIGEST_LENGTH)


def node_lifetime(expiry_ns: int) -> timedelta:
    """The lifetime of a cluster's node certificates; 0 in its settings means the default."""
    return timedelta(microseconds=expiry_ns // 1000) if expiry_ns else NODE_LIFETIME


def is_confusable(root_pem: bytes, other_pem: bytes) -> bool:
    """Whether the roots share either their key, or their name and key identifier, but not both.

    Verifiers look for a certificate's issuer by name and identifier, and a rotation tracks it by its key.
    """
    root, other = split_certificates(root_pem)[0], split_certificates(other_pem)[0]
    same_name = root.subject == other.subject and _key_identifier(root) == _key_identifier(other)
    return same_name != (root.public_key() == other.public_key())


def role_version_of(leaf: x509.Certificate) -> int:
    """The version of the cluster's state that gave the node this role.

    0 if the certificate does not say: the first manager's, and those of earlier releases.
    """
    return _number_in(leaf, ROLE_VERSION)


def signing_time_of(leaf: x509.Certificate) -> datetime:
    """When a node's certificate was signed, by its signer's clock."""
    if seconds := _number_in(leaf, SIGNED_AT):
        return datetime.fromtimestamp(seconds, UTC)
    return min(leaf.not_valid_before_utc + CLOCK_SKEW, leaf.not_valid_after_utc)


@dataclass(frozen=True)
class RootCA:
    """The root certificate with its private key (PKCS #8, unencrypted PEM)."""

    certificate_pem: bytes
    private_key_pem: bytes = field(repr=False)
    cross_signed_pem: bytes = b""
    """This root's name and key signed by another root, for peers that trust only that one."""

    @classmethod
    def create(cls, now: datetime) -> RootCA:
        """A fresh root with a fresh ECDSA P-256 key, valid for 20 years from `now` (UTC)."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, ROOT_COMMON_NAME)])
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - ROOT_CLOCK_SKEW)
            .not_valid_after(now + ROOT_LIFETIME)
            # One intermediate: while roots are rotated the new one is trusted through the old one.
            .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .sign(key, hashes.SHA256())
        )
        return cls(join_certificates([certificate]), key_to_pem(key))

    def digest(self) -> str:
        """Returns the root certificate's digest, as join tokens contain it."""
        return root_digest(self.certificate_pem)

    def sign(
        self,
        csr_pem: bytes,
        *,
        node_id: str,
        role: pb.NodeRole.ValueType,
        cluster_id: str,
        now: datetime,
        lifetime: timedelta = NODE_LIFETIME,
        role_version: int = 0,
        begins_with_root: bool = True,
    ) -> bytes:
        """Issues a node's certificate for a request. Returns PEM: leaf, cross-signed root (if any), root.

        Only the request's public key is used, after checking that the request is signed with it. Valid
        until `lifetime` after `now`, but never longer than the root. It begins when the root does, so that
        no clock is too early for it; without `begins_with_root`, one hour before `now`.
        `role_version` is the version of the cluster's state that gave the node this role, see
        `role_version_of`. Raises InvalidArgument, and FailedPrecondition when the root is not valid `now`.
        """
        public_key = requested_key(csr_pem)
        # An id stands in the certificate beside the role's name; it must not pass for one.
        if not _NODE_ID.fullmatch(node_id) or node_id.startswith("swarm-"):
            raise InvalidArgument(f"{node_id!r} cannot be a node id")
        if not cluster_id or len(cluster_id) > 64:
            raise InvalidArgument(f"{cluster_id!r} cannot be a cluster id")
        if lifetime <= timedelta(0):
            raise InvalidArgument("the lifetime of a certificate must be positive")
        root = split_certificates(self.certificate_pem)[0]
        if now >= root.not_valid_after_utc:
            raise FailedPrecondition(f"the cluster's root certificate expired at {root.not_valid_after_utc}")
        if now < root.not_valid_before_utc:
            raise FailedPrecondition(
                f"the manager's clock shows {now:%Y-%m-%d %H:%M %Z}, which is before the cluster's root "
                f"certificate begins ({root.not_valid_before_utc}): set that clock"
            )
        unit = role_name(role)
        subject = [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
            x509.NameAttribute(NameOID.COMMON_NAME, node_id),
        ]
        leaf = (
            x509.CertificateBuilder()
            .subject_name(x509.Name(subject))
            .issuer_name(root.subject)
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(root.not_valid_before_utc if begins_with_root else now - CLOCK_SKEW)
            .not_valid_after(min(now + lifetime, root.not_valid_after_utc))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(NODE_PURPOSES), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(node_id), x509.DNSName(unit)]), False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .add_extension(_key_identifier_of_issuer(root), critical=False)
            .add_extension(_number_extension(ROLE_VERSION, role_version), critical=False)
            .add_extension(_number_extension(SIGNED_AT, int(now.timestamp())), critical=False)
        )
        return self._signed(leaf) + self.cross_signed_pem + self.certificate_pem

    def sign_pages(
        self,
        names: Sequence[str],
        now: datetime,
        common_name: str = PAGES_COMMON_NAME,
        lifetime: timedelta = PAGES_LIFETIME,
    ) -> tuple[bytes, bytes]:
        """Issues a web server certificate for these names and addresses. Returns it and its key as PEM.

        It names no node, so that peers do not accept it as a node's. The root comes after the leaf.
        """
        root = split_certificates(self.certificate_pem)[0]
        key = ec.generate_private_key(ec.SECP256R1())
        leaf = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]))
            .issuer_name(root.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - CLOCK_SKEW)
            .not_valid_after(min(now + lifetime, root.not_valid_after_utc))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(x509.SubjectAlternativeName([*map(_alternative_name, names)]), critical=False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(_key_identifier_of_issuer(root), critical=False)
        )
        return self._signed(leaf) + self.certificate_pem, key_to_pem(key)

    def cross_sign(self, other: RootCA) -> bytes:
        """A certificate, PEM, with another root's name and key, signed by this root.

        With it, peers that trust only this root accept certificates signed by the other one. It
        identifies the other root's key as that root itself does, so that verifiers accept either as the
        leaf's issuer.
        """
        issuer = split_certificates(self.certificate_pem)[0]
        other_root = split_certificates(other.certificate_pem)[0]
        return self._signed(
            x509.CertificateBuilder()
            .subject_name(other_root.subject)
            .issuer_name(issuer.subject)
            .public_key(other_root.public_key())
            .serial_number(x509.random_serial_number())
            # Verifiers check the issuer's dates themselves, and it may have expired.
            .not_valid_before(other_root.not_valid_before_utc)
            .not_valid_after(other_root.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(_key_identifier(other_root), critical=False)
            .add_extension(_key_identifier_of_issuer(issuer), critical=False)
        )

    def _signed(self, builder: x509.CertificateBuilder) -> bytes:
        """Signs the certificate with the root's key, and returns it as PEM."""
        # A user's key was validated when it was provided. For RSA, that takes up to a third of a second.
        key = serialization.load_pem_private_key(
            self.private_key_pem, password=None, unsafe_skip_rsa_key_validation=True
        )
        assert isinstance(key, SigningKey)
        return join_certificates([builder.sign(key, _hash_for(key))])


def requested_key(csr_pem: bytes) -> ec.EllipticCurvePublicKey:
    """The public key in a certificate request. Raises InvalidArgument unless it has signed the request."""
    if len(csr_pem) > _CSR_BYTES_MAX:
        raise InvalidArgument(f"the certificate request is larger than {_CSR_BYTES_MAX} bytes")
    try:
        request = x509.load_pem_x509_csr(csr_pem)
        key = request.public_key()
        signed = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidArgument("the certificate request is not a PEM-encoded PKCS #10 request") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise InvalidArgument("the certificate request must be for an ECDSA P-256 key")
    if not signed:
        raise InvalidArgument("the certificate request is not signed with the key that it names")
    return key


def _number_extension(oid: x509.ObjectIdentifier, number: int) -> x509.UnrecognizedExtension:
    # In DER: eight bytes, as an OCTET STRING.
    return x509.UnrecognizedExtension(oid, b"\x04\x08" + number.to_bytes(8))


def _number_in(leaf: x509.Certificate, oid: x509.ObjectIdentifier) -> int:
    """Reads a `_number_extension`; 0 if the certificate has none."""
    try:
        extension = leaf.extensions.get_extension_for_oid(oid).value
    except x509.ExtensionNotFound:
        return 0
    assert isinstance(extension, x509.UnrecognizedExtension)
    return int.from_bytes(extension.value[2:])


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _hash_for(key: SigningKey) -> hashes.SHA256 | hashes.SHA384 | hashes.SHA512:
    if isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.key_size > 256:
        return hashes.SHA384() if key.curve.key_size == 384 else hashes.SHA512()
    return hashes.SHA256()


def _key_identifier(root: x509.Certificate) -> x509.SubjectKeyIdentifier:
    """Returns the key identifier that the root states, or else the usual hash of its key.

    A root that was not made here may state another one.
    """
    try:
        return root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(root.public_key())


def _key_identifier_of_issuer(root: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_key_identifier(root))


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
