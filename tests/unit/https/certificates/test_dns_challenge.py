"""Wildcards and the DNS challenge over months and with failures, on a virtual clock."""

import asyncio
from unittest import mock

import pytest

from swarmlet.https.certificates import backoff
from swarmlet.https.certificates.issuer import NO_PROVIDER
from swarmlet.https.certificates.outside import NameCheck
from tests.unit.https.certificates.virtual_time import BLOG, DAY, HOUR, SHOP, virtually, with_new_leaders

WILDCARD, BASE = "*.example.com", "example.com"
ORDER = 135
"""Seconds that suffice for a first attempt."""


async def use_dns(leader, token="right"):
    await leader.use_secret("dns_secret", f"AUTH_TOKEN={token}", dns_provider="cloudflare")


def ordered(authority):
    return [(order.name, order.by_dns) for order in authority.orders]


@virtually
async def test_wildcard_serves_the_names_one_level_below_it(leader, authority):
    await use_dns(leader)
    await leader.route(WILDCARD, SHOP, BASE, f"www.{SHOP}")

    await asyncio.sleep(HOUR)

    assert sorted(ordered(authority)) == [(WILDCARD, True), (BASE, True), (f"www.{SHOP}", True)]
    assert leader.certificate(SHOP).issued.names == [WILDCARD]
    assert {leader.state(name).word for name in (SHOP, BASE, f"www.{SHOP}")} == {"valid"}
    assert authority.dns.records == {}


@virtually
async def test_wildcard_takes_over_and_is_renewed_for_as_long_as_it_covers_a_route(leader, authority):
    await leader.route(SHOP)
    await leader.valid(SHOP)
    await use_dns(leader)
    await leader.route(WILDCARD)
    await leader.until(lambda: leader.certificate(WILDCARD).HasField("order"))
    assert leader.certificate(SHOP).issued.names == [SHOP]
    await leader.valid(WILDCARD, seconds=ORDER)
    await leader.unroute(WILDCARD)

    await with_new_leaders(leader, 70 * DAY, every=7 * DAY)

    assert ordered(authority) == [(SHOP, False), (WILDCARD, True), (WILDCARD, True)]
    assert [each.spec.name for each in leader.view.certificates] == [WILDCARD]


@virtually
async def test_name_gets_its_own_certificate_when_its_wildcard_has_lost_its_provider(leader, authority):
    await served_by_a_former_wildcard(leader)
    await leader.change_cluster(lambda cluster: cluster.spec.ClearField("acme"))

    await leader.until(lambda: leader.certificate(SHOP).issued.names != [WILDCARD], 65 * DAY)

    assert leader.certificate(SHOP).issued.names == [SHOP]
    await asyncio.sleep(60)
    settled = list(leader.view.certificates)
    await asyncio.sleep(HOUR)
    assert list(leader.view.certificates) == settled


@virtually
async def test_name_gets_its_own_certificate_before_a_wildcard_expires_whose_renewals_fail(leader, authority):
    await served_by_a_former_wildcard(leader)
    authority.dns.token = "revoked"

    with mock.patch.object(backoff, "UNAVAILABLE_SECONDS", (5, DAY)):
        await asyncio.sleep(70 * DAY)
        assert leader.certificate(SHOP).HasField("failure")
        await leader.until(lambda: leader.certificate(SHOP).issued.names != [WILDCARD], 10 * DAY)

    assert leader.certificate(SHOP).issued.names == [SHOP]


async def served_by_a_former_wildcard(leader):
    await use_dns(leader)
    await leader.route(WILDCARD, SHOP)
    await leader.valid(SHOP, seconds=ORDER)
    await leader.unroute(WILDCARD)


@virtually
async def test_wildcard_without_a_provider_is_pending_and_blocks_no_other_name(leader, authority):
    await leader.route(WILDCARD, SHOP)

    await leader.valid(SHOP)

    assert str(leader.state(WILDCARD)) == f"pending: {NO_PROVIDER}"
    assert leader.certificate(WILDCARD).lacks_dns
    assert ordered(authority) == [(SHOP, False)]
    await use_dns(leader)
    await leader.valid(WILDCARD, seconds=ORDER)


