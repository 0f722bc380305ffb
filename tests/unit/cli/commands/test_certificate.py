"""`swarmlet certificate` and the ACME settings, against the real Control."""

import asyncio
import json
import textwrap
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs7,
    pkcs12,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.root import key_to_pem
from swarmlet.store.certificates import certificate_for
from tests.builders import NOW, a_service
from tests.certificates import DAY, a_certificate, a_leaf, an_authority
from tests.unit.cli.commands.changes import change

ROOT = an_authority()
ISSUER = an_authority("Test Issuer", ROOT)
KEY = rsa.generate_private_key(65537, 2048)
LEAF = a_leaf("*.Example.com", "example.com", issuer=ISSUER, key=KEY, start=NOW - DAY, days=9000)
CHAIN = LEAF.pem + ISSUER.pem
ALL = CHAIN + LEAF.key_pem
LOCKED = BestAvailableEncryption("pä ss".encode())


def key_as(encoding, form, encryption=NoEncryption()):
    return KEY.private_bytes(encoding, form, encryption)


def der(pair):
    return pair.certificate.public_bytes(Encoding.DER)


def pfx(encryption):
    return pkcs12.serialize_key_and_certificates(
        b"shop", KEY, LEAF.certificate, [ISSUER.certificate], encryption
    )


def with_key(*names, start=NOW - DAY, **options):
    leaf = a_leaf(*names, start=start, **options)
    return leaf.pem + leaf.key_pem


@pytest.fixture
def objects():
    service = a_service("shop")
    service.spec.endpoint_spec.routes.add(host="shop.example.com", target_port=80)
    return (service,)


@pytest.fixture(autouse=True)
def with_feature_level(cluster):
    def update(tx):
        with tx.edit(tx.view.cluster()) as changed:
            changed.feature_level = FEATURE_LEVEL

    change(cluster, update)


def add(cluster, *contents):
    Path("passphrase").write_bytes("pä ss\r\n".encode())
    for number, content in enumerate(contents):
        Path(f"file{number}").write_bytes(content)
    files = [f"file{number}" for number in range(len(contents))]
    return cluster.run("certificate", "add", "--passphrase-file", "passphrase", *files)


SAVED = {
    "certbot": [CHAIN, LEAF.key_pem],
    "one file": [ALL],
    "any order, twice": [LEAF.key_pem, ISSUER.pem, CHAIN, LEAF.key_pem],
    "Windows": [b"\xef\xbb\xbf" + ALL.replace(b"\n", b"\r\n")],
    "PowerShell": [ALL.decode().encode("utf-16")],
    "joined without line ends": [LEAF.pem.strip() + ISSUER.pem.strip() + LEAF.key_pem.strip()],
    "out of YAML": [textwrap.indent(ALL.decode(), "    ").encode()],
    "out of JSON": [json.dumps(ALL.decode()).encode()],
    "on one line": [ALL.replace(b"\n", b" ")],
    "with comments": [b"Bag Attributes\n  friendlyName: M\xfcller\n" + ALL],
    "PKCS #1": [CHAIN, key_as(Encoding.PEM, PrivateFormat.TraditionalOpenSSL)],
    "encrypted PKCS #1": [CHAIN, key_as(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, LOCKED)],
    "encrypted PKCS #8": [CHAIN, key_as(Encoding.PEM, PrivateFormat.PKCS8, LOCKED)],
    "DER": [der(LEAF), der(ISSUER), key_as(Encoding.DER, PrivateFormat.PKCS8)],
    "PKCS #7": [
        pkcs7.serialize_certificates([ISSUER.certificate, LEAF.certificate], Encoding.PEM),
        LEAF.key_pem,
    ],
    "PKCS #12": [pfx(NoEncryption())],
    "encrypted PKCS #12": [pfx(LOCKED)],
}


@pytest.mark.integration
@pytest.mark.parametrize("form", SAVED)
def test_common_variations_of_the_certificate_files_give_the_same_certificate(cluster, form):
    result = add(cluster, *SAVED[form])

    assert (result.exit_code, result.output) == (0, "*.example.com\n")
    issued = certificate_for(cluster.view, "shop.example.com").issued
    assert (issued.chain_pem.encode(), issued.key_pem) == (CHAIN, LEAF.key_pem)
    assert issued.names == ["*.example.com", "example.com"]


