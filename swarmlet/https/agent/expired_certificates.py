"""Which expired certificates a router must not get. Pure.

Traefik cannot be told which certificate serves a name. Of those that cover it, it chooses by the order of
their names, whatever their dates. So an expired certificate, which another route still has, can hide a valid
one. Any other expired certificate stays, since it tells a visitor what is wrong.
"""

import functools
from collections.abc import Mapping
from datetime import UTC, datetime

from cryptography import x509

from swarmlet.api import pb
from swarmlet.rules.routes.spec import wildcard_of

_CACHED_MAX = 4096


def superseded(certificates: Mapping[str, pb.KeyPair], now: datetime) -> set[str]:
    """Returns the keys of the expired certificates that cover a name which an unexpired one covers too."""
    leaves = {key: _names_and_expiry(pair.chain_pem) for key, pair in certificates.items()}
    valid = {name for names, expiry in leaves.values() if now <= expiry for name in names}
    overlapping = valid | set(map(wildcard_of, valid))
    return {
        key
        for key, (names, expiry) in leaves.items()
        if now > expiry and any(name in overlapping or wildcard_of(name) in valid for name in names)
    }


@functools.lru_cache(_CACHED_MAX)
def _names_and_expiry(chain_pem: str) -> tuple[list[str], datetime]:
    """Returns the leaf's DNS names and expiry. One that cannot be read has no names, and stops no route."""
    try:
        leaf = x509.load_pem_x509_certificate(chain_pem.encode())
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return [], datetime.max.replace(tzinfo=UTC)
    return [name.lower() for name in names.get_values_for_type(x509.DNSName)], leaf.not_valid_after_utc
