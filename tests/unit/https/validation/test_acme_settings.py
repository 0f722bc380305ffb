"""Settings with which no certificate could be ordered are refused at once."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.validation.acme_settings import (
    check_acme_secret_change,
    check_acme_secrets,
    validate_acme,
)
from swarmlet.rules.routes.certificates import PEM_BYTES_MAX
from tests.builders import a_cluster, a_secret, make_store
from tests.certificates import an_authority

ROOT = an_authority()
ROOT_PEM = ROOT.pem.decode()
OPTIONS, KEY = b"AUTH_TOKEN=t", b"0123456789abcdef"
DNS = {"dns_provider": "cloudflare", "dns_secret": "dns"}
BINDING = {"eab_key_id": "kid-1", "eab_secret": "eab"}


def view_with(**settings):
    cluster = a_cluster(spec={"acme": settings})
    return make_store(cluster, a_secret("dns", OPTIONS), a_secret("eab", KEY), a_secret("junk", b"?")).view


@pytest.mark.parametrize("resolver", ["192.0.2.53", "[2001:db8::53]:5353"])
def test_a_private_authority_with_all_settings_is_accepted(resolver):
    settings = pb.ACMEConfig(
        email="ops@example.com",
        directory_url="https://ca.test:14000/dir",
        resolver=resolver,
        ca_cert=ROOT_PEM,
        **DNS,
        **BINDING,
    )

    validate_acme(pb.ClusterSpec(acme=settings))
    check_acme_secrets(view_with(), pb.ClusterSpec(acme=settings))


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("email", "a@example.com,b@example.com", "e-mail address 'a@example.com,b"),
        ("directory_url", "http://ca.test/dir", "directory"),
        ("directory_url", "https:///dir", "directory"),
        ("directory_url", "https://ca.test:0/dir", "directory"),
        ("directory_url", "https://ca.test:port/dir", "directory"),
        ("directory_url", "https://me:secret@ca.test/dir", "directory"),
        ("resolver", "dns.test:53", "resolver 'dns.test:53'"),
        pytest.param("ca_cert", "no PEM", "root must be PEM", id="text"),
        pytest.param("ca_cert", ROOT_PEM + "ä", "root must be PEM", id="not ASCII"),
        pytest.param("ca_cert", ROOT_PEM + ROOT.key_pem.decode(), "without a key", id="with key"),
        pytest.param("ca_cert", ROOT_PEM + "\n" * PEM_BYTES_MAX, "at most", id="too large"),
    ],
)
def test_a_malformed_setting_is_refused(field, value, reason):
    with pytest.raises(InvalidArgument, match=reason):
        validate_acme(pb.ClusterSpec(acme=pb.ACMEConfig(**{field: value})))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"dns_provider": "cloudflare"}, "--acme-dns and .* go together"),
        ({"dns_secret": "dns"}, "--acme-dns and .* go together"),
        ({"eab_key_id": "kid-1"}, "--acme-eab-kid and .* go together"),
        ({"eab_secret": "eab"}, "--acme-eab-kid and .* go together"),
        (DNS | {"dns_provider": "route53"}, "needs packages"),
        (DNS | {"dns_provider": "localzone"}, "unknown DNS provider 'localzone'(?!.*route53).* cloudflare"),
        (DNS | {"dns_secret": "junk"}, "not OPTION=VALUE"),
        (BINDING | {"eab_key_id": "kid 1"}, "invalid --acme-eab-kid"),
        (BINDING | {"eab_secret": "junk"}, "only the HMAC key"),
    ],
)
def test_a_provider_or_binding_without_usable_credentials_is_refused(settings, reason):
    with pytest.raises(InvalidArgument, match=reason):
        check_acme_secrets(view_with(), pb.ClusterSpec(acme=pb.ACMEConfig(**settings)))


def test_an_already_configured_provider_is_accepted_although_it_needs_packages():
    settings = DNS | {"dns_provider": "route53"}

    check_acme_secrets(view_with(**settings), pb.ClusterSpec(acme=pb.ACMEConfig(**settings, **BINDING)))


@pytest.mark.parametrize(("name", "data"), [("dns", OPTIONS), ("eab", KEY)])
def test_a_secret_in_use_can_be_updated_but_not_made_invalid_or_removed(name, data):
    view = view_with(**DNS, **BINDING)
    check_acme_secret_change(view, name, data)
    check_acme_secret_change(view, "junk", None)

    with pytest.raises(InvalidArgument, match=f"secret {name} "):
        check_acme_secret_change(view, name, b"?")
    with pytest.raises(InvalidArgument, match=f"in use .*--acme-{name}-secret"):
        check_acme_secret_change(view, name, None)