REFUSED = {
    "does not belong to the certificate": [CHAIN, key_to_pem(ec.generate_private_key(ec.SECP256R1()))],
    "the private key is missing": [CHAIN],
    "no certificate was found": [LEAF.key_pem],
    "2 private keys": [ALL, ISSUER.key_pem],
    "file0:1: the certificate is incomplete": [LEAF.pem[:-100], LEAF.key_pem],
    "file1:1: the private key is incomplete": [CHAIN, LEAF.key_pem.replace(b"MII", b"M!I")],
    "file0 has no certificate": [b"<html>Not found</html>"],
    "is a request for a certificate": [b"-----BEGIN CERTIFICATE REQUEST-----\nAA\n"],
    "the passphrase is wrong": [pfx(BestAvailableEncryption(b"other"))],
    "expired on": [with_key("a.example.com", start=NOW - 100 * DAY)],
    "not valid before": [with_key("a.example.com", start=NOW + timedelta(hours=2))],
    "has no host name": [with_key()],
    "not for servers": [with_key("a.example.com", usage=ExtendedKeyUsageOID.CLIENT_AUTH)],
    "must be RSA of at least": [CHAIN, key_to_pem(ed25519.Ed25519PrivateKey.generate())],
    "at most 65536 bytes": [ALL, ISSUER.pem * 200],
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_certificate_that_clients_would_reject_is_refused(cluster, reason):
    result = add(cluster, *REFUSED[reason])

    assert result.exit_code == 1 and reason in result.stderr
    assert len(cluster.view.certificates) == 0


def test_missing_chain_gets_a_warning(cluster):
    assert "issuer, Test Issuer, is missing" in add(cluster, LEAF.pem, LEAF.key_pem).stderr


def test_private_keys_appear_in_no_user_readable_output(cluster):
    async def read_everything():
        control = cluster.fixture.control
        streams = (control.watch(pb.WatchRequest()), control.events(pb.EventsRequest(since={"seconds": 1})))
        responses = [await anext(stream) for stream in streams]
        for stream in streams:
            await stream.aclose()
        responses.append(await control.list_certificates(pb.ListCertificatesRequest()))
        responses.append(await control.list_routes(pb.ListRoutesRequest()))
        responses.append(await control.get_cluster(pb.GetClusterRequest()))
        return [response.SerializeToString() for response in responses]

    def begin_order(tx):
        tx.create(a_certificate(order=pb.CertificateOrder(key_pem=ROOT.key_pem)))
        with tx.edit(tx.view.cluster()) as changed:
            changed.acme_account.key_pem = ISSUER.key_pem

    add(cluster, ALL)
    change(cluster, begin_order)

    *about_it, settings = asyncio.run_coroutine_threadsafe(read_everything(), cluster.loop).result()
    assert all(b"*.example.com" in each and b"PRIVATE" not in each for each in about_it)
    assert b"PRIVATE" not in settings
    (shown,) = json.loads(cluster.run("certificate", "inspect", "*.EXAMPLE.com").stdout)
    assert (shown["Issued"]["Chain"], shown["Spec"]["Source"]) == (CHAIN.decode(), "user")


def test_a_replacement_certificate_must_cover_the_routes_of_the_old_one(cluster):
    add(cluster, with_key("example.com", "shop.example.com"))

    assert "serves shop.example.com, and the new one does not" in add(cluster, with_key("example.com")).stderr
    assert add(cluster, with_key("example.com", "*.example.com")).exit_code == 0
    assert cluster.run("certificate", "ls", "-q").stdout == "example.com\n"
    assert "your own certificate" in cluster.run("certificate", "renew", "example.com").stderr
    assert cluster.run("certificate", "rm", "example.com").exit_code == 0
    assert "not found" in cluster.run("certificate", "rm", "example.com").stderr


@pytest.mark.parametrize("rate_limited", [False, True])
def test_renew_ends_a_backoff_unless_the_authority_has_set_it(cluster, rate_limited):
    failure = pb.CertificateFailure(message="no", retry_at=NOW + DAY, rate_limited=rate_limited)
    change(cluster, lambda tx: tx.create(a_certificate(spec={"automatic": True}, failure=failure)))

    assert "acme      yes       failed: no; next attempt at" in cluster.run("certificate", "ls").stdout
    assert "in use by a route" in cluster.run("certificate", "rm", "shop.example.com").stderr
    assert cluster.run("certificate", "renew", "shop.example.com").exit_code == rate_limited
    assert certificate_for(cluster.view, "shop.example.com").HasField("failure") == rate_limited


def test_the_swarm_root_ca_signs_any_name_except_node_names(cluster):
    assert cluster.run("certificate", "sign", "*.Bücher.example").stdout == "*.xn--bcher-kva.example\n"
    for name in ("swarm-manager", "SWARM-WORKER.", "a" * 25, "*", "a b", "", "*.*.example.com"):
        assert cluster.run("certificate", "sign", name).exit_code == 1, name
    assert [each.spec.source for each in cluster.view.certificates] == [pb.CERTIFICATE_SOURCE_SWARM]


def test_each_acme_setting_can_be_changed_independently(cluster):
    Path("root.crt").write_bytes(der(ROOT))

    for flags in (
        ["--acme-email", "ann@example.com", "--acme-directory", "letsencrypt-staging", "--acme-check", "off"],
        ["--acme-ca-cert", "root.crt", "--acme-resolver", "192.0.2.1"],
        ["--acme-resolver", ""],
    ):
        assert cluster.run("swarm", "update", *flags).exit_code == 0

    assert cluster.view.cluster().spec.acme == pb.ACMEConfig(
        email="ann@example.com",
        directory_url="https://acme-staging-v02.api.letsencrypt.org/directory",
        ca_cert=ROOT.pem.decode(),
        skip_check=True,
    )


@pytest.mark.parametrize(
    ("flag", "value", "reason"),
    [
        ("--acme-email", "ann", "e-mail address"),
        ("--acme-directory", "http://ca.example.com/dir", "want https://"),
        ("--acme-directory", "https://ann:secret@ca.example.com/dir", "without a user or password"),
        ("--acme-resolver", "dns.example.com", "want IP"),
        ("--acme-ca-cert", "both.pem", "has a private key"),
    ],
)
def test_wrong_setting_is_refused(cluster, flag, value, reason):
    Path("both.pem").write_bytes(ALL)

    result = cluster.run("swarm", "update", flag, value)

    assert result.exit_code == 1 and reason in result.stderr


def with_secret(cluster, data, *flags):
    Path("data").write_bytes(data)
    assert cluster.run("secret", "create", "key", "data").exit_code == 0
    return cluster.run("swarm", "update", *flags)


DNS = ("--acme-dns", "cloudflare", "--acme-dns-secret", "key")
EAB = ("--acme-eab-kid", "ann", "--acme-eab-secret", "key")


@pytest.mark.parametrize(
    ("flags", "data"),
    [(DNS, b'\xef\xbb\xbf# Zone:DNS\r\nexport AUTH_TOKEN="hush"\r\n'), (EAB, b"hush-_hush" * 4 + b"\n")],
)
def test_an_acme_secret_cannot_be_removed_or_made_invalid_while_in_use(cluster, flags, data):
    assert with_secret(cluster, data, *flags).exit_code == 0
    Path("data").write_text("hush hush")

    assert "secret key" in cluster.run("secret", "update", "key", "data").stderr
    assert flags[2] in cluster.run("secret", "rm", "key").stderr
    assert cluster.run("swarm", "update", flags[0], "off").exit_code == 0
    assert cluster.view.cluster().spec.acme == pb.ACMEConfig()
    assert cluster.run("secret", "rm", "key").exit_code == 0


@pytest.mark.parametrize(
    ("flags", "data", "reason"),
    [
        (DNS[:2], b"A=hush", "go together"),
        (EAB[2:], b"hush" * 8, "go together"),
        (("--acme-dns", "auto", *DNS[2:]), b"A=hush", "cloudflare, "),
        (("--acme-dns", "route53", *DNS[2:]), b"A=hush", "needs packages that Swarmlet does not install"),
        ((*DNS[:3], "other"), b"A=hush", "secret other not found"),
        (DNS, b"# token\nhush", "line 2 of secret key is not OPTION=VALUE"),
        (DNS, b"# hush", "has no credentials"),
        (EAB, b"key: hush", "only the HMAC key"),
    ],
)
def test_setting_with_a_wrong_secret_is_refused_without_showing_it(cluster, flags, data, reason):
    result = with_secret(cluster, data, *flags)

    assert result.exit_code == 1 and reason in result.stderr and "hush" not in result.stderr


@pytest.mark.filterwarnings("error")
def test_a_bundle_in_the_order_of_its_chain_is_read_without_a_warning(cluster):
    bundle = pkcs7.serialize_certificates([ISSUER.certificate, LEAF.certificate], Encoding.DER)
    # DER wants them sorted, which OpenSSL and authorities do not do.
    first, second = sorted([der(ISSUER), der(LEAF)])
    assert first + second in bundle

    result = add(cluster, bundle.replace(first + second, second + first), LEAF.key_pem)

    assert (result.exit_code, result.output) == (0, "*.example.com\n")
