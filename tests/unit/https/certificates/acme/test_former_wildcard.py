"""A name that a wildcard has served gets its own certificate over HTTP, from a real authority."""

from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from swarmlet.https.certificates import dns_challenge, issuer, name_check
from swarmlet.store.certificates import challenge_thumbprint
from tests.freeport import free_port
from tests.knot import needs_knot, running_knot
from tests.pebble import needs_pebble, running_pebble
from tests.unit.https.certificates.leader import leading

pytestmark = [needs_pebble, needs_knot, pytest.mark.slow, pytest.mark.timeout(300)]

WILDCARD, SHOP = "*.example.com", "shop.example.com"


def age_wildcard(transaction):
    """Stores that the wildcard has ten of its 90 days left."""
    now = datetime.now(UTC)
    with transaction.edit(transaction.view.certificates.by_name(WILDCARD)) as certificate:
        certificate.issued.not_before.FromDatetime(now - timedelta(days=80))
        certificate.issued.not_after.FromDatetime(now + timedelta(days=10))
        certificate.renew_at.FromDatetime(now - timedelta(days=20))


@pytest.mark.parametrize("end", ["provider-removed", "token-revoked"])
async def test_a_host_stays_served_when_its_wildcard_certificate_cannot_be_renewed(monkeypatch, end):
    port = free_port()
    monkeypatch.setattr(name_check, "HTTP_PORT", port)
    monkeypatch.setattr(dns_challenge, "SETTLE_SECONDS", (0, 0))

    async def answer(request):
        return web.Response(text=f"{request.path.rpartition('/')[2]}.{challenge_thumbprint(leader.view)}")

    with (
        running_knot(shop="127.0.0.1") as knot,
        running_pebble(http_port=port, resolver=knot.server) as pebble,
    ):
        async with (
            RawTestServer(answer, port=port),
            leading(issuer.default_dependencies(""), lambda: datetime.now(UTC), pebble.settings) as leader,
        ):
            await leader.use_secret("dns_secret", knot.credentials, dns_provider="ddns")
            await leader.route(WILDCARD, SHOP)
            assert (await leader.valid(SHOP, 120)).names == [WILDCARD]
            await leader.until(lambda: not leader.certificate(SHOP).challenge_records)
            await leader.unroute(WILDCARD)
            if end == "provider-removed":
                await leader.change_cluster(lambda cluster: cluster.spec.acme.CopyFrom(pebble.settings))
            else:
                await leader.use_secret("dns_secret", knot.credentials.replace(knot.key, "A" * 44))

            await leader.store.update(age_wildcard)

            await leader.until(lambda: leader.certificate(SHOP).issued.names == [SHOP])
