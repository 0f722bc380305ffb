"""Validates the swarm's settings for the authority that certificates are ordered from."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.root import split_certificates
from swarmlet.ca.route_certificates import PEM_BYTES_MAX
from swarmlet.transport.addresses import is_ip_address, split_address

_EMAIL = re.compile(r"[A-Za-z0-9._+'=-]{1,64}@[A-Za-z0-9.-]{1,253}")
_URL = re.compile(r"https://[!-~]{1,2000}")


def validate_acme(settings: pb.ACMEConfig) -> None:
    """Raises InvalidArgument."""
    if settings.email and not _EMAIL.fullmatch(settings.email):
        raise InvalidArgument(f"invalid ACME e-mail address {settings.email[:80]!r}: want one NAME@DOMAIN")
    if settings.directory_url and not _is_directory(settings.directory_url):
        raise InvalidArgument("invalid ACME directory: want https://HOST/PATH, without a user or password")
    if settings.resolver and not is_ip_address(split_address(settings.resolver)[0]):
        raise InvalidArgument(f"invalid ACME resolver {settings.resolver[:80]!r}: want IP or IP:PORT")
    if settings.ca_cert and not _are_certificates(settings.ca_cert):
        raise InvalidArgument(
            f"the ACME directory's root must be PEM without a key, and at most {PEM_BYTES_MAX} bytes"
        )


def _is_directory(text: str) -> bool:
    try:
        url = urlsplit(text)
        return bool(_URL.fullmatch(text) and url.hostname and url.port != 0 and "@" not in url.netloc)
    except ValueError:
        return False


def _are_certificates(pem: str) -> bool:
    try:
        return (
            len(pem) <= PEM_BYTES_MAX
            and "PRIVATE" not in pem
            and bool(split_certificates(pem.encode("ascii")))
        )
    except ValueError:
        return False
