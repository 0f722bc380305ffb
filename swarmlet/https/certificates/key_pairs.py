"""Certificates for the names of routes: validates those of users and authorities, and signs the swarm's own.

Loading an RSA key can take a large part of a second: call these in a thread. Errors never show a key.
"""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.api import ids, pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.custom_root import supported_key
from swarmlet.ca.root import CLOCK_SKEW, RootCA, SigningKey, join_certificates, key_to_pem, split_certificates
from swarmlet.rules.routes.certificates import PEM_BYTES_MAX

SIGNED_LIFETIME = timedelta(days=90)
SIGNED_COMMON_NAME = "swarmlet route"

_KEY_BYTES_MAX = 8 * 1024
"""Enough for 8,192 bits of RSA; checking larger keys would take minutes."""
_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*-----END [A-Z ]*PRIVATE KEY-----")
_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
_NAME_OF_A_NODE = re.compile(rf"swarm-[^.]*|[a-z0-9]{{{ids.ID_LENGTH}}}")
_UNREADABLE = (ValueError, TypeError, UnsupportedAlgorithm, x509.DuplicateExtension)


def parse_certificate(pem: bytes, now: datetime) -> tuple[pb.IssuedCertificate, list[str]]:
    """A certificate, and warnings about it, from its chain and its key in any order.

    Raises InvalidArgument unless clients can accept it now.
    """
    if len(pem) > PEM_BYTES_MAX:
        raise InvalidArgument(f"a certificate with its chain and key may have at most {PEM_BYTES_MAX} bytes")
    key = _key(pem)
    try:
        certificates = list(dict.fromkeys(split_certificates(pem)))
        leaves = [certificate for certificate in certificates if certificate.public_key() == key.public_key()]
        if not leaves:
            raise InvalidArgument("the private key does not belong to the certificate")
        leaf = max(leaves, key=lambda certificate: certificate.not_valid_after_utc)
        _check_usable(leaf, now)
        chain = _chain_of(leaf, certificates)
        issued = _to_issued_certificate(chain, key_to_pem(key))
    except _UNREADABLE as error:
        raise InvalidArgument("no certificate was found, or one is damaged") from error
    warnings = []
    if len(chain) == 1 and leaf.issuer != leaf.subject:
        warnings.append(
            f"the certificate of its issuer, {issued.issuer}, is missing. Unless clients trust that one "
            "directly, they will refuse the certificate: add it again, with the file of its chain"
        )
    if others := len(certificates) - len(chain):
        warnings.append(f"{others} of the certificates are not part of its chain, and were left out")
    return issued, warnings


def check_signable(name: str) -> None:
    """Raises InvalidArgument for a name that the swarm's root must not sign."""
    if len(name) > 253 or not _NAME.fullmatch(name):
        raise InvalidArgument(f"{name!r} is not a host name, or a wildcard such as *.example.com")
    # Nodes recognize managers by these names in the certificates of the same root.
    if _NAME_OF_A_NODE.fullmatch(name):
        raise InvalidArgument(f"{name} could be taken for a node of the swarm: use a name with a dot")


def sign_with_root(root: RootCA, name: str, now: datetime) -> pb.IssuedCertificate:
    """Issues a server certificate for the name, without the subject of a node. Raises InvalidArgument."""
    check_signable(name)
    expiry = split_certificates(root.certificate_pem)[0].not_valid_after_utc
    if now >= expiry:
        raise InvalidArgument(f"the swarm's root certificate expired on {expiry:%Y-%m-%d}")
    chain_pem, key_pem = root.sign_pages([name], now, SIGNED_COMMON_NAME, SIGNED_LIFETIME)
    issued = _to_issued_certificate(split_certificates(chain_pem)[:1], key_pem)
    issued.signer = root.digest()
    return issued


def _key(pem: bytes) -> SigningKey:
    """Loads the only private key in the PEM data. Raises InvalidArgument."""
    blocks = set(_KEY.findall(pem))
    if not blocks:
        raise InvalidArgument("the private key is missing: give its file too")
    if len(blocks) > 1:
        raise InvalidArgument(f"{len(blocks)} private keys were given: add one certificate at a time")
    block = blocks.pop()
    if len(block) > _KEY_BYTES_MAX:
        raise InvalidArgument(f"the private key is larger than {_KEY_BYTES_MAX} bytes")
    try:
        key = serialization.load_pem_private_key(block, password=None)
    except _UNREADABLE:
        # Without its cause, which may quote what it read.
        raise InvalidArgument("the private key is damaged or encrypted") from None
    return supported_key(key, "the private key")


def _check_usable(leaf: x509.Certificate, now: datetime) -> None:
    if leaf.not_valid_after_utc <= now:
        raise InvalidArgument(f"the certificate expired on {leaf.not_valid_after_utc:%Y-%m-%d}")
    if leaf.not_valid_before_utc > now + CLOCK_SKEW:
        raise InvalidArgument(
            f"the certificate is not valid before {leaf.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        )
    if not _names_of(leaf):
        raise InvalidArgument(
            "the certificate has no host name among its subject alternative names, "
            "and clients ignore the common name"
        )
    allowed = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}
    for extension in leaf.extensions:
        if isinstance(extension.value, x509.ExtendedKeyUsage) and allowed.isdisjoint(extension.value):
            raise InvalidArgument("the certificate is not for servers: its key usage lacks serverAuth")


def _chain_of(leaf: x509.Certificate, certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Returns the leaf, followed by its issuers. A cross-signed issuer has two certificates."""
    chain = [leaf]
    for link in chain:
        chain += [other for other in certificates if other.subject == link.issuer and other not in chain]
    return chain


def _names_of(leaf: x509.Certificate) -> list[str]:
    """Returns the certificate's DNS names. The common name comes first: users know the certificate by it."""
    names = [
        name.lower()
        for extension in leaf.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value.get_values_for_type(x509.DNSName)
    ]
    common = [
        str(attribute.value).lower() for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    ]
    return sorted(dict.fromkeys(filter(_NAME.fullmatch, names)), key=lambda name: name not in common)


def _to_issued_certificate(chain: list[x509.Certificate], key_pem: bytes) -> pb.IssuedCertificate:
    leaf = chain[0]
    issuer = [
        str(attribute.value)
        for oid in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME)
        for attribute in leaf.issuer.get_attributes_for_oid(oid)
    ]
    issued = pb.IssuedCertificate(
        names=_names_of(leaf),
        issuer=", ".join(issuer)[:200],
        fingerprint=leaf.fingerprint(hashes.SHA256()).hex(),
        chain_pem=join_certificates(chain).decode(),
        key_pem=key_pem,
    )
    issued.not_before.FromDatetime(leaf.not_valid_before_utc)
    issued.not_after.FromDatetime(leaf.not_valid_after_utc)
    return issued