@virtually
async def test_with_wrong_credentials_names_use_http_and_corrected_credentials_apply_at_once(
    leader, authority
):
    authority.checks[BLOG] = NameCheck("port 80 does not answer")
    authority.unverifiable.add(BASE)
    await use_dns(leader, "wrong")
    await leader.route(WILDCARD, SHOP, BLOG, BASE)

    await asyncio.sleep(HOUR)

    assert leader.certificate(SHOP).issued.names == [SHOP]
    assert all(str(leader.state(name)).startswith("failed: wrong token; next") for name in (WILDCARD, BLOG))
    assert "wrong token; and over HTTP, could not verify" in leader.state(BASE).error
    assert sum(order.name == BASE for order in authority.orders) <= 5
    await use_dns(leader)
    # The two take turns at their record.
    await leader.valid(WILDCARD, seconds=2 * ORDER)
    await leader.valid(BASE, seconds=ORDER)


@pytest.mark.integration
@virtually
async def test_a_leader_crash_at_any_moment_leaves_no_dns_record_or_order_behind(leader, authority):
    await use_dns(leader)
    # Before and after the wait for distant servers.
    for step, waited in enumerate([0] * 20 + [97] * 20):
        name = f"*.n{step}.example.com"
        await leader.route(name)
        await asyncio.sleep(waited + step % 20 * 0.63)
        await leader.replace()
        await leader.valid(name, seconds=ORDER)
        await asyncio.sleep(2)

        assert (len(authority.orders), authority.dns.records) == (step + 1, {})


@virtually
async def test_a_slow_dns_record_is_reported_and_awaited_within_the_same_order(leader, authority):
    authority.dns.propagation_seconds = 900
    await use_dns(leader)
    await leader.route(WILDCARD)

    await asyncio.sleep(200)

    assert "192.0.2.53 does not have it after 120 s" in leader.state(WILDCARD).error
    await leader.valid(WILDCARD, seconds=HOUR)
    assert len(authority.orders) == 1


@virtually
async def test_record_of_a_removed_route_is_removed_once_the_provider_works_again(leader, authority):
    authority.dns.propagation_seconds = DAY
    await use_dns(leader)
    await leader.route(WILDCARD)
    await asyncio.sleep(10)
    authority.dns.token = "other"
    await leader.unroute(WILDCARD)

    await with_new_leaders(leader, 5 * HOUR, every=HOUR)
    assert len(authority.dns.records) == 1
    authority.dns.token = "right"
    await asyncio.sleep(2 * HOUR)

    assert (authority.dns.records, list(leader.view.certificates)) == ({}, [])


@virtually
async def test_record_is_removed_after_the_provider_was_turned_off(leader, authority):
    authority.dns.propagation_seconds = DAY
    await use_dns(leader)
    await leader.route(WILDCARD)
    await asyncio.sleep(10)
    assert authority.dns.records

    await leader.change_cluster(lambda cluster: cluster.spec.ClearField("acme"))
    await asyncio.sleep(HOUR)

    assert (authority.dns.records, leader.state(WILDCARD).error) == ({}, NO_PROVIDER)


@virtually
async def test_lagging_name_servers_cause_no_second_order(leader, authority):
    authority.dns.lag_seconds = 80
    await use_dns(leader)
    await leader.route(WILDCARD)

    await leader.valid(WILDCARD, seconds=HOUR)

    assert ordered(authority) == [(WILDCARD, True)]


@virtually
async def test_after_a_dns_challenge_is_rejected_a_name_tries_http_and_other_names_wait_longer(
    leader, authority
):
    authority.dns.lag_seconds = 300
    authority.checks[BLOG] = NameCheck("port 80 does not answer")
    authority.unverifiable.add(BASE)
    await use_dns(leader)
    await leader.route(SHOP, BLOG, BASE)

    await with_new_leaders(leader, 2 * HOUR, every=HOUR)

    by_dns = {name: [by for each, by in ordered(authority) if each == name] for name in (SHOP, BLOG, BASE)}
    assert by_dns == {SHOP: [True, False], BLOG: [True] * 3, BASE: [True, False, True]}
    assert {leader.state(name).word for name in by_dns} == {"valid"}


@virtually
async def test_names_of_one_duckdns_domain_are_validated_one_at_a_time(leader, authority):
    authority.dns.has_one_value = True
    names = [f"n{number}.home.duckdns.org" for number in range(5)]
    await leader.use_secret("dns_secret", "AUTH_TOKEN=right", dns_provider="duckdns")
    await leader.route(*names)

    await asyncio.sleep(HOUR)

    assert sorted(ordered(authority)) == [(name, True) for name in names]
    assert authority.dns.records == {}
