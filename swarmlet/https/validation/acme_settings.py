"""Validates the swarm's settings for the authority that certificates are ordered from."""

import re
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.https.certificates.acme_secrets import binding_key, dns_options
from swarmlet.rules.routes.certificates import PEM_BYTES_MAX
from swarmlet.store.tables import Tables
from swarmlet.transport.addresses import is_ip_address, split_address

_EMAIL = re.compile(r"[A-Za-z0-9._+'=-]{1,64}@[A-Za-z0-9.-]{1,253}")
_URL = re.compile(r"https://[!-~]{1,2000}")
_KEY_ID = re.compile(r"[!-~]{1,512}")
_NOT_PROVIDERS = {"__init__", "auto", "localzone"}
"""One guesses the provider, and one edits files of the leader."""
_NEED_PACKAGES = {"gransy", "oci", "qcloud", "route53", "softlayer"}
"""Packages that a user adds are lost with the next upgrade, and certificates would expire weeks later."""


def validate_acme(spec: pb.ClusterSpec) -> None:
    """Raises InvalidArgument for an invalid ACME setting."""
    settings = spec.acme
    if settings.email and not _EMAIL.fullmatch(settings.email):
        raise InvalidArgument(f"invalid ACME e-mail address {settings.email[:80]!r}: want one NAME@DOMAIN")
    if settings.directory_url and not _is_directory_url(settings.directory_url):
        raise InvalidArgument("invalid ACME directory: want https://HOST/PATH, without a user or password")
    if settings.resolver and not is_ip_address(split_address(settings.resolver)[0]):
        raise InvalidArgument(f"invalid ACME resolver {settings.resolver[:80]!r}: want IP or IP:PORT")
    if settings.ca_cert and not _are_certificates(settings.ca_cert):
        raise InvalidArgument(
            f"the ACME directory's root must be PEM without a key, and at most {PEM_BYTES_MAX} bytes"
        )


def check_acme_secrets(view: Tables, spec: pb.ClusterSpec) -> None:
    """Checks changed settings that need a secret. Raises InvalidArgument or FailedPrecondition."""
    settings, before = spec.acme, (view.cluster() or pb.Cluster()).spec.acme
    if settings == before:
        return
    if bool(settings.dns_provider) != bool(settings.dns_secret):
        raise InvalidArgument(
            "--acme-dns and --acme-dns-secret, the secret with its credentials, go together"
        )
    if bool(settings.eab_key_id) != bool(settings.eab_secret):
        raise InvalidArgument("--acme-eab-kid and --acme-eab-secret, the secret with its key, go together")
    if settings.dns_provider:
        if settings.dns_provider in _NEED_PACKAGES:
            if settings.dns_provider != before.dns_provider:
                raise InvalidArgument(
                    f"DNS provider {settings.dns_provider} needs packages that Swarmlet does not install: "
                    'get the certificate with another client, and give it to "swarmlet certificate add"'
                )
        elif settings.dns_provider not in _dns_providers():
            raise InvalidArgument(
                f"unknown DNS provider {settings.dns_provider[:80]!r}: use ddns for RFC 2136, or one of "
                + ", ".join(_dns_providers())
            )
        dns_options(view, settings.dns_secret)
    if settings.eab_key_id:
        if not _KEY_ID.fullmatch(settings.eab_key_id):
            raise InvalidArgument("invalid --acme-eab-kid: want up to 512 ASCII characters without spaces")
        binding_key(view, settings.eab_secret)


def check_acme_secret_change(view: Tables, name: str, data: bytes | None) -> None:
    """Raises InvalidArgument if ACME uses the secret, and `data` is invalid or None (a removal)."""
    settings = (view.cluster() or pb.Cluster()).spec.acme
    for used, flag, read in (
        (settings.dns_secret, "--acme-dns-secret", dns_options),
        (settings.eab_secret, "--acme-eab-secret", binding_key),
    ):
        if name == used:
            if data is None:
                raise InvalidArgument(f"secret '{name}' is in use for the certificates of routes ({flag})")
            read(view, name, data)


@cache
def _dns_providers() -> list[str]:
    """The names of dns-lexicon's providers, without importing it."""
    package = find_spec("lexicon")
    if package is None or package.origin is None:
        raise FailedPrecondition("--acme-dns needs the Python package dns-lexicon: install Swarmlet again")
    modules = Path(package.origin).parent.glob("_private/providers/*.py")
    return sorted({module.stem for module in modules} - _NOT_PROVIDERS - _NEED_PACKAGES)


def _is_directory_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return bool(_URL.fullmatch(text) and url.hostname and url.port != 0 and "@" not in url.netloc)
    except ValueError:
        return False


def _are_certificates(pem: str) -> bool:
    # Imported here, so that commands check Compose files without loading `cryptography`.
    from swarmlet.ca.root import split_certificates

    try:
        return (
            len(pem) <= PEM_BYTES_MAX
            and "PRIVATE" not in pem
            and bool(split_certificates(pem.encode("ascii")))
        )
    except ValueError:
        return False
