"""A node's identity: its key, its certificate and the root CA that it trusts, and their file.

The node keeps one Identity, replaces it when it is renewed, and hands it to
everything that speaks TLS. The private key is made here and leaves the process
only into the identity's file. Reading and writing block for a few milliseconds
(fsync): call them in a thread from an event loop.
"""

import base64
import random
import textwrap
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.ca.keyring import KeyRing, SealBroken
from swarmlet.ca.root import (
    join_certificates,
    key_to_pem,
    public_key_to_der,
    role_from_name,
    signing_time_of,
    split_certificates,
)
from swarmlet.util.files import replace_file

# Key, leaf, intermediates and roots are in one file, so that one rename replaces them together: a
# crash can never leave the key of one certificate beside another certificate.
FILE_NAME = "identity.pem"

# Early, because a node can stay offline only for the rest of the lifetime: 72 of 90 days.
_RENEW_EARLIEST = 0.1
RENEW_LATEST = 0.2
_KEY_END = b"-----END PRIVATE KEY-----\n"
_SEALED_KEY_BEGIN = b"-----BEGIN SEALED PRIVATE KEY-----\n"
_SEALED_KEY_END = b"-----END SEALED PRIVATE KEY-----\n"
_SEAL_CONTEXT = b"swarmlet identity key"


@dataclass(frozen=True)
class Identity:
    """One node's certificate with its key. Never changed: a renewal makes a new one."""

    node_id: str
    role: pb.NodeRole.ValueType
    cluster_id: str
    certificate_pem: bytes
    """The leaf, then intermediates if any: presented to peers."""
    key_pem: bytes = field(repr=False)
    root_pem: bytes
    """Every root that this node trusts: several during a rotation."""
    issuer_subject: bytes
    """The name of the leaf's issuer, DER."""
    issuer_public_key: bytes
    """The key of the leaf's issuer: a SubjectPublicKeyInfo, DER."""
    issuer_not_before: datetime
    not_before: datetime
    not_after: datetime
    signed_at: datetime

    @classmethod
    def from_pem(cls, *, certificate_pem: bytes, key_pem: bytes, root_pem: bytes) -> Identity:
        """The identity that a certificate (leaf first) states, after checking that the parts belong together.

        The key must be the leaf's, and the leaf signed by one of the roots or by an intermediate that
        is; other self-signed certificates after the leaf are dropped. Dates are not checked: a node
        that was off for long must still know its identity. Raises InvalidArgument.
        """
        leaf, *others = parse_certificates(certificate_pem, "the certificate")
        intermediates = [other for other in others if not is_signed_by(other, other)]
        roots = parse_certificates(root_pem, "the root certificate")
        try:
            key = serialization.load_pem_private_key(key_pem, password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise InvalidArgument("the private key is not an unencrypted PEM key") from error
        if key.public_key() != leaf.public_key():
            raise InvalidArgument("the private key does not belong to the certificate")
        issuer = _issuer(leaf, intermediates, roots)
        if issuer is None:
            raise InvalidArgument("the certificate was not signed by the root certificate")
        node_id, role, cluster_id = subject_of(leaf)
        return cls(
            node_id=node_id,
            role=role,
            cluster_id=cluster_id,
            certificate_pem=join_certificates([leaf, *intermediates]),
            key_pem=key_pem,
            root_pem=join_certificates(roots),
            issuer_subject=issuer.subject.public_bytes(),
            issuer_public_key=public_key_to_der(issuer.public_key()),
            issuer_not_before=issuer.not_valid_before_utc,
            not_before=leaf.not_valid_before_utc,
            not_after=leaf.not_valid_after_utc,
            signed_at=signing_time_of(leaf),
        )

    @property
    def lifetime(self) -> timedelta:
        """The time from the certificate's signing (not its backdated start) to its expiry."""
        return self.not_after - self.signed_at

    def is_valid(self, now: datetime) -> bool:
        return self.not_before <= now <= self.not_after

    def with_roots(self, root_pem: bytes) -> Identity:
        """The same certificate with other trusted roots. Raises InvalidArgument if none has signed it."""
        return Identity.from_pem(
            certificate_pem=self.certificate_pem, key_pem=self.key_pem, root_pem=root_pem
        )

    def tls_info(self) -> pb.TLSInfo:
        """The node's report about its certificate: the roots that it trusts, and the signer."""
        return pb.TLSInfo(
            trust_root=self.root_pem.decode("ascii"),
            cert_issuer_subject=self.issuer_subject,
            cert_issuer_public_key=self.issuer_public_key,
        )

    def renew_at(self, rng: random.Random) -> datetime:
        """Returns when to renew the certificate: after a random 10-20 % of its lifetime."""
        return self.signed_at + self.lifetime * rng.uniform(_RENEW_EARLIEST, RENEW_LATEST)

    def save(self, directory: Path, ring: KeyRing | None = None) -> None:
        """Writes the identity's file (mode 0600); a crash leaves either the old or the new one.

        With a ring the private key is sealed. Creates a missing directory (0700). Raises
        FailedPrecondition when the file system refuses; the old file is then still there. One writer at
        a time.
        """
        path = directory / FILE_NAME
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            key = self.key_pem if ring is None else _sealed(self.key_pem, ring)
            replace_file(path, [key, self.certificate_pem, self.root_pem])
            # A crash of an older version may have left a key there.
            path.with_name(f"{FILE_NAME}.new").unlink(missing_ok=True)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot save this node's identity in {path}: {error.strerror or error}"
            ) from error

    @classmethod
    def load(cls, directory: Path, ring: KeyRing | None = None) -> Identity | None:
        """The identity saved in a directory; None when there is none.

        Raises FailedPrecondition, naming the file, when it cannot be read, is damaged,
        was sealed with a key that is not in the ring, or its parts do not belong together.
        """
        path = directory / FILE_NAME
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise FailedPrecondition(
                f"cannot read this node's identity {path}: {error.strerror or error}"
            ) from error
        try:
            return _decode(_opened(data, ring))
        except InvalidArgument as error:
            raise FailedPrecondition(
                f"this node's identity {path} is damaged: {error}; put the file back from a copy, "
                'or leave with "swarmlet swarm leave --force" and join again'
            ) from error


