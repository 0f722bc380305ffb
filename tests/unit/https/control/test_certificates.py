"""Adding, renewing and removing the certificates of routes leaves no route without one."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.https.control import certificates as route_certificates
from tests.builders import NOW, a_cluster, a_service
from tests.certificates import DAY, a_certificate, a_leaf
from tests.unit.control.fakes import make_fixture

SHOP, WWW = "shop.example.com", "www.example.com"
ORDERED = {"automatic": True, "source": pb.CERTIFICATE_SOURCE_ACME}


def fixture_with(*objects, hosts=(SHOP,), **cluster):
    routes = [pb.Route(host=host, target_port=80) for host in hosts]
    service = a_service(endpoint_spec=pb.EndpointSpec(routes=routes))
    return make_fixture(a_cluster(feature_level=FEATURE_LEVEL, **cluster), service, *objects)


async def add(fixture, *names):
    pair = a_leaf(*names, start=NOW - DAY)
    return await fixture.control.add_certificate(pb.AddCertificateRequest(pem=pair.pem + pair.key_pem))


async def renew(fixture):
    await fixture.control.renew_certificate(pb.RenewRouteCertificateRequest(name=SHOP))


async def remove(fixture):
    await fixture.control.remove_certificate(pb.RemoveCertificateRequest(name=SHOP))


async def listed(fixture):
    return (await fixture.control.list_certificates(pb.ListCertificatesRequest())).certificates


async def test_an_uploaded_certificate_replaces_the_automatic_one_and_is_listed_without_its_key():
    fixture = fixture_with(a_certificate(spec=ORDERED, failure={"message": "no"}, renew_at={"seconds": 1}))

    await add(fixture, SHOP)

    (shown,) = await listed(fixture)
    assert shown.spec == pb.CertificateSpec(name=SHOP, source=pb.CERTIFICATE_SOURCE_USER)
    assert (shown.issued.names, shown.issued.key_pem) == ([SHOP], b"")
    assert not shown.HasField("failure") and not shown.HasField("renew_at")


async def test_a_sign_request_stores_an_unissued_certificate_and_rejects_invalid_names():
    fixture = fixture_with()

    added = (await fixture.control.add_certificate(pb.AddCertificateRequest(sign_name=SHOP))).certificate

    assert (added.spec.source, added.HasField("issued")) == (pb.CERTIFICATE_SOURCE_SWARM, False)
    with pytest.raises(InvalidArgument):
        await fixture.control.add_certificate(pb.AddCertificateRequest(sign_name="no name"))


async def test_a_replacement_has_to_cover_all_routes_of_the_certificate():
    fixture = fixture_with(hosts=(SHOP, WWW, "other.test"))
    await add(fixture, SHOP, WWW)
    await add(fixture, SHOP, "*.example.com")

    with pytest.raises(FailedPrecondition, match=f"serves {WWW}, and the new one does not"):
        await add(fixture, SHOP)


async def test_only_uploaded_certificates_count_towards_the_limit_and_can_still_be_replaced(monkeypatch):
    monkeypatch.setattr(route_certificates, "ADDED_MAX", 1)
    fixture = fixture_with(a_certificate(spec=ORDERED))
    await add(fixture, WWW)
    await add(fixture, WWW)

    for name in (SHOP, "new.example.com"):
        with pytest.raises(InvalidArgument, match="remove those that are unused"):
            await add(fixture, name)


def failed(retry_seconds, *, rate_limited=True):
    failure = pb.Certificate().failure
    failure.message, failure.rate_limited = "too many orders", rate_limited
    failure.retry_at.FromDatetime(NOW + timedelta(seconds=retry_seconds))
    return a_certificate(spec=ORDERED, failure=failure)


@pytest.mark.parametrize("certificate", [failed(0), failed(60, rate_limited=False)])
async def test_a_requested_renewal_is_due_immediately_even_after_a_failure(certificate):
    fixture = fixture_with(certificate)

    await renew(fixture)

    (shown,) = await listed(fixture)
    assert (shown.renew_at.seconds, shown.HasField("failure")) == (NOW.timestamp(), False)


async def test_a_name_s_own_order_can_be_retried_while_a_wildcard_still_serves_it():
    wildcard = a_certificate(spec=ORDERED, days_left=10, unreachable="it has no DNS provider")
    wildcard.id, wildcard.spec.name = "wildcard", "*.example.com"
    fixture = fixture_with(wildcard, failed(60, rate_limited=False))

    await renew(fixture)

    assert not fixture.control.store.view.certificates.by_name(SHOP).HasField("failure")


@pytest.mark.parametrize(
    ("certificate", "swarm", "reason"),
    [
        (a_certificate(spec={"source": pb.CERTIFICATE_SOURCE_USER}), {}, "your own certificate"),
        (a_certificate(spec=ORDERED, unused_since={}), {"hosts": ["other.test"]}, "serves no route"),
        (a_certificate(spec=ORDERED), {"recovery": {}}, "paused"),
        (failed(60), {}, "too many orders; the next attempt is at 2026-01-02 03:05 UTC"),
    ],
)
async def test_a_renewal_request_that_would_have_no_effect_is_refused(certificate, swarm, reason):
    with pytest.raises(FailedPrecondition, match=reason):
        await renew(fixture_with(certificate, **swarm))


async def test_a_certificate_can_be_removed_once_neither_a_route_nor_a_dns_record_needs_it():
    with pytest.raises(FailedPrecondition, match="in use by a route"):
        await remove(fixture_with(a_certificate(spec=ORDERED)))
    with pytest.raises(FailedPrecondition, match="is not removed yet"):
        await remove(fixture_with(a_certificate(spec=ORDERED, challenge_records=[{}]), hosts=()))

    fixture = fixture_with(a_certificate(spec=ORDERED, challenge_records=[{"failures": 1}]), hosts=())
    await remove(fixture)
    with pytest.raises(NotFound, match=f"certificate {SHOP} not found"):
        await remove(fixture)
