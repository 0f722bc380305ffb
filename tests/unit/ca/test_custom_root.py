"""Validation of a root CA that the user supplies."""

from collections.abc import Callable
from datetime import timedelta
from unittest import mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.custom_root import provided_root
from swarmlet.ca.root import SigningKey, root_digest
from tests.unit.ca.external_roots import NOW, ecdsa, pem_of, root_of, rsa_key

KEY = ecdsa()
KEY_PEM = pem_of(KEY)
GOOD = root_of(KEY)


@pytest.mark.integration
@pytest.mark.parametrize(
    "key",
    [
        lambda: KEY,
        lambda: ecdsa(ec.SECP384R1()),
        lambda: ecdsa(ec.SECP521R1()),
        lambda: rsa_key(2048),
        lambda: rsa_key(3072),
    ],
)
def test_root_certificates_of_all_common_kinds_are_accepted(key: Callable[[], SigningKey]) -> None:
    made = key()
    certificate = root_of(made)

    root = provided_root(b"a comment\n" + certificate, pem_of(made), NOW)

    assert root.certificate_pem == certificate
    assert root.digest() == root_digest(certificate)


@pytest.mark.parametrize(
    ("certificate", "text"),
    [
        (b"", "cert must also be provided"),
        (b"nonsense", "not valid PEM"),
        (GOOD[:200], "not valid PEM"),
        (GOOD + GOOD, "cannot contain multiple certificates"),
        (b"#" * (65 << 10), "larger than"),
        (root_of(KEY, signer=ecdsa()), "not self-signed"),
        (root_of(KEY, is_ca=False), "not one of a CA"),
        (root_of(KEY, path_length=0), "pathlen:0"),
        (root_of(KEY, signs=False), "keyCertSign"),
        (root_of(KEY, name=""), "no subject"),
        (root_of(KEY, identifier=b""), "no subject key identifier"),
        (root_of(KEY, ends=NOW - timedelta(minutes=1)), "expired at"),
        (root_of(KEY, ends=NOW + timedelta(days=300)), "expires too soon"),
        (root_of(KEY, begins=NOW + timedelta(days=1)), "not valid before"),
        (
            root_of(KEY, extra=x509.NameConstraints([x509.DNSName("example.org")], None)),
            "critical extension",
        ),
        (
            root_of(KEY, extra=x509.NameConstraints([x509.DNSName("example.org")], None), is_critical=False),
            "name constraints",
        ),
        (
            root_of(KEY, extra=x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]), is_critical=False),
            "both serverAuth and clientAuth",
        ),
    ],
)
def test_a_certificate_that_cannot_be_a_swarms_root_is_refused(certificate: bytes, text: str) -> None:
    with pytest.raises(InvalidArgument, match=text):
        provided_root(certificate, KEY_PEM, NOW)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"", "needs its key"),
        (b"nonsense", "not a private key"),
        (GOOD, "not a private key"),
        (KEY_PEM[:100], "not a private key"),
        (pem_of(ecdsa()), "does not belong"),
        (pem_of(KEY, password=b"secret"), "encrypted"),
        (pem_of(rsa_key(1024)), "2048 bits"),
        (pem_of(ed25519.Ed25519PrivateKey.generate()), "RSA .* or ECDSA"),
        (pem_of(ecdsa(ec.SECP256K1())), "P-256"),
    ],
    # Keys are made anew in every process; what a test is called is not.
    ids=["none", "nonsense", "certificate", "cut", "other", "encrypted", "short", "ed25519", "secp256k1"],
)
def test_a_key_that_cannot_sign_is_refused_without_being_quoted(key: bytes, text: str) -> None:
    with pytest.raises(InvalidArgument, match=text) as refused:
        provided_root(GOOD, key, NOW)

    body = "".join(key.decode().splitlines()[1:-1])
    assert not body or body[:20] not in str(refused.value)
    assert body[:20] not in repr(refused.value.__cause__) or not body


@pytest.mark.parametrize(
    "restriction",
    [
        x509.NameConstraints(None, [x509.DNSName("example.org")]),
        x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH, x509.OID_CLIENT_AUTH, x509.OID_CODE_SIGNING]),
    ],
)
def test_a_root_restriction_that_does_not_affect_node_certificates_is_accepted(restriction) -> None:
    certificate = root_of(KEY, extra=restriction, is_critical=False)

    assert provided_root(certificate, KEY_PEM, NOW).certificate_pem == certificate


@pytest.mark.integration
def test_an_rsa_key_is_validated_when_it_is_provided_and_not_for_each_signature() -> None:
    """Validation would block the leader's event loop once for every node that renews its certificate."""
    key = rsa_key()
    with mock.patch.object(
        serialization, "load_pem_private_key", wraps=serialization.load_pem_private_key
    ) as load:
        root = provided_root(root_of(key), pem_of(key), NOW)
        chain, _ = root.sign_pages(["shop.invalid"], NOW)

    leaf, issuer = x509.load_pem_x509_certificates(chain)
    leaf.verify_directly_issued_by(issuer)
    assert [call.kwargs.get("unsafe_skip_rsa_key_validation", False) for call in load.mock_calls] == [
        False,
        True,
    ]