def is_sealed(directory: Path) -> bool:
    """Whether the key of the identity in a directory is sealed; False when there is none. Raises OSError."""
    try:
        with (directory / FILE_NAME).open("rb") as file:
            return file.read(len(_SEALED_KEY_BEGIN)) == _SEALED_KEY_BEGIN
    except FileNotFoundError:
        return False


def new_key_and_csr() -> tuple[bytes, bytes]:
    """A fresh ECDSA P-256 key (PKCS #8 PEM, unencrypted) and a request for a certificate for it (PEM).

    The request's subject is empty: the signer decides who the node is.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return key_to_pem(key), request.public_bytes(serialization.Encoding.PEM)


def subject_of(leaf: x509.Certificate) -> tuple[str, pb.NodeRole.ValueType, str]:
    """Returns the node id, role and cluster id that a node's certificate states. Raises InvalidArgument."""
    values = []
    for oid in (NameOID.COMMON_NAME, NameOID.ORGANIZATIONAL_UNIT_NAME, NameOID.ORGANIZATION_NAME):
        attributes = leaf.subject.get_attributes_for_oid(oid)
        # More than one could mean different things to different readers.
        if len(attributes) != 1 or not attributes[0].value:
            raise InvalidArgument("the certificate does not name exactly one node, one role and one cluster")
        values.append(str(attributes[0].value))
    node_id, unit, cluster_id = values
    role = role_from_name(unit)
    if role is None:
        raise InvalidArgument(f"the certificate names an unknown role, {unit!r}")
    return node_id, role, cluster_id


def _sealed(key_pem: bytes, ring: KeyRing) -> bytes:
    """Encrypts the private key, and returns it as a PEM-like block for the identity file."""
    encoded = base64.b64encode(ring.seal(key_pem, _SEAL_CONTEXT)).decode()
    lines = "\n".join(textwrap.wrap(encoded, 64))
    return _SEALED_KEY_BEGIN + lines.encode() + b"\n" + _SEALED_KEY_END


def _opened(data: bytes, ring: KeyRing | None) -> bytes:
    """The content of an identity's file with the key in the clear. Raises InvalidArgument."""
    if not data.startswith(_SEALED_KEY_BEGIN):
        return data
    if ring is None:
        raise InvalidArgument("the private key is sealed")
    block, end, rest = data.removeprefix(_SEALED_KEY_BEGIN).partition(_SEALED_KEY_END)
    if not end:
        raise InvalidArgument("the sealed private key is incomplete")
    try:
        return ring.open(base64.b64decode(block), _SEAL_CONTEXT) + rest
    except (ValueError, SealBroken) as error:
        raise InvalidArgument(f"the sealed private key cannot be opened: {error}") from error


def _decode(data: bytes) -> Identity:
    """Parses the decrypted content of an identity file. Raises InvalidArgument."""
    if not data:
        raise InvalidArgument("the file is empty")
    key_pem, end, certificates_pem = data.partition(_KEY_END)
    if not end:
        raise InvalidArgument("the private key is incomplete")
    # Parsing skips what is no whole PEM block, so a cut in the last one is looked for here.
    if certificates_pem.count(b"-----BEGIN") != certificates_pem.count(b"-----END CERTIFICATE-----\n"):
        raise InvalidArgument("a certificate is incomplete")
    roots = [c for c in parse_certificates(certificates_pem, "the certificate")[1:] if is_signed_by(c, c)]
    if not roots:
        raise InvalidArgument("the root certificate is missing")
    return Identity.from_pem(
        certificate_pem=certificates_pem, key_pem=key_pem + end, root_pem=join_certificates(roots)
    )


def parse_certificates(pem: bytes, what: str) -> list[x509.Certificate]:
    """Parses all certificates in PEM text. Raises InvalidArgument, which names the text as `what`."""
    try:
        certificates = split_certificates(pem)
        for certificate in certificates:
            # These fields are parsed lazily. Reading them now finds any damage here.
            certificate.public_key()
            _ = certificate.subject, certificate.issuer, certificate.extensions
            _ = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.DuplicateExtension) as error:
        raise InvalidArgument(f"{what} is not valid PEM") from error
    return certificates


def _issuer(
    leaf: x509.Certificate, intermediates: list[x509.Certificate], roots: list[x509.Certificate]
) -> x509.Certificate | None:
    """Returns the root or intermediate that signed the leaf; None if the chain reaches no root."""
    trusted = [cert for cert in intermediates if any(is_signed_by(cert, root) for root in roots)]
    return next((cert for cert in (*roots, *trusted) if is_signed_by(leaf, cert)), None)


def is_signed_by(leaf: x509.Certificate, root: x509.Certificate) -> bool:
    try:
        leaf.verify_directly_issued_by(root)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True
