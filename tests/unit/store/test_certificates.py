"""Which of a user's certificates serves a name."""

import pytest

from swarmlet.api import pb
from swarmlet.store.certificates import certificate_for
from tests.builders import make_store

SHOP, WILDCARD = "shop.example.com", "*.example.com"


def a_certificate(name, source, host, created, ends):
    issued = {"names": [host], "not_after": {"seconds": ends}}
    spec = {"name": name, "source": source}
    return pb.Certificate(id=name, spec=spec, issued=issued, created_at={"seconds": created})


@pytest.mark.parametrize(
    ("added_for", "signed_for", "signed_at", "expected"),
    [
        (SHOP, WILDCARD, 1, "added"),
        (SHOP, WILDCARD, 3, "added"),
        (SHOP, WILDCARD, 101, "signed"),
        (WILDCARD, SHOP, 1, "added"),
        (WILDCARD, SHOP, 3, "signed"),
    ],
)
def test_a_swarm_signed_certificate_is_preferred_only_to_one_added_before_it(
    added_for, signed_for, signed_at, expected
):
    added = a_certificate("added", pb.CERTIFICATE_SOURCE_USER, added_for, created=2, ends=100)
    signed = a_certificate("signed", pb.CERTIFICATE_SOURCE_SWARM, signed_for, created=signed_at, ends=200)
    view = make_store().view
    for certificate in (added, signed):
        view.certificates.put(certificate)

    assert certificate_for(view, SHOP).id == expected
