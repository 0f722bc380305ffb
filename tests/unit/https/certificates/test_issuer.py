"""Months of a swarm's certificates, on a virtual clock."""

import asyncio
from itertools import pairwise

import pytest

from swarmlet.api import pb
from swarmlet.ca.root import RootCA, split_certificates
from swarmlet.https.certificates import lifecycle
from swarmlet.https.certificates.key_pairs import parse_certificate
from swarmlet.https.certificates.outside import NameCheck, OrderError, RateLimited
from tests.certificates import a_leaf
from tests.sim.harness.world.authority import DIRECTORY
from tests.unit.https.certificates.virtual_time import BLOG, DAY, HOUR, SHOP, virtually, with_new_leaders

BEHIND_NAT = NameCheck("port 80 does not answer", may_work=True, addresses=["203.0.113.1"])


@virtually
async def test_certificate_is_renewed_with_a_new_key_when_a_third_of_its_time_is_left(leader, authority):
    await leader.route(SHOP)
    first = await leader.valid(SHOP)

    await with_new_leaders(leader, 63 * DAY, every=7 * DAY)

    before, after = authority.orders
    assert after.at - before.at == pytest.approx(60 * DAY, abs=10)
    assert leader.certificate(SHOP).issued.key_pem not in (b"", first.key_pem)


@virtually
async def test_name_that_is_pointed_at_the_swarm_hours_later_is_ordered_within_a_minute(leader, authority):
    authority.checks[SHOP] = NameCheck("it has no address")
    await leader.route(SHOP)
    await asyncio.sleep(600)
    transactions = leader.store.transactions
    await asyncio.sleep(5 * HOUR)

    assert (str(leader.state(SHOP)), authority.connections) == ("pending: it has no address", [])
    assert leader.store.transactions == transactions
    del authority.checks[SHOP]
    await leader.valid(SHOP, seconds=40)


@virtually
async def test_name_behind_nat_is_ordered_although_the_leader_cannot_reach_it(leader, authority):
    authority.checks[SHOP] = BEHIND_NAT
    await leader.route(SHOP)

    await asyncio.sleep(25)
    assert authority.orders == []
    await leader.valid(SHOP, seconds=30)


@pytest.mark.integration
@virtually
async def test_failed_challenges_stay_within_five_an_hour_however_often_the_leader_changes(leader, authority):
    authority.unverifiable |= {SHOP, BLOG}
    authority.checks[BLOG] = BEHIND_NAT
    await leader.route(SHOP, BLOG)

    await with_new_leaders(leader, 3 * HOUR, every=200)

    for name in (SHOP, BLOG):
        times = [order.at for order in authority.orders if order.name == name]
        assert len(times) > 5 and all(
            sixth - first > HOUR for first, sixth in zip(times, times[5:], strict=False)
        )
    assert str(leader.state(SHOP)).startswith("failed: could not verify the name; next attempt at")


@virtually
async def test_the_backoff_after_an_unverified_attempt_ends_once_the_name_check_passes(leader, authority):
    authority.unverifiable.add(SHOP)
    authority.checks[SHOP] = BEHIND_NAT
    await leader.route(SHOP)
    await leader.until(lambda: leader.certificate(SHOP).failure.count == 7, DAY)

    authority.unverifiable.clear()
    authority.checks.clear()

    await leader.valid(SHOP, seconds=40)


@virtually
async def test_authority_that_is_down_is_retried_with_backoff_while_the_old_certificate_serves(
    leader, authority
):
    await leader.route(SHOP)
    first = await leader.valid(SHOP)
    await asyncio.sleep(60 * DAY - HOUR)
    authority.error = OrderError("cannot reach it")
    await leader.until(lambda: leader.certificate(SHOP).failure.count == 1, 2 * HOUR)
    del authority.connections[:-1]

    await with_new_leaders(leader, HOUR, every=61)

    pauses = [after - before for before, after in pairwise(authority.connections)]
    assert pauses[:9] == pytest.approx([5, 10, 20, 40, 80, 160, 320, 600, 600], abs=3)
    assert leader.certificate(SHOP).issued == first
    assert "not renewed: cannot reach it" in str(leader.state(SHOP))
    authority.error = None
    await leader.until(lambda: leader.certificate(SHOP).issued != first, 620)
    assert leader.state(SHOP).error == ""


@virtually
async def test_a_per_name_rate_limit_survives_changes_of_leader_settings_and_route(leader, authority):
    authority.limits[SHOP] = RateLimited("too many", seconds=2 * DAY, affects_all_names=False)
    await leader.route(SHOP)
    await leader.until(lambda: leader.state(SHOP).word == "failed")
    authority.limits.clear()

    await leader.unroute(SHOP)
    await with_new_leaders(leader, DAY, every=HOUR)
    await leader.change_cluster(lambda cluster: setattr(cluster.spec.acme, "email", "ann@example.com"))
    await leader.route(SHOP, BLOG)
    await leader.valid(BLOG)
    await leader.valid(SHOP, seconds=DAY + 60)

    assert authority.orders[-1].at - authority.connections[0] >= 2 * DAY


@virtually
async def test_a_global_rate_limit_pauses_orders_for_all_names(leader, authority):
    authority.error = RateLimited("busy", seconds=HOUR, affects_all_names=True)
    await leader.route(SHOP, BLOG)
    await asyncio.sleep(60)
    await leader.replace()
    await leader.route("new.example.com")
    await asyncio.sleep(HOUR - 70)

    assert len(authority.connections) == 1
    assert leader.state("new.example.com").error.startswith("busy")
    authority.error = None
    for name in (SHOP, BLOG, "new.example.com"):
        await leader.valid(name)


@virtually
async def test_new_acme_directory_is_tried_at_once_and_replaces_the_certificates(leader, authority):
    authority.unverifiable.add(BLOG)
    await leader.route(SHOP, BLOG, "wiki.internal")
    await leader.until(lambda: leader.certificate(BLOG).failure.count == 5, DAY)
    authority.unverifiable.clear()

    await leader.change_cluster(
        lambda cluster: setattr(cluster.spec.acme, "directory_url", "https://own/dir")
    )

    await leader.until(lambda: {c.issued.signer for c in leader.view.certificates} == {"https://own/dir"}, 10)


@virtually
async def test_mistyped_directory_that_is_reverted_leaves_no_problem_and_no_order(leader, authority):
    await leader.route(SHOP)
    await leader.valid(SHOP)
    authority.error = OrderError("cannot reach it")

    for url, has_error in (("https://typo/dir", True), ("", False)):
        await leader.change_cluster(lambda cluster, url=url: setattr(cluster.spec.acme, "directory_url", url))
        await asyncio.sleep(60)
        assert bool(leader.state(SHOP).error) == has_error

    assert len(authority.orders) == 1


@virtually
async def test_redeploy_orders_nothing_and_an_unused_certificate_is_removed_after_a_month(leader, authority):
    authority.checks[BLOG] = NameCheck("it has no address")
    await leader.route(SHOP, BLOG)
    first = await leader.valid(SHOP)

    await leader.unroute(SHOP)
    await leader.unroute(BLOG)
    await asyncio.sleep(29 * DAY)
    assert [each.spec.name for each in leader.view.certificates] == [SHOP]
    await leader.route(SHOP)
    await asyncio.sleep(2 * DAY)
    assert leader.certificate(SHOP).issued == first

    await leader.unroute(SHOP)
    await asyncio.sleep(30 * DAY + 60)
    assert (len(leader.view.certificates), len(authority.orders)) == (0, 1)


@virtually
async def test_only_the_newest_of_too_many_unused_certificates_are_kept(leader, authority):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "UNUSED_MAX", 2)
        for name in ("a.test", "b.test", "c.test"):
            await leader.route(name)
            await leader.valid(name)
            await leader.unroute(name)
            await asyncio.sleep(5)

    assert [each.spec.name for each in leader.view.certificates] == ["b.test", "c.test"]


@virtually
async def test_uploaded_wildcard_prevents_orders_for_covered_names_until_it_is_removed(leader, authority):
    own = a_leaf("*.example.com", start=leader.now())
    spec = pb.CertificateSpec(name="*.example.com", source=pb.CERTIFICATE_SOURCE_USER)
    issued, _ = parse_certificate(own.pem + own.key_pem, leader.now())
    await leader.store.update(lambda tx: tx.create(pb.Certificate(id="own", spec=spec, issued=issued)))

    await leader.route(SHOP, "example.com", "a.b.example.com")
    await asyncio.sleep(60)
    assert sorted(order.name for order in authority.orders) == ["a.b.example.com", "example.com"]
    assert leader.certificate(SHOP).id == "own"

    await leader.store.update(lambda tx: tx.delete(pb.Certificate, "own"))
    assert (await leader.valid(SHOP)).signer == DIRECTORY


@virtually
async def test_the_swarm_root_signs_non_public_names_and_signs_them_again_after_its_rotation(
    leader, authority
):
    names = ("shop.test", "wiki.internal", "app.localhost", "localhost", "intranet")
    await leader.route(*names, "swarm-manager")
    for name in names:
        await leader.valid(name)
    root = RootCA.create(leader.now())

    await leader.change_cluster(
        lambda cluster: cluster.root_ca.CopyFrom(
            pb.RootCA(certificate_pem=root.certificate_pem, private_key_pem=root.private_key_pem)
        )
    )
    await asyncio.sleep(5)

    for name in names:
        (leaf,) = split_certificates(leader.certificate(name).issued.chain_pem.encode())
        leaf.verify_directly_issued_by(split_certificates(root.certificate_pem)[0])
    assert "could be taken for a node" in leader.state("swarm-manager").error
    assert authority.connections == []
    await leader.unroute("swarm-manager")
    await asyncio.sleep(100 * DAY)
    assert leader.state("shop.test").word == "valid"


@virtually
async def test_restored_swarm_orders_nothing_until_it_is_resumed(leader, authority):
    await leader.change_cluster(lambda cluster: cluster.recovery.SetInParent())
    await leader.route(SHOP)
    await asyncio.sleep(DAY)
    assert not authority.orders

    await leader.change_cluster(lambda cluster: cluster.ClearField("recovery"))

    await leader.valid(SHOP)
